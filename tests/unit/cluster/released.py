"""Describes all that `smtpraft.cluster` exports, in the notation of `tests/data/library.txt`.

Run as a script, it prints the lines of the release that is first in PYTHONPATH.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass

from smtpraft import cluster

REPORTS = ("NodeStatus", "PeerStatus")
"""Only the library makes these, so their constructors may change."""


def outline() -> dict[str, list[str]]:
    """Return each public name, with the words that describe its calls. An attribute has none."""
    found: dict[str, list[str]] = {}
    for name in cluster.__all__:
        value = getattr(cluster, name)
        is_ours = getattr(value, "__module__", "").startswith("smtpraft")
        is_called = inspect.isfunction(value) or inspect.isfunction(getattr(value, "__dict__", {}).get("__init__"))
        found[name] = list(_words(value)) if is_ours and is_called and name not in REPORTS else []
        if not (is_ours and inspect.isclass(value)):
            continue
        inherited = {member for base in (Exception, tuple) for member in dir(base) if issubclass(value, base)}
        members = {*dir(value), *(field.name for field in (fields(value) if is_dataclass(value) else ()))}
        for member in sorted(each for each in members - inherited if not each.startswith("_")):
            method = getattr(value, member, None)
            found[f"{name}.{member}"] = list(_words(method)) if inspect.isroutine(method) else []
    return found


def _words(function: Callable[..., object]) -> Iterator[str]:
    yield "async" if inspect.iscoroutinefunction(function) else "def"
    for each in inspect.signature(function).parameters.values():
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield "*=" if each.kind is each.VAR_POSITIONAL else "**="
        elif each.name != "self":
            yield f"{':' * (each.kind is each.KEYWORD_ONLY)}{each.name}{'=' * (each.default is not each.empty)}"


if __name__ == "__main__":
    for name, words in outline().items():
        print(name, *words)
