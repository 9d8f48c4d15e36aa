"""The manual describes this release: only the upgrade steps and the changelog speak of older releases and levels."""

import json
import re
from typing import Final

import pytest

from smtpraft._version import __version__
from smtpraft.cluster.base.level import LEVEL
from tests.manual import PAGES, ROOT, read

pytestmark = pytest.mark.skipif(not (ROOT / "Makefile").exists(), reason="not in a tree of the source")

PREVIOUS_RELEASE: Final = "0.8.0"
RELEASE_STEPS: Final = "../release/README.md"
ALL_PAGES: Final = (*PAGES, "../SECURITY.md", RELEASE_STEPS)


def outside_the_upgrade_steps(page: str) -> str:
    text = read(page)
    if page == "operations.md":
        text, count = re.subn(r"^## Upgrade\n.*?(?=^## )", "", text, flags=re.MULTILINE | re.DOTALL)
        assert count == 1
    return text


def levels_in(text: str) -> set[int]:
    """Return the numbers that follow the word "level", also behind a link, in a list or on the next line."""
    plain = re.sub(r"\]\([^)]*\)|[\[*`]", "", text)
    phrases = re.findall(r"\blevels?\s+(?:is\s+|of\s+)?(\d+(?:(?:,|\s+(?:and|or|to))\s+\d+)*)", plain, re.IGNORECASE)
    return {int(number) for phrase in phrases for number in re.findall(r"\d+", phrase)}


def releases_in(text: str) -> set[str]:
    return set(re.findall(r"(?<![\w.])0\.\d+\.0(?!\.?\d)", text))


@pytest.mark.parametrize("page", ALL_PAGES)
def test_only_the_upgrade_steps_name_a_lower_level(page: str) -> None:
    assert levels_in(outside_the_upgrade_steps(page)) <= {LEVEL}


@pytest.mark.parametrize("page", ALL_PAGES)
def test_only_the_upgrade_steps_name_an_older_release(page: str) -> None:
    """The figures may have been measured on the previous release, and the table of formats names its commit."""
    text = outside_the_upgrade_steps(page)
    if page in ("performance.md", "../README.md"):
        saved = json.loads((ROOT / "benches/figures.json").read_text())
        measured = releases_in(" ".join([saved["facts"]["smtpraft"], *saved.get("earlier", ())]))
        assert releases_in(text) <= measured <= {PREVIOUS_RELEASE, __version__}
    elif page == RELEASE_STEPS:
        assert releases_in(text) <= {PREVIOUS_RELEASE, __version__}
    else:
        assert releases_in(text) <= {__version__}
        # The commits of the releases have eight digits, like other ids.
        assert not re.findall("69cfb317|6f1245e8|2ee4c895|730a73f6|fff210f0|89b5287c|6716afed", text)


@pytest.mark.parametrize(
    ("text", "levels"),
    [
        ("needs [level](design.md#levels) 8, and level 9 if", {8, 9}),
        ("below [level 6](operations.md#levels)", {6}),
        ("Level\n  5 enables", {5}),
        ("the levels 2 to 4, or levels 6, 7 and 8", {2, 4, 6, 7, 8}),
        ("whose level is 8", {8}),
        ("over 10 levels of nesting; `level_known = 1`; `item.level >= 1`", set()),
    ],
)
def test_a_level_is_found_in_each_spelling(text: str, levels: set[int]) -> None:
    assert levels_in(text) == levels
