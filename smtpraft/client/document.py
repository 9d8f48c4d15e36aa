"""Reads a configuration file as TOML and reports all its syntax errors at once, each with its line number.

TOML is UTF-8, but a file with a byte-order mark is decoded as the mark says (Windows writes UTF-16).
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any, Final

from smtpraft.keyfiles.files import wide_encoding

MISTAKES_MAX: Final = 50
_HINTED_CHARS_MAX: Final = 1000  # matching takes more than linear time
_AT: Final = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)$")
_STATEMENT: Final = re.compile(r"""\s*([\w."'-]+)\s*([=:]?)\s*(.*?)\s*$""")


def read_document(path: str) -> tuple[str, dict[str, Any], list[str]]:
    """Return the text of the file at `path`, the parsed document, and its errors as `FILE:LINE: …`.

    A line that is not valid TOML is left out of the document, so that the other lines can still be checked.
    """
    try:
        text = _decoded(Path(path).read_bytes())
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
            return text, _with_rules_in_smtp(tomllib.loads("\n".join(lines))), problems
        except tomllib.TOMLDecodeError as error:
            found = _AT.search(str(error))
            number = int(found[1]) if found and found[1] else len(lines)
            wrong = lines[number - 1] if number <= len(lines) else ""
            hint = _hint(str(error), wrong)
            problems.append(f"{path}:{number}: not TOML: {error}{hint}")
            if not _stands_alone(wrong) or len(problems) >= MISTAKES_MAX:
                return text, {}, problems  # further errors would only be consequences of this one
            lines[number - 1] = ""
        except (RecursionError, ValueError):
            return (
                text,
                {},
                [*problems, f"{path}: not TOML: its brackets are nested too deeply, or a number is too long"],
            )


def _with_rules_in_smtp(tree: dict[str, Any]) -> dict[str, Any]:
    """Move `[[rules]]`, the usual spelling of `smtp.rules`, into that section, unless both spellings are there."""
    smtp = tree.get("smtp", {})
    if isinstance(tree.get("rules"), list) and isinstance(smtp, dict) and "rules" not in smtp:
        tree["smtp"] = {**smtp, "rules": tree.pop("rules")}
    return tree


def _decoded(content: bytes) -> str:
    return content.decode(wide_encoding(content) or "utf-8-sig")


def _stands_alone(line: str) -> bool:
    """True if `line` can be skipped without affecting other lines: `key = value`, with no bracket left open."""
    opened = sum(map(line.count, "[{")) - sum(map(line.count, "]}"))
    return bool(line.strip()) and not line.lstrip().startswith("[") and not opened and '"""' not in line


def _hint(error: str, line: str) -> str:
    """Return advice for a common TOML mistake, or "" if the error is not a known one."""
    if "Cannot overwrite" in error or "Cannot declare" in error:
        return f": {line.strip()!r} is there twice"
    if "Unescaped" in error:
        return ": put text with a backslash in single quotes, 'like\\.this'"
    if any(quote in line for quote in "\u201c\u201d\u201e\u2018\u2019"):
        return ': write straight quotes, "like this"'
    if "\u00a0" in line:
        return ": the line has a no-break space (U+00A0); replace it with a space"
    parts = _STATEMENT.match(line) if len(line) <= _HINTED_CHARS_MAX else None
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
