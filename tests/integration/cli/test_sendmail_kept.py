"""Mail that no node takes waits on the machine's disk, and is sent once a node does."""

from __future__ import annotations

import asyncio
import os

import pytest

from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.cli.sendmail import maildrop, program
from smtpraft.cli.sendmail.maildrop import keep, send_kept, waiting
from smtpraft.cli.sendmail.message import Mail
from smtpraft.cli.sendmail.servers import SubmissionServer
from tests.rig.servers.smtp_server import OK, Sink

MAIL = Mail("me@x.example", ("a@x.example", "j\u00fcrgen@x.example"), b"Subject: s\r\n\r\n\xc3\xbc\r\n")


@pytest.fixture
def spool(tmp_path, monkeypatch):
    monkeypatch.setattr(maildrop, "DIRECTORY", tmp_path)
    return tmp_path


async def send(sink):
    await asyncio.to_thread(send_kept, [SubmissionServer("127.0.0.1", sink.port)], "host.example")


async def test_spooled_mail_is_sent_once_a_node_accepts_mail(spool):
    assert keep(MAIL)
    assert keep(MAIL)
    assert {path.stat().st_mode & 0o777 for path in waiting()} == {0o600}
    async with Sink(lambda stage, said: "451 4.3.0 No majority" if stage == "mail" else OK) as sink:
        with pytest.raises(CommandError) as caught:
            await send(sink)
        assert (caught.value.status, len(waiting())) == (Exit.TEMPFAIL, 2)
        sink.rule = lambda stage, said: OK
        await send(sink)
        await send(sink)
        assert [(got.sender, tuple(got.recipients), got.content) for got in sink.received] == [
            (MAIL.sender, MAIL.recipients, MAIL.content)
        ] * 2
    assert not list(spool.iterdir())


async def test_spooled_mail_that_is_refused_is_bounced(spool):
    keep(MAIL)
    async with Sink(lambda stage, said: "550 5.1.1 Nobody" if said == "a@x.example" else OK) as sink:
        await send(sink)
        (notice,) = sink.received
        assert (notice.sender, notice.recipients) == ("", ["me@x.example"])
        assert b"550 5.1.1 Nobody" in notice.content
    assert not list(spool.iterdir())


async def test_mail_that_can_be_neither_sent_nor_bounced_is_set_aside_and_reported(spool):
    keep(Mail("", MAIL.recipients, MAIL.content))
    (spool / "0.mail").write_bytes(b"nonsense")
    (spool / "1.mail").symlink_to("/etc/passwd")
    os.mkfifo(spool / "2.mail")
    keep(MAIL)
    async with Sink(lambda stage, said: "550 5.1.1 Nobody" if stage == "rcpt" and not count_in(sink) else OK) as sink:
        with pytest.raises(CommandError) as caught:
            await send(sink)
        assert caught.value.status == Exit.DATA
        assert len(caught.value.lines) == len(list(spool.glob("*.refused"))) == 4
        assert len(sink.received) == 1, "the others are sent all the same"
    assert not waiting()


def count_in(sink):
    return len(sink.sessions) > 1


@pytest.mark.parametrize("kept_here", [True, False])
def test_the_caller_is_told_whether_its_mail_is_kept(spool, monkeypatch, capsys, kept_here):
    if not kept_here:
        monkeypatch.setattr(maildrop, "DIRECTORY", spool / "nowhere")
    monkeypatch.setattr(program, "read_text", lambda stream, dot_ends: b"Subject: s\n\nx\n")
    monkeypatch.setattr(program, "_stdin", lambda: None)
    with pytest.raises(CommandError) as caught:
        program.sendmail(["--servers=127.0.0.1:1", "-f", "me@x.example", "a@x.example"])
    assert caught.value.status == Exit.TEMPFAIL
    assert ("is kept in" in caught.value.lines[-1], len(waiting())) == (kept_here, kept_here)
