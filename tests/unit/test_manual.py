"""The manual names only commands, pages and files that exist, and each of its shell blocks has a test or a reason."""

from __future__ import annotations

import re
import shlex
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from smtpraft.cli import grammar
from smtpraft.cli.parser import build_parser
from smtpraft.cli.parser.postfix import ALIASES, equivalents
from smtpraft.cli.sendmail import options as sendmail_options
from tests.manual import PAGES, README, ROOT, TYPED_BY, blocks, prose, read, to_type

pytestmark = pytest.mark.skipif(not (ROOT / "Makefile").exists(), reason="not in a tree of the source")

PARSER: Final = build_parser()
PROGRAM: Final = grammar.read(PARSER)
A_COMMAND: Final = re.compile(
    r"^(?:\$ |(?:smtpraft|make|curl|openssl|docker|kubectl|systemctl|apt-get|python3?) )", re.MULTILINE
)
OURS: Final = re.compile(r"(?:^ *|\| |\$\(|until |-- |exec node |--rm )smtpraft +([^#;|)\n]*)", re.MULTILINE)


def test_each_shell_block_is_typed_by_a_test_or_has_a_reason() -> None:
    assert {page for page in PAGES if to_type(page)} == set(TYPED_BY)
    for file, name in (test.split("::") for test in TYPED_BY.values()):
        assert f"def {name}(" in (ROOT / "tests" / file).read_text("utf-8")
    for block in to_type("dovecot-rspamd.md"):
        assert block.startswith(("# on the store\n", "# on each node\n")), "its test types only these"


def test_the_only_reason_not_to_type_a_block_is_a_machine_that_tests_lack() -> None:
    for page in PAGES:
        for block in blocks(page):
            assert re.match(r"$|needs (Docker|Kubernetes|an idle machine)\b", block.not_run), (page, block)


def test_no_command_stands_in_a_block_of_another_kind() -> None:
    for page in PAGES:
        for block in blocks(page):
            assert block.language in {"sh", "text", "toml", "python", "{toctree}"}, (page, block)
            assert block.language == "sh" or not A_COMMAND.search(block.text), (page, block)


def test_our_commands_in_shell_blocks_parse() -> None:
    """Also those that no test runs."""
    shell = "".join(block.text for page in PAGES for block in blocks(page) if block.language == "sh")
    commands = OURS.findall(re.sub(r" \\\n +", " ", re.sub(r"\$\(date .*?\)", "DATE", shell)))
    assert len(commands) > 100
    for command in commands:
        words = shlex.split(re.split(r" (?:\d?>+|&) ", command)[0])
        if words[0] == "sendmail":
            assert sendmail_options.read(words[1:]).mode == "send"
        elif words != ["--help"]:
            assert PARSER.parse_args(words).command


def test_our_commands_in_the_text_exist_with_their_options() -> None:
    """These have placeholders, or lack arguments, so they cannot be parsed."""
    named = [(page, line) for page in PAGES for line in re.findall(r"`smtpraft\s([^`]+)`", prose(page))]
    assert len(named) > 100
    for page, line in named:
        words = line.split(" | ")[0].split()
        if words[0] == "sendmail" or words[0] in ALIASES or equivalents(words[:1]):
            continue  # sendmail has a parser of its own, and Postfix's names are not declared
        command = PROGRAM
        while command.subcommands and words and words[0].isascii() and not words[0].startswith("-"):
            below = {each.path[-1]: each for each in command.subcommands}
            assert words[0] in below, (page, line)
            command = below[words.pop(0)]
        options = {name for option in command.options for name in option.names}
        assert {word for word in words if re.fullmatch(r"--?[a-z-]+", word)} <= {"--help", *options}, (page, line)


def test_the_targets_of_make_exist() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE))
    for page in PAGES:
        shell = "".join(block.text for block in blocks(page) if block.language == "sh")
        named = re.findall(r"`make\s([a-z-]+)", prose(page)) + re.findall(r"^make ([a-z-]+)", shell, re.MULTILINE)
        assert set(named) <= targets, page


@cache
def anchors(path: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", path.read_text("utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def test_every_link_leads_to_a_file_and_a_heading() -> None:
    for page in PAGES:
        here = (ROOT / "docs" / page).resolve()
        for path, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", prose(page)):
            target = (here.parent / path).resolve() if path else here
            assert target.exists(), (page, path)
            assert not anchor or anchor in anchors(target), (page, path, anchor)


def test_the_readme_links_every_page() -> None:
    assert set(re.findall(r"\]\(docs/([\w-]+\.md)", read(README))) == set(PAGES) - {README}


def test_the_source_files_that_the_design_and_the_list_of_tests_name_exist() -> None:
    for page in ("design.md", "reliability.md"):
        for path in re.findall(r"`(\w+/[\w/.]*)`", prose(page)):
            folders = ("", "smtpraft", "smtpraft/cluster", "tests/unit/cluster")
            is_there = any((ROOT / folder / path).exists() for folder in folders)
            assert is_there or path in {"interaction/", "quorum/", "confchange/"}, (page, path)


def test_only_the_table_of_formats_names_commits() -> None:
    for page in PAGES:
        text = re.sub(r"\n\| Format \| Version \|.*?\n\n", "", prose(page), flags=re.DOTALL)
        assert not re.findall(r"\b(?!ed25519)(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{7}\b", text), page
