"""The header of a message as people see it (RFC 2047), and that no header takes long."""

from __future__ import annotations

import statistics
import time

import pytest

from smtpraft.admin.headers import FIELDS_MAX, readable_fields


@pytest.mark.parametrize(
    ("field", "shown"),
    [
        (b"Subject: plain", "plain"),
        (b"Subject: =?utf-8?q?=C3=A4?= <b>", "ä <b>"),
        (b"Subject: =?ISO-8859-1?Q?a_b=E4?=", "a bä"),
        (b"Subject: =?utf-8?B?w6TDtg?=", "äö"),  # without its padding
        (b"Subject: =?utf-8?B?w6Q=?=\r\n =?utf-8?B?w7Y=?=", "äö"),
        (b"Subject: =?utf-8?B?w6Q=?= and =?utf-8?B?w7Y=?=", "ä and ö"),
        (b"Subject: =?utf-8?B?4oI=?= =?utf-8?B?rA==?=", "€"),  # a character cut in two
        (b"Subject: =?us-ascii*en?q?hi?=", "hi"),  # RFC 2231 §5
        (b"Subject: folded\r\n\tonce", "folded\tonce"),
        (b"Subject: =?no-such?q?=C3?= x", "=?no-such?q?=C3?= x"),
        (b"Subject: =?hex?q?61?= =?punycode?q?a-b?=", "=?hex?q?61?= =?punycode?q?a-b?="),
        (b"Subject: =?utf-8?q?never", "=?utf-8?q?never"),
        (b"Subject: \xc3\xa4 \xff", "ä \ufffd"),
        (b"Subject: =?utf-7?q?+2AA-?=", None),  # half a surrogate pair: whatever it is, it can be written as UTF-8
    ],
)
def test_a_field_is_shown_as_its_author_meant_it(field: bytes, shown: str | None) -> None:
    [[name, value]] = readable_fields(field + b"\r\n\r\n")
    assert name == "Subject"
    assert value.encode()
    assert shown is None or value == shown


def test_fields_keep_their_order_and_are_bounded() -> None:
    block = b"".join(b"X-%d: %d\r\n" % (number, number) for number in range(1000))
    assert readable_fields(block) == [[f"X-{number}", str(number)] for number in range(FIELDS_MAX)]


@pytest.mark.parametrize(
    "unit",
    [
        b"=?a?b?\t",
        b"=?",
        b"=?a",
        b"=?utf-8?q?",
        b"=?utf-8?q?a",
        b"=?utf-8?q??=",
        b"?=",
        b"=?x?b?=?",
        b"a\r\n ",
        b"a:\r\n",
    ],
)
def test_time_grows_with_the_length_and_no_faster(unit: bytes) -> None:
    """A ratio with room to spare: with the square of the length it would be 64.

    The two sizes are timed in turn, on this thread's clock: a shared machine changes its speed between two moments.
    """

    def took(count: int) -> float:
        block = b"Subject: " + unit * count + b"\r\n"
        began = time.thread_time()
        readable_fields(block)
        return time.thread_time() - began

    size = 8192 // len(unit)
    assert statistics.median(took(8 * size) - 32 * took(size) for _ in range(9)) < 0.002
