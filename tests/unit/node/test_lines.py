"""The compiled log lines beside their plain twins: the same text, or no line at all."""

from __future__ import annotations

import logging
import os
import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from smtpraft.node import logs
from smtpraft.node.logs import BackgroundHandler, JsonFormatter, NodeAndTerm, TextFormatter
from smtpraft.spool.messagelog import DEAD_LETTER, DELIVERY, RECEPTION, USER_RECEPTION, MessageEvent
from smtpraft.spool.types import INDEX_MAX, RecipientState, message_id
from tests.rig import long_forms

pytestmark = pytest.mark.skipif(not logs.COMPILED, reason="the fast path is disabled or not built")

AREA = "smtpraft.smtp.handler"
USUAL = st.one_of(
    st.text("abcXYZ019 @.<>=%-:/", max_size=30),
    st.integers(0, 2**63 - 1),
    st.integers(0, 10**12).map(lambda tenths: tenths / 10),
)
ODD = st.one_of(
    st.text(max_size=5),
    st.sampled_from(["'", '"', "\\", "\n", "\r", "\0", "\x1b", "\x7f", "\udc80", -0.0, 0.25, 1e16, True, None]),
    st.sampled_from(RecipientState),
    st.integers(),
    st.floats(),
)
IDS = st.builds(message_id, st.integers(1, INDEX_MAX), st.integers(0, 4095))


@st.composite
def events(draw, odd):
    """An event of usual values; if `odd`, one of them is anything."""
    shape = draw(st.sampled_from([RECEPTION, USER_RECEPTION, DELIVERY, DEAD_LETTER]))
    values = [draw(IDS), *(draw(USUAL) for _ in shape.keys[1:])]
    if odd:
        values[draw(st.integers(0, len(values) - 1))] = draw(ODD)
    return MessageEvent(shape, tuple(values))


def both(form, created, event):
    """Return the compiled line, None if it declines, and how the plain one is made."""
    lines = logs.EventLines(logs.NodeAndTerm, logs._THREAD, lambda: None, None)
    lines.as_json = form is JsonFormatter
    facts = (created, AREA, event, NodeAndTerm("node-3", 5), "MainThread")
    taken, text = lines.add(*facts), lines.take()
    assert taken == bool(text)
    return text or None, lambda: form().event_line(*facts)


@pytest.mark.parametrize("form", [TextFormatter, JsonFormatter])
@settings(derandomize=True, max_examples=long_forms.examples(100))
@given(created=st.floats(0, 4e9), event=events(odd=False))
def test_a_usual_event_is_the_same_line(form, created, event):
    compiled, plain = both(form, created, event)
    assert compiled == plain()


@pytest.mark.parametrize("form", [TextFormatter, JsonFormatter])
@settings(derandomize=True, max_examples=long_forms.examples(200))
@given(event=events(odd=True))
def test_any_other_event_is_the_same_line_or_declined(form, event):
    compiled, plain = both(form, 1.7e9, event)
    assert compiled is None or compiled == plain()


def letter(number, helo="client.test"):
    return MessageEvent(RECEPTION, (message_id(number), "a-1", "192.0.2.1", helo, "a@b", 1, 9, 0.5, "false", "<1@b>"))


def test_lines_of_both_ways_keep_their_order_and_none_is_lost(tmp_path):
    """More than the compiled buffer holds, with records and declined events in between."""
    with (tmp_path / "log").open("wb") as file:
        handler = BackgroundHandler(file.fileno())
        handler.setFormatter(TextFormatter())
        for number in range(1, 6001):
            if number % 2500 == 0:
                handler.handle(logging.LogRecord(AREA, logging.INFO, "", 0, f"index={number}", (), None))
            else:
                handler.sink(AREA, letter(number, "it's\n" if number % 1999 == 0 else "client.test"))
        handler.close()
    lines = (tmp_path / "log").read_text().splitlines()
    assert [int(line.rpartition("=")[2]) for line in lines] == list(range(1, 6001))


def test_a_single_line_is_written_without_another_to_push_it():
    reading, writing = os.pipe()
    handler = BackgroundHandler(writing)
    handler.setFormatter(JsonFormatter())
    try:
        for number in (1, 2):
            handler.sink(AREA, letter(number))
            line = os.read(reading, 4096).decode()
            assert line.endswith(f'"index":{number}}}\n')
            assert f'"thread":"{threading.current_thread().name}"' in line
    finally:
        handler.close()
        os.close(reading)
        os.close(writing)


def test_lines_beyond_the_buffer_are_dropped_and_counted(monkeypatch):
    monkeypatch.setattr(logs, "WAITING_BYTES_MAX", 300_000)
    reading, writing = os.pipe()
    handler = BackgroundHandler(writing)
    handler.setFormatter(TextFormatter())
    for number in range(1, 20_001):
        handler.sink(AREA, letter(number))
    with os.fdopen(reading) as reader:
        closer = threading.Thread(target=lambda: (handler.close(), os.close(writing)))
        closer.start()
        lines = reader.read().splitlines()
        closer.join()
    dropped = [int(line.rpartition("count=")[2]) for line in lines if "were dropped" in line]
    assert sum(dropped) > 10_000
    assert len(lines) - len(dropped) + sum(dropped) == 20_000
