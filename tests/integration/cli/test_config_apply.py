"""`config apply` of a file that lacks a domain: a script is warned, and a person is asked."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import pytest

from smtpraft.cli.settings import commands
from smtpraft.control.revisions import pack
from tests.rig.cluster.commands import typed
from tests.rig.cluster.daemon import daemon

BOTH, ONE = (f"smtp.local_domains = {names}\n" for names in (["a.example", "b.example"], ["a.example"]))


async def test_an_unused_domain_is_dropped_unless_a_person_declines(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def apply(text: str) -> tuple[int, str, str]:
        (file := tmp_path / "service.toml").write_text(text)
        return await typed(capsys, "config", "apply", str(file), f"--endpoints=unix:{tmp_path}/admin.sock")

    async with daemon(tmp_path) as (node, _):
        document = node.mail.document
        await document.revisions.activate(await document.revisions.add_draft(pack(BOTH)), 0, "", "")
        for answer, expected, revision in ((None, 0, 2), ("", 78, 3), ("no\n", 78, 3), ("y\n", 0, 4)):
            assert (await apply(BOTH))[0] == 0
            if answer is not None:
                monkeypatch.setattr(commands, "may_ask", lambda _: True)
                monkeypatch.setattr(sys, "stdin", io.StringIO(answer))
            status, output, errors = await apply(ONE)
            assert (status, document.revision, "[y/N]" in output) == (expected, revision, answer is not None), errors
            assert "lacks the domain b.example" in errors
