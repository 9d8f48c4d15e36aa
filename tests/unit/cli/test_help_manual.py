"""`smtpraft help manual`. `make wheels` runs this against each installed wheel, too."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from smtpraft.cli import main
from tests.manual import MOVED, PAGES, README, read

POINTED_TO: Final = {
    "4d336be": "api metrics operations",
    "d13857e": "api metrics monitoring",
    "69cfb317": "certificates configuration containers filters from-postfix monitoring people tasks",
    "6f1245e8": "commands design index operations relay reliability rules troubleshooting",
    "2ee4c895": "files settings",
    "730a73f6": "scaling",
    "fff210f0": "failures page queue",
}
"""The pages that each release names in its messages, its help, its API description and its files in deploy/."""


def printed(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert main(["help", "manual", *words]) == 0
    return capsys.readouterr().out


def test_every_page_is_listed_and_can_be_printed(capsys: pytest.CaptureFixture[str]) -> None:
    listed = re.findall(r"^  ([a-z-]+)  ", printed(capsys), re.MULTILINE)
    assert {f"{name}.md" for name in listed} == {*PAGES, "changelog.md", "security.md"} - {README, *MOVED}
    for name in listed:
        text = printed(capsys, name)
        assert text.startswith("# "), name
        assert not re.search(r"<!--|\{toctree\}", text), name


def test_the_list_names_the_folder_that_has_the_examples(capsys: pytest.CaptureFixture[str]) -> None:
    (folder,) = re.findall(r"^  (/.*)", printed(capsys), re.MULTILINE)
    examples = {path for page in set(PAGES) - {README} for path in re.findall(r"\]\((examples/[^)]+)", read(page))}
    assert examples
    for path in (*examples, "../deploy/prometheus/smtpraft.rules.yml"):
        assert Path(folder, "docs", path).exists()


@pytest.mark.parametrize("name", ["tasks", "Tasks", "tasks.md", "docs/tasks.md", "tasks.md#add-a-domain", "tasks.html"])
def test_a_page_may_be_named_as_in_a_link(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert printed(capsys, name) == read("tasks.md")


@pytest.mark.parametrize("name", ["nothing-of-the-kind", "../pyproject.toml", "conf.py", "#", "("])
def test_another_name_is_a_usage_error(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["help", "manual", name]) == 64
    assert capsys.readouterr().err.startswith(f"smtpraft: the manual has no page {name!r}; `smtpraft help manual` ")


def test_a_word_of_a_heading_leads_to_its_page(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["help", "manual", "greylist"]) == 64
    assert re.search(r"pages on that subject: .*filters", capsys.readouterr().err)


@pytest.mark.parametrize("release", POINTED_TO)
def test_the_pages_that_a_release_points_to_still_exist(release: str, capsys: pytest.CaptureFixture[str]) -> None:
    for name in POINTED_TO[release].split():
        assert printed(capsys, f"docs/{name}.md").startswith("# ")
