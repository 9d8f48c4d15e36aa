"""The envelope of usual mail is the one that `EnvelopePlan` writes."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace as changed

from smtpraft.delivery.attempt import OutgoingMail
from smtpraft.delivery.content.text import MailText
from smtpraft.delivery.smtp.client import EnvelopePlan
from smtpraft.delivery.smtp.pipeline import fast_path_envelope
from smtpraft.delivery.smtp.session import Extensions
from smtpraft.spool.types import DsnRequest
from tests.integration.fake_queue import CONTENT, FakeQueue

ADDRESSES = st.sampled_from(["a@example.org", "A.b+c=d@x.example", "a", "ü@example.org", "a b@x", "<a@x>", '"q q"@x'])
EXTENSIONS = st.builds(
    Extensions,
    pipelining=st.just(True),
    eight_bit=st.booleans(),
    smtputf8=st.booleans(),
    size=st.booleans(),
    size_bytes_max=st.sampled_from([0, 10, 10_000]),
    dsn=st.booleans(),
)


@given(ADDRESSES | st.just(""), ADDRESSES, EXTENSIONS, st.booleans())
def test_the_usual_envelope_is_that_of_the_plan(sender: str, to: str, extensions: Extensions, asks_dsn: bool) -> None:
    info = FakeQueue().accept([to], sender=sender, silent=True)
    if asks_dsn:
        info = changed(info, dsn=DsnRequest("FULL", "1", (("NEVER", ""),)))
    usual = fast_path_envelope(info, info.recipients[0], extensions)
    text = MailText([CONTENT])
    form = text.form(extensions.eight_bit, extensions.smtputf8)
    assert form is not None
    transaction = OutgoingMail(info.id, sender, [to], text, lambda: True, lambda: True, info.dsn)
    if usual:
        assert usual == b"".join([*EnvelopePlan(transaction, form, extensions, "peer").commands, b"DATA\r\n"])
    else:
        assert (
            asks_dsn
            or extensions.size_bytes_max == 10
            or not {sender, to} <= {"", "a", "a@example.org", "A.b+c=d@x.example"}
        )
