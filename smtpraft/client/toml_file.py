"""Reads a configuration file as TOML and reports all its syntax errors at once, each with its line number.

TOML is UTF-8, but a file with a byte-order mark is decoded as the mark says (Windows writes UTF-16).
"""

import re
import tomllib
lazy from typing import Any, Final

from smtpraft.runtime.keyfiles.files import as_utf8

MISTAKES_MAX: Final = 50
KEY_PARTS_MAX: Final = 5  # no setting has more than three
NAMES_MAX: Final = 10_000  # there are some hundred settings
REREAD_CHARS_MAX: Final = 1024 * 1024  # each further mistake costs another pass over the text
_HINTED_CHARS_MAX: Final = 1000  # matching takes more than linear time
_STATEMENT: Final = r"""\s*([\w."'-]+)\s*([=:]?)\s*(.*?)\s*$"""  # this and the next are compiled only for an error
_LIST_HEADER: Final = r"\[\[\s*((?:\w+\.)?(\w+))\s*\]\]"
_PART: Final = re.compile(r"""[A-Za-z0-9_-]++|"(?>[^"\\\n]|\\.)*+"?+|'[^'\n]*+'?+""")
_TOKEN: Final = re.compile(
    r"""#[^\n]*+|"{3}(?>[^"\\]|\\[\s\S]?|"(?!""))*+"{0,5}|'{3}(?>[^']|'(?!''))*+'{0,5}|"""
    rf"(?>(?P<header>^[ \t]*+\[\[?+[ \t]*+(?!\"\"\"|'''))?)"
    rf"(?P<key>(?:{_PART.pattern})(?>[ \t]*+\.[ \t]*+(?:{_PART.pattern}))*+)(?>(?P<equals>[ \t]*+=)?)",
    re.MULTILINE,
)
_VALUE_PARTS_MAX: Final = 200  # an unquoted host name looks like a key, and deserves its own error


class BeyondLimits(ValueError):
    """A text is not parsed, because that would take too much time or memory. `line` is 0 if it is unknown."""

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(reason)
        self.line = line


def parse_toml(text: str) -> dict[str, Any]:
    """Return `tomllib.loads(text)`, in linear time and memory. Use it for any text that has not passed it before.

    For a key, tomllib takes the square of its parts in time and memory, and it keeps a KiB for each name in a table.

    Raises:
        tomllib.TOMLDecodeError, BeyondLimits: both are a ValueError.
    """
    headers: set[str] = set()
    keys: set[str] = set()  # since the last new header: tables in an array repeat theirs
    names = 0
    for token in _TOKEN.finditer(text):
        key, header, equals = token.group("key", "header", "equals")
        if not (header or equals or (key and len(key) > _VALUE_PARTS_MAX)):
            continue
        parts = len(_PART.findall(key)) if "." in key else 1
        if header and key not in headers:
            headers.add(key)
            keys.clear()
            names += parts
        elif equals:
            names += parts - (key in keys)
            keys.add(key)
        if parts > (KEY_PARTS_MAX if header or equals else _VALUE_PARTS_MAX):
            raise BeyondLimits("a key has too many dots; write it as section.key", _line_at(text, token))
        if names > NAMES_MAX:
            raise BeyondLimits(
                f"there are more than {NAMES_MAX} different keys; is this a configuration?", _line_at(text, token)
            )
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        raise
    except RecursionError, ValueError:
        raise BeyondLimits("its brackets are nested too deeply, or a number is too long") from None


def _line_at(text: str, token: re.Match[str]) -> int:
    return text.count("\n", 0, token.start()) + 1


def read_document(path: str) -> tuple[str, dict[str, Any], list[str]]:
    """Return the text of the file at `path`, the parsed document, and its errors as `FILE:LINE: …`.

    A line that is not valid TOML is left out of the document, so that the other lines can still be checked.
    """
    try:
        with open(path, "rb") as file:
            text = as_utf8(file.read()).decode()
    except OSError as error:
        return "", {}, [f"{path}: cannot read the configuration: {error.strerror}"]
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        return "", {}, [f"{path}:{line}: not UTF-8: save the file in that encoding ({error.reason})"]
    return parse_document(text, path)


def parse_document(text: str, path: str) -> tuple[str, dict[str, Any], list[str]]:
    """Like `read_document`, for a text. `path` is its name in the errors."""
    text = text.removeprefix("\ufeff")
    if "\n" not in text:
        text = text.replace("\r", "\n")  # classic Mac OS line endings, which some editors still write
    lines = text.replace("\r\n", "\n").split("\n")
    problems: list[str] = []
    while True:
        try:
            return text, _with_rules_in_smtp(parse_toml("\n".join(lines))), problems
        except tomllib.TOMLDecodeError as error:
            number = error.lineno
            wrong = lines[number - 1]
            hint = _hint(str(error), wrong)
            problems.append(f"{path}:{number}: not TOML: {error}{hint}")
            if not _stands_alone(wrong):
                return text, {}, problems  # further errors would only be consequences of this one
            if len(problems) >= MISTAKES_MAX or len(problems) * len(text) > REREAD_CHARS_MAX:
                return text, {}, problems
            lines[number - 1] = ""
        except BeyondLimits as error:
            return text, {}, [*problems, f"{path}{f':{error.line}' if error.line else ''}: not TOML: {error}"]


def _with_rules_in_smtp(tree: dict[str, Any]) -> dict[str, Any]:
    """Move `[[rules]]`, the usual spelling of `smtp.rules`, into that section, unless both spellings are there."""
    smtp = tree.get("smtp", {})
    if isinstance(tree.get("rules"), list) and isinstance(smtp, dict) and "rules" not in smtp:
        tree["smtp"] = {**smtp, "rules": tree.pop("rules")}
    return tree


def _stands_alone(line: str) -> bool:
    """True if `line` can be skipped without affecting other lines: `key = value`, with no bracket left open."""
    opened = sum(map(line.count, "[{")) - sum(map(line.count, "]}"))
    return bool(line.strip()) and not line.lstrip().startswith("[") and not opened and '"""' not in line


def _hint(error: str, line: str) -> str:
    """Return advice for a common TOML mistake, or "" if the error is not a known one."""
    if any(words in error for words in ("Cannot overwrite", "Cannot declare", "Cannot mutate")):
        return _hint_for_repeat(error, line.strip())
    if "Unescaped" in error:
        return ": put text with a backslash in single quotes, 'like\\.this'"
    if any(quote in line for quote in "\u201c\u201d\u201e\u2018\u2019"):
        return ': write straight quotes, "like this"'
    if "\u00a0" in line:
        return ": the line has a no-break space (U+00A0); replace it with a space"
    parts = re.match(_STATEMENT, line) if len(line) <= _HINTED_CHARS_MAX else None
    if parts is None or not parts[3]:
        return ""
    key, sign, value = parts[1], parts[2], parts[3]
    if sign == ":":
        return f": write `=` instead of `:`, as in {key} = {value}"
    if sign == "=" and value.lower() in ("true", "false"):
        return f": write {key} = {value.lower()}"
    if sign == "=" and not re.search(r"""["'\\[{#]""", value):
        return f': write text in quotes, as in {key} = "{value}"'
    return ""


def _hint_for_repeat(error: str, line: str) -> str:
    """Return advice for a line that defines a section or a setting again, as a pasted example does."""
    if "Cannot mutate" in error and (header := re.match(_LIST_HEADER, line[:_HINTED_CHARS_MAX])):
        name, key = header.groups()
        place = ", above any route that matches the same mail" if key == "routes" else ""
        setting = "smtp.rules" if name == "rules" else name
        return (
            f": the list is written as `{key} = [` above, so write this table there as one more item, "
            f"`{{ key = value, … }},`{place}. For the cluster's document, this command does that: "
            f"smtpraft config add {setting} '{{ key = value, … }}'"
        )
    if "Cannot declare" in error:
        return f": {line!r} is there twice: move the settings below this line into the first such section"
    if line.startswith(("]", "}")):
        return ": the setting that ends here is there twice: keep one of the two"
    return f": {line!r} is there twice: keep one of the two"
