"""What a session records of an alias with several targets: the address in `Received:`, and the DSN requests."""

from __future__ import annotations

import pytest

from smtpraft.recipients.result import RecipientAnswer
from smtpraft.spool.types import Envelope
from tests.unit.smtp.peer import Peer
from tests.unit.smtp.people import ANN, People


async def accepted(*recipients: str) -> tuple[Envelope, bytes]:
    """Send a message with these arguments of RCPT TO. `crew` is an alias of Bob and Cleo."""
    people = People(False)
    people.aliases["crew@mx.test"] = RecipientAnswer(addresses=("bob@mx.test", "cleo@mx.test"))
    peer = Peer(people=people, takes_dsn=True)
    commands = ["EHLO x", "MAIL FROM:<a@far.example>", *(f"RCPT TO:{each}" for each in recipients), "DATA", ""]
    await peer.say("\r\n".join(commands).encode())
    await peer.say(b"Subject: x\r\n\r\n.\r\n")
    ((envelope, content),) = peer.accepted
    await peer.finish()
    return envelope, content


async def test_the_trace_names_an_alias_unless_there_are_other_recipients() -> None:
    assert b"for <crew@mx.test>" in (await accepted("<crew@mx.test>"))[1]
    assert b"for <" not in (await accepted("<crew@mx.test>", f"<{ANN}>"))[1]


@pytest.mark.parametrize(("notify", "rest"), [("SUCCESS", "NEVER"), ("SUCCESS,FAILURE", "FAILURE"), ("DELAY", "DELAY")])
async def test_an_alias_reports_one_success(notify: str, rest: str) -> None:
    """RFC 3461 §5.2.7.3."""
    envelope, _ = await accepted(f"<crew@mx.test> NOTIFY={notify}", f"<{ANN}> NOTIFY={notify}")
    assert envelope.dsn is not None
    assert [words for words, _ in envelope.dsn.recipients] == [notify, rest, notify]
