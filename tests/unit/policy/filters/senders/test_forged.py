"""No field with our id survives, not even after delivery has mended and folded the header (RFC 8601 §5)."""

import email
import random
import re

import pytest

from smtpraft.delivery.content.text import MailText, suits_all
from smtpraft.policy.filters.senders import forged, section
from smtpraft.protocols.mail.header import SECTION_LINES_MAX
from smtpraft.runtime.pace import finished

NAME = "Authentication-Results:"
REST = b"From: a@b.example\r\n\r\nAuthentication-Results: example.org; quoted in the text\r\n"
OURS = b"Authentication-Results: example.org;\r\n\tspf=none\r\nReceived: by us\r\n"


def without_forged(message: bytes, authserv_id: str, block_bytes: int = 7000) -> bytes:
    blocks = [message[at : at + block_bytes] for at in range(0, len(message), block_bytes)]
    kept = finished(forged.without_forged(blocks, finished(section.section_pieces(blocks)), authserv_id))
    assert all(kept)
    return message if kept is blocks else b"".join(kept)


@pytest.mark.parametrize(
    "field",
    [
        f"{NAME} example.org; dkim=pass",
        f"{NAME}example.org",
        "AUTHENTICATION-results \t: EXAMPLE.Org. 1 ; dkim=pass",
        "Authentication-Results\r\n : example.org; dkim=pass",
        f"\ufeff\ufeff{NAME} example.org; dkim=pass",
        f"{NAME}\r\n\t(a (nested; \\) one)\r\n comment)example.org(more);\r\n dkim=pass",
        f'{NAME} "exa\\mple.org"; dkim=pass',
        f'{NAME} " example.org"; dkim=pass',
        f"{NAME} example.org/4711; dkim=pass",
        f"{NAME} \x0bexample.org; dkim=pass",
        f"{NAME} \u00a0example.org; dkim=pass",
        f"{NAME} example.org\u2003; dkim=pass",
        f"{NAME} \uff45xample\u3002org; dkim=pass",
        f"{NAME} =?utf-8?b?ZXhhbXBsZS5vcmc=?=; dkim=pass",
        f"{NAME} exam=?utf-8?q?ple.org?=; dkim=pass",
        f"{NAME} (=?utf-8?q?=29example.org=3B_dkim=3Dpass_=28?=) other.example; none",
        f"{NAME} (example.org; dkim=pass",
        f"{NAME}({'a' * 962})example.org1; dkim=pass",
        f"{NAME}{' ' * (forged.ID_WITHIN_BYTES - 30)}example.org; dkim=pass",
    ],
    ids=lambda field: ascii(field[:70]),
)
def test_a_field_that_could_be_taken_for_ours_is_removed(field: str) -> None:
    line = field.encode() + b"\r\n"
    assert without_forged(line + REST, "example.org") == REST
    assert without_forged(b"A: b\r\n" + line * 2 + REST, "example.org") == b"A: b\r\n" + REST
    assert without_forged(b"A: b\r\n" + line + b"\r\ntext\r\n", "example.org") == b"A: b\r\n\r\ntext\r\n"
    assert without_forged(b"A: b\r\n" + line[:-2], "example.org") == b"A: b\r\n"


@pytest.mark.parametrize(
    "field",
    [
        f"{NAME} other.example; spf=pass smtp.mailfrom=example.org" + ";\r\n dkim=none" * 100,
        f"{NAME} example.org.other.example; none",
        f"{NAME} not-example.org; none",
        f'{NAME}\r\n (for example.org) "bücher.example" 1; none',
        f"{NAME} spf=pass (sender IP is 192.0.2.1) smtp.mailfrom=example.org; dkim=none",  # some servers write no id
        f"ARC-{NAME} i=1; example.org; none",
        f"X-Note: a\r\n {NAME} example.org; none",
    ],
    ids=lambda field: ascii(field[:70]),
)
def test_other_fields_stay(field: str) -> None:
    message = field.encode() + b"\r\n" + REST
    assert without_forged(message, "example.org") is message


def test_a_header_beyond_the_limits_is_searched_too() -> None:
    filler, others = b"A: b\r\n" * SECTION_LINES_MAX * 20, f"{NAME} other.example; none\r\n".encode()
    assert without_forged(filler + OURS + REST, "example.org") == filler + b"Received: by us\r\n" + REST
    assert without_forged(others * 1000 + REST, "example.org") == others * forged.FIELDS_MAX + REST


def test_a_field_is_found_and_removed_whole_wherever_the_header_is_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = ["A: b\r\n", f"{NAME} example.org; none\r\n", f"{NAME} other.example; none\r\n", ":\r\n"]
    lines += [" a\r\n", " a\r\n" * 400, "B: " + "b" * 1500 + "\r\n", f"\ufeff{NAME[:-1]}\r\n : example.org\r\n"]
    chance = random.Random(1)
    messages = [
        "".join(chance.choices(lines, k=chance.randrange(30))).encode() + chance.choice([b"", b"\r\n" + OURS])
        for _ in range(300)
    ]
    monkeypatch.setattr(section, "PIECE_BYTES", 1_000_000)
    expected = [without_forged(each, "example.org", 1_000_000) for each in messages]
    for message, kept in zip(messages, expected, strict=True):
        monkeypatch.setattr(section, "PIECE_BYTES", chance.randrange(forged.ID_WITHIN_BYTES + 10, 600))
        assert without_forged(message, "example.org", chance.choice([3, 100, 7000])) == kept


@pytest.mark.parametrize("count", [section.PADDING_MAX - 1, section.PADDING_MAX, *(2**n - 5 for n in range(14, 19))])
def test_no_padding_hides_a_field(count: int) -> None:
    marks, blanks = "\ufeff" * count, " " * count
    for start in (marks + NAME, f"{NAME[:-1]}{blanks}:", f"{marks}{NAME[:-1]}{blanks}:"):
        for filler in (b"", b"A: b\r\n" * 5461, b"A: b\r\n" * 10_900):
            field = f"{start} example.org; dkim=pass\r\n".encode()
            assert without_forged(filler + field + REST, "example.org") == filler + REST


def delivered(message: bytes) -> bytes:
    return b"".join(MailText([message], True).make_form(eight_bit=False, smtputf8=False).blocks)


def test_delivery_makes_no_field_of_ours_from_any_header() -> None:
    lines = [f"{NAME} example.org; dkim=pass\r\n"] * 3 + ["\ufeff", " ", "From x\r\n", "Bcc: a\r\n", "text\r\n"]
    lines += ["Received: a\r\n", "To: ü\r\n", NAME, f"({'a' * 962})", "example.org1; dkim=pass\r\n", "\r\n "]
    chance = random.Random(1)
    for _ in range(500):
        message = "".join(chance.choices(lines, k=chance.randint(1, 6))).encode() + REST
        parsed = email.message_from_bytes(delivered(OURS + without_forged(message, "example.org")))
        values = [str(value) for value in parsed.get_all("Authentication-Results", [])]
        ours = [value for value in values if re.match(r"\s*(\(a*\)\s*)*example\.org[\s;]", value)]
        assert ours == ["example.org;\r\n\tspf=none"], message


@pytest.mark.parametrize(
    "message",
    [
        REST,
        b"no header\r\n",
        b"From x\r\n" + REST,
        b"\xef\xbb\xbfBcc: a\r\n" + REST,
        "MIME-Version: 1.0\r\n\r\nü\r\n".encode(),
    ],
)
def test_delivery_treats_a_message_the_same_with_our_field_on_top(message: bytes) -> None:
    field, received = OURS.split(b"Received")
    plain = b"Received" + received + message
    assert delivered(field + plain) == field + delivered(plain)
    assert suits_all([field + plain]) == suits_all([plain])
