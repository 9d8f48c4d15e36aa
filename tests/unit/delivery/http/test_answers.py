"""A program's answers are told apart however they are cut, and no part of a body passes for an answer."""

from __future__ import annotations

from http import HTTPStatus

import pytest

from smtpraft.delivery.attempt import DeliveryStatus
from smtpraft.delivery.http.answers import ANSWER_BYTES_MAX, AnswerParser, result_of
from smtpraft.delivery.judge.replies import Words, plain_words, words_of
from smtpraft.delivery.smtp.channel import MalformedReply

FORGED = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
NEXT = b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n"
ERROR = b"HTTP/1.1 500 Oops\r\n"
CHUNKED = ERROR + b"Transfer-Encoding: chunked\r\n\r\n"


def read(data: bytes, step: int) -> tuple[list[int], bool]:
    """Return the statuses, and whether the connection may be kept."""
    parser = AnswerParser()
    replies = [reply for at in range(0, len(data), step) for reply in parser.feed(data[at : at + step])]
    assert not any(reply.text for reply in replies)
    return [reply.code for reply in replies], not parser.is_closing


@pytest.mark.parametrize("step", [1, 2, 7, 1000])
@pytest.mark.parametrize(
    ("answer", "status"),
    [
        (b"HTTP/1.1 204 No Content\r\n\r\n", 204),
        (b"HTTP/1.1 204\r\ncontent-length: 0\r\n\r\n", 204),
        (b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok", 200),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\nLink: </a>\r\n\r\n" + FORGED, 200),
        (ERROR + b"X-Content-Length: 1\r\nCONTENT-LENGTH:  %d \r\n\r\n%b" % (len(FORGED), FORGED), 500),
        (CHUNKED + b"%x\r\n%b\r\n1\r\n\n\r\n0\r\nTrailer: a\r\n\r\n" % (len(FORGED), FORGED), 500),
    ],
)
def test_an_answer_with_a_clear_end_keeps_the_connection(answer: bytes, status: int, step: int) -> None:
    assert read(answer + NEXT, step) == ([status, 503], True)


@pytest.mark.parametrize("step", [1, 1000])
@pytest.mark.parametrize(
    "answer",
    [
        ERROR + b"\r\n",
        ERROR + b"Connection: Keep-Alive, Close\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.0 500 Oops\r\nContent-Length: 0\r\n\r\n",
        ERROR + b"Content-Length: 0\r\nContent-Length: 38\r\n\r\n",
        ERROR + b"Content-Length: 0\r\nTransfer-Encoding: chunked\r\n\r\n",
        ERROR + b"Content-Length: -0\r\n\r\n",
        ERROR + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n",
        ERROR + b"Content-Length: %d\r\n\r\n" % ANSWER_BYTES_MAX,
        ERROR + b"Transfer-Encoding: gzip, chunked\r\n\r\n",
        CHUNKED,
        CHUNKED + b"1\r\na\r\n" * ANSWER_BYTES_MAX + b"0\r\n\r\n",
        b"HTTP/1.1 304 Same\r\nContent-Length: 38\r\n\r\n",
    ],
    ids=lambda answer: repr(answer[9:70]),
)
def test_an_answer_with_a_doubtful_or_distant_end_counts_and_ends_the_connection(answer: bytes, step: int) -> None:
    assert read(answer + FORGED, step) == ([int(answer[9:12])], False)


def test_the_limit_applies_to_each_answer_and_not_to_the_connection() -> None:
    answers = (FORGED + CHUNKED + b"0\r\n\r\n" + b"HTTP/1.1 204 Done\r\n\r\n") * 2000
    assert read(answers, 1000) == ([200, 500, 204] * 2000, True)


@pytest.mark.parametrize(
    "data",
    [
        b"220 secret ESMTP\r\n",
        b"HTTP/1.1 secret\r\n\r\n",
        b"HTTP/1.1 2000 secret\r\n\r\n",
        b"HTTP/1.1 200 OK\r\n" + b"secret: a\r\n" * ANSWER_BYTES_MAX,
        b"HTTP/1.1 100 secret\r\n\r\n" * ANSWER_BYTES_MAX,
    ],
    ids=["SMTP", "no status", "long status", "endless header", "endless interim answers"],
)
def test_what_is_not_an_answer_is_an_error_that_quotes_nothing(data: bytes) -> None:
    with pytest.raises(MalformedReply) as raised:
        read(data, 100)
    assert "secret" not in str(raised.value)


def test_only_2xx_delivers_and_only_406_returns() -> None:
    verdicts = {status: result_of(status).verdict for status in range(200, 1000)}
    assert [status for status in verdicts if verdicts[status] is DeliveryStatus.DELIVERED] == list(range(200, 300))
    assert [status for status in verdicts if verdicts[status] is DeliveryStatus.FAILED] == [406]


def test_the_judge_tells_the_deferrals_apart_and_excuses_none() -> None:
    deferrals = [result_of(status.value) for status in HTTPStatus if status >= 300 and status != 406]
    assert {words_of(each) for each in deferrals} == {Words.UNKNOWN}
    assert len({plain_words(each.text) for each in deferrals}) == len(deferrals)
