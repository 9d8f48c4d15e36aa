"""Prints results as aligned columns, a ruled table, or JSON."""

import codecs
import io
import sys
from collections.abc import Callable, Sequence
lazy import json
lazy from typing import Final

from smtpraft.client.exits import Exit


def show(style: str, facts: object, *lines: str) -> Exit:
    """Print `facts` if `style` is `json`, or else `lines` with control characters escaped. Return OK."""
    if style == "json":
        print_json(facts)
    elif lines:
        print("\n".join(map(printable, lines)).rstrip("\n"))
    return Exit.OK


def show_rows(style: str, facts: object, headers: Sequence[str], rows: Sequence[Sequence[object]]) -> Exit:
    """Like `show`, for a table."""
    if style == "json":
        print_json(facts)
    else:
        print_rows(headers, rows, style)
    return Exit.OK


def print_rows(headers: Sequence[str], rows: Sequence[Sequence[object]], style: str) -> None:
    """Print rows as `simple` aligned columns or a ruled `table`."""
    print("\n".join(table_lines(headers, rows, style)))


def table_lines(headers: Sequence[str], rows: Sequence[Sequence[object]], style: str = "simple") -> list[str]:
    """Return the lines of `print_rows`, with control characters escaped."""
    cells = [[printable(str(cell)) for cell in row] for row in (headers, *rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(headers))]
    lines = [[cell.ljust(width) for cell, width in zip(row, widths, strict=True)] for row in cells]
    if style == "table":
        rule = "+-" + "-+-".join("-" * width for width in widths) + "-+"
        ruled = ["| " + " | ".join(line) + " |" for line in lines]
        return [rule, ruled[0], rule, *ruled[1:], rule] if rows else [rule, ruled[0], rule]
    return ["  ".join(line).rstrip() for line in lines]


def short_span(seconds: float | None) -> str:
    """Return a duration in its largest unit, such as "3 h"; "-" for None."""
    if seconds is None:
        return "-"
    whole = max(0, int(seconds))
    for unit, size in (("d", 86_400), ("h", 3600), ("min", 60)):
        if whole >= size:
            return f"{whole // size} {unit}"
    return f"{whole} s"


def print_json(value: object) -> None:
    """Print `value` as JSON, one line when piped, indented on a terminal."""
    print(as_json(value, indent=2 if sys.stdout and sys.stdout.isatty() else None))


def as_json(value: object, indent: int | None = None) -> str:
    """Return `value` as JSON, escaping control characters and any that stdout cannot encode."""
    text = escape_lines(json.dumps(value, ensure_ascii=False, indent=indent), json.dumps)
    try:
        text.encode(getattr(sys.stdout, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        return json.dumps(value, indent=indent)
    return text


def printable(text: str) -> str:
    """Return `text` with control characters escaped, so that untrusted text is safe to print on a terminal."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def escape_lines(text: str, literal: Callable[[str], str] = ascii) -> str:
    """Like `printable`, but line feeds stay. `literal` quotes one character: pass `json.dumps` if `text` is JSON."""
    if text.replace("\n", "").isprintable():
        return text
    unseen = (character for character in set(text) if not character.isprintable() and character != "\n")
    return text.translate({ord(character): literal(character)[1:-1] for character in unseen})


def write_content(content: bytes) -> None:
    """Write `content` to stdout unchanged, or on a terminal as text with control characters escaped."""
    if sys.stdout is None:
        return
    sys.stdout.flush()
    if sys.stdout.isatty():
        lines = content.decode("utf-8", "backslashreplace").replace("\r\n", "\n").split("\n")
        text = "\n".join(printable(line.replace("\t", "    ")) for line in lines)
        print(text, end="" if text.endswith("\n") else "\n")
    else:
        sys.stdout.buffer.write(content)
        sys.stdout.buffer.flush()


def set_output_fallback() -> None:
    """Make stdout and stderr print a substitute for a character that their encoding lacks, instead of failing."""
    codecs.register_error("smtpraft", _substitute)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.errors in ("strict", "surrogateescape", "backslashreplace"):
            stream.reconfigure(errors="smtpraft")


_SUBSTITUTES: Final = {
    "\u2026": "...",
    "\u2013": "-",
    "\u2192": "->",
    "\u201c": '"',
    "\u201d": '"',
    "\u2019": "'",
    **dict(zip("▁▂▃▄▅▆▇█", "_.,-=+*#", strict=True)),
}


def _substitute(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    lacking = error.object[error.start : error.end]
    return "".join(_SUBSTITUTES.get(character) or _escaped(character) for character in lacking), error.end


def _escaped(character: str) -> str:
    """Return the ASCII escape sequence for a character, as TOML and Python write it."""
    number = ord(character)
    return f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"


def may_ask(style: str) -> bool:
    """True if a person can answer a question: input and output are a terminal, and `style` is not JSON."""
    return style != "json" and all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout))
