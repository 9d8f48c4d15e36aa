"""The pages of the manual, and their fenced blocks.

Commands to type stand in a block marked `sh`, and a test types each of these. One that needs a machine that tests do
not have says so in a comment on the line above, which readers do not see:

    <!-- not run: needs Docker -->
"""

from __future__ import annotations

import re
import textwrap
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[1]
README: Final = "../README.md"
PAGES: Final = (README, *sorted(page.name for page in ROOT.glob("docs/*.md")))

FROM_THE_START: Final = (README, "getting-started.md")
"""Pages that are typed on a machine without smtpraft."""
AT_ONE_NODE: Final = (
    *("api.md", "certificates.md", "commands.md", "configuration.md", "from-postfix.md", "internet.md"),
    *(
        "lists.md",
        "metrics.md",
        "people.md",
        "queue.md",
        "finding-mail.md",
        "tasks.md",
        "troubleshooting.md",
        "explain.md",
    ),
)
"""Pages that are typed beside a running node."""
WITHOUT_THE_PACKAGE: Final = "Without the Debian package"
"""The one section of domain.md that is typed after the README, and not on booted machines."""
CLONE: Final = "git clone URL "
"""The start of the one block of the README that `ops/test_clone.py` types."""

TYPED_BY: Final = {
    **dict.fromkeys(FROM_THE_START, "ops/test_runbooks.py::test_a_new_user_types_a_page_from_its_first_line"),
    **dict.fromkeys(AT_ONE_NODE, "ops/test_runbooks.py::test_the_commands_of_a_page_are_answered"),
    "secrets.md": "integration/test_secrets_nodes.py::test_keys_and_passwords_work_and_can_be_found_nowhere",
    "performance.md": "ops/test_runbooks.py::test_the_benchmarks_run",
    "postfix.md": "ops/test_clone.py::test_the_comparison_with_postfix_runs",
    "files.md": "ops/test_runbooks.py::test_a_runbook_does_what_it_says_from_its_first_line",
    "runbooks.md": "ops/test_runbooks.py::test_a_runbook_does_what_it_says_from_its_first_line",
    "three-machines.md": "ops/test_one_machine.py::test_a_relay_is_set_up_as_its_page_says",
    "domain.md": "ops/test_domain.py::test_check_setup_finds_nothing",
    "dovecot-rspamd.md": "ops/test_mail_store.py::test_gtube_and_unknown_recipients_are_refused",
}

_FENCED: Final = re.compile(
    r"^(?: *<!-- not run: (?P<reason>.+?) -->\n)?"
    r"(?P<indent> *)```(?P<language>\S*)\n(?P<text>(?s:.*?))^(?P=indent)```$",
    re.MULTILINE,
)


class Block(NamedTuple):
    """A fenced block. `section` is "" before the first heading; `not_run` is the reason, if it has one."""

    section: str
    language: str
    text: str
    not_run: str


def read(page: str) -> str:
    """Return the text of a page, by its path from docs/."""
    return (ROOT / "docs" / page).read_text("utf-8")


def prose(page: str) -> str:
    """Return the text of a page without its fenced blocks."""
    return _FENCED.sub("", read(page))


def blocks(page: str) -> list[Block]:
    """Return the fenced blocks of a page, in order."""
    parts = ["", *re.split(r"^## (.*)\n", read(page), flags=re.MULTILINE)]
    return [
        Block(section, found["language"], textwrap.dedent(found["text"]), found["reason"] or "")
        for section, text in zip(parts[::2], parts[1::2], strict=True)
        for found in _FENCED.finditer(text)
    ]


def to_type(page: str, section: str | None = None) -> list[str]:
    """Return the shell blocks that a test must type: those of one section, or all."""
    return [
        block.text
        for block in blocks(page)
        if block.language == "sh" and not block.not_run and section in (None, block.section)
    ]
