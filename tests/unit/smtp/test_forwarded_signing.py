"""A trusted server forwards a stranger's message: its `From:` is signed only if it passed DMARC, or was replaced."""

import pytest

from smtpraft.policy.filters.interface import SenderResults
from smtpraft.policy.filters.senders.results import results_field
from smtpraft.protocols.dkim.unproven import FIELDS_MAX, OURS_BYTES_MAX
from smtpraft.settings.signing import signer_of
from tests.rig.dkim import made
from tests.rig.parts.session import MAIL, SessionClient
from tests.rig.waiting import until

pytestmark = pytest.mark.usefixtures("engine")

KEYS = [made(domain, "s1", "ed25519")[0] for domain in ("example.org", "xn--bcher-kva.example")]
ANN = b"From: Ann <ann@example.org>\r\n"


def ours(dmarc: str, domain: str = "example.org", *, is_clear: bool = True, by: str = "example.org") -> bytes:
    results = SenderResults("pass", "far.example", (), dmarc, "none", domain)
    return results_field(by, results, "zed@far.example", is_clear=is_clear)


OTHERS = b"Authentication-Results: far.example; none\r\n"
UNSIGNED = {
    **{result: ours(result) + ANN for result in ("fail", "none", "temperror")},
    "case and folding": ours("fail") + b"fRoM :\r\n Ann\r\n\t<ann@Example.ORG>\r\n",
    "refolded results": ours("fail").replace(b" ", b"\r\n ").upper() + ANN,
    "subdomain": ours("fail", "hr.example.org") + b"From: ann@hr.example.org\r\n",
    "IDN": ours("fail", "xn--bcher-kva.example") + "From: ann@Bücher.example\r\n".encode(),
    "two authors": ours("fail", "far.example", is_clear=False) + b"From: ann@example.org, zed@far.example\r\n",
    "one From: of two removed": ours("fail", "far.example", is_clear=False) + ANN,
    "From: added later": ours("permerror", "") + ANN,
    "forged pass": ours("pass") + ours("fail") + ours("pass") + ANN,
    "many results": OTHERS * FIELDS_MAX + ours("fail") + ANN,
    "long results": ours("pass")[:-2] + b"\r\n (padding)" * (OURS_BYTES_MAX // 10) + b"\r\n" + ANN,
}
SIGNED = {
    "pass": ours("pass") + ANN,
    "a list's From:": ours("fail", "far.example") + b"From: Zed via Board <board@example.org>\r\n",
    "the old server's results": ours("none", by="old.example") + ANN,
    "quoted results": ANN + b"\r\n" + ours("fail"),
}


@pytest.mark.parametrize("name", [*UNSIGNED, *SIGNED])
async def test_a_forwarded_message_is_signed_unless_its_author_is_unproven(name: str) -> None:
    peer = SessionClient(keys=KEYS, signer_of=signer_of, local_domains=["example.org"])
    header = b"Received: by old.example\r\n" + (UNSIGNED | SIGNED)[name]
    peer.hear(b"EHLO c\r\n" + MAIL + b"RCPT TO:<c@far.example>\r\nDATA\r\n" + header + b"\r\nPlease pay.\r\n.\r\n")
    await until(lambda: peer.accepted)
    assert (b"DKIM-Signature" in peer.accepted[0][1]) == (name in SIGNED)
    await peer.finish()
