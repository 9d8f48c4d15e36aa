"""`make docs`: writes the tables of docs/configuration.md from the declarations in `smtpraft/config.py`.

The text around the tables is written by hand and is kept.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
import sys
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Final

from release import command_list
from smtpraft import config
from smtpraft.config import SECTIONS, SETTINGS, Config, Setting

PAGE: Final = Path(__file__).resolve().parents[1] / "docs" / "configuration.md"
HEAD: Final = "| Setting | Default | Range | Of | Reload | Meaning |\n|---|---|---|---|---|---|\n"
NO_BOUND: Final = 1 << 40  # a maximum this high is shown as no maximum
SIZES: Final = {"T": 1 << 40, "G": 1 << 30, "M": 1 << 20, "K": 1 << 10}
TIMES: Final = {"d": 86_400, "h": 3600, "min": 60}


def shown(value: object) -> str:
    """Return a default value in TOML syntax.

    Raises:
        TypeError: no setting has a value of this type.
    """
    match value:
        case bool():
            return "true" if value else "false"
        case int():
            return str(value)
        case float():
            return f"{value:g}" if value < 1e6 else str(int(value))
        case str():
            return json.dumps(value, ensure_ascii=False)
        case list():
            return f"[{', '.join(map(shown, value))}]"
    raise TypeError(f"{value!r}")


def in_unit(key: str, value: object) -> object:
    """Return a size or a time in the largest unit that divides it (`"64M"`, `"5d"`), and other values unchanged."""
    if isinstance(value, list):
        return [in_unit(key, item) for item in value]
    units = SIZES if re.search(r"_bytes(_per_s)?$", key) else TIMES if key.endswith("_s") else {}
    if isinstance(value, (int, float)) and value:
        for unit, size in units.items():
            if value % size == 0:
                return f"{value / size:g}{unit}"
    return value


def limits(setting: Setting) -> str:
    """Return the "Range" cell of a setting: its choices or its bounds, or "" if it has neither."""
    if setting.bounds is None:
        return ", ".join(f"`{json.dumps(choice)}`" for choice in setting.choices)
    low, high = (_limit(setting.key, bound) for bound in setting.bounds)
    return f"{low} to {high}" if setting.bounds[1] < NO_BOUND else f"from {low}"


def _limit(name: str, value: float) -> str:
    text = in_unit(name, value)
    if isinstance(text, str):
        return text
    return shown(float(value)) + ("s" if name.endswith("_s") and "_bytes_" not in name and value else "")


def meanings(section: str) -> dict[str, str]:
    """Return the docstring below each field of a section, joined into one line."""
    struct = next(
        node for node in _source().body if isinstance(node, ast.ClassDef) and node.name == SECTIONS[section].__name__
    )
    found = {}
    for pair in pairwise(struct.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=key)), ast.Expr(value=ast.Constant(value=str(text))):
                found[key] = " ".join(text.split())
    return found


@cache
def _source() -> ast.Module:
    return ast.parse(inspect.getsource(config))


def rows(section: str) -> Iterator[str]:
    """Yield the rows of one section's table.

    Raises:
        ValueError: a setting has no docstring.
    """
    texts = meanings(section)
    for name, setting in SETTINGS.items():
        if setting.section != section:
            continue
        if setting.key not in texts:
            raise ValueError(f"{name} has no docstring: describe it below its field in smtpraft/config.py")
        default = shown(in_unit(setting.key, setting.value_in(Config())))
        owner = "service" if setting.service else "node"
        reload = "yes" if setting.reloadable else ""
        yield f"| `{setting.key}` | `{default}` | {limits(setting)} | {owner} | {reload} | {texts[setting.key]} |\n"


def shared_table() -> str:
    """Return the table of the settings that nodes compare."""
    table = "| Section | Compared settings |\n|---|---|\n"
    for section in SECTIONS:
        if keys := [f"`{each.key}`" for each in SETTINGS.values() if each.section == section and each.shared]:
            table += f"| `[{section}]` | {', '.join(keys)} |\n"
    return table


def rewritten(page: str) -> str:
    """Return `page` with its tables regenerated.

    Raises:
        ValueError: a section of the configuration has no heading, or no table under it.
    """
    for section in SECTIONS:
        begin = page.find(f"\n## [{section}]\n")
        table = re.compile(r"^\| Setting \|.*\n(?:\|.*\n)+", re.MULTILINE).search(page, max(begin, 0))
        following = page.find("\n## ", begin + 1)
        if begin < 0 or table is None or (following >= 0 and table.start() > following):
            raise ValueError(f"{PAGE.name} has no table under '## [{section}]'")
        made = HEAD + "".join(rows(section))
        page = page[: table.start()] + made + page[table.end() :]
    page, count = re.subn(r"(?m)^\| Section \| Compared settings \|\n(?:\|.*\n)+", lambda _: shared_table(), page)
    if count != 1:
        raise ValueError(f"{PAGE.name} must have one table of compared settings")
    return page


def main() -> int:
    """Rewrite this page and the tables of commands, and print whether each changed."""
    for page, rewrite in (
        (PAGE, rewritten),
        (command_list.PAGE, command_list.rewritten),
        (command_list.POSTFIX_PAGE, command_list.postfix_rewritten),
    ):
        before = page.read_text("utf-8")
        after = rewrite(before)
        page.write_text(after, "utf-8")
        print(f"docs: {page.name} {'unchanged' if before == after else 'written'}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
