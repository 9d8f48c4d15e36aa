"""The lines of message events pass the logging module, and keep their place among its records."""

import logging
import os
import select
import threading

from smtpraft.node import logs
from smtpraft.node.logs import BackgroundHandler, JsonFormatter, TextFormatter
from smtpraft.spool.messagelog import RECEPTION, MessageEvent
from smtpraft.spool.types import message_id

AREA = "smtpraft.smtp.handler"


def letter(number, helo="client.test"):
    return MessageEvent(RECEPTION, (message_id(number), "a-1", "192.0.2.1", helo, "a@b", 1, 9, 0.5, "false", "<1@b>"))


def test_events_and_records_keep_their_order_and_none_is_lost(tmp_path):
    with (tmp_path / "log").open("wb") as file:
        handler = BackgroundHandler(file.fileno())
        handler.setFormatter(TextFormatter())
        for number in range(1, 6001):
            if number % 2500 == 0:
                handler.handle(logging.LogRecord(AREA, logging.INFO, "", 0, f"index={number}", (), None))
            else:
                handler.take_event(AREA, letter(number, "it's\n" if number % 1999 == 0 else "client.test"))
        handler.close()
    lines = (tmp_path / "log").read_text().splitlines()
    assert [int(line.rpartition("=")[2]) for line in lines] == list(range(1, 6001))


def test_a_single_line_is_written_without_another_to_push_it():
    reading, writing = os.pipe()
    handler = BackgroundHandler(writing)
    handler.setFormatter(JsonFormatter())
    try:
        for number in (1, 2):
            handler.take_event(AREA, letter(number))
            line = os.read(reading, 4096).decode()
            assert line.endswith(f'"index":{number}}}\n')
            assert f'"thread":"{threading.current_thread().name}"' in line
    finally:
        handler.close()
        os.close(reading)
        os.close(writing)


def test_a_burst_is_written_before_it_fills_the_buffer(monkeypatch):
    monkeypatch.setattr(logs, "GATHER_S", 3600)
    reading, writing = os.pipe()
    handler = BackgroundHandler(writing)
    handler.setFormatter(TextFormatter())
    try:
        for number in range(1, logs.WAITING_BYTES_MAX // logs.EVENT_BYTES // 2):
            handler.take_event(AREA, letter(number))
        assert select.select([reading], [], [], 20)[0]
    finally:
        os.close(reading)
        handler.close()
        os.close(writing)


def test_lines_beyond_the_buffer_are_dropped_and_counted(monkeypatch):
    monkeypatch.setattr(logs, "WAITING_BYTES_MAX", 300_000)
    reading, writing = os.pipe()
    handler = BackgroundHandler(writing)
    handler.setFormatter(TextFormatter())
    for number in range(1, 20_001):
        handler.take_event(AREA, letter(number))
    with os.fdopen(reading) as reader:
        closer = threading.Thread(target=lambda: (handler.close(), os.close(writing)))
        closer.start()
        lines = reader.read().splitlines()
        closer.join()
    dropped = [int(line.rpartition("count=")[2]) for line in lines if "were dropped" in line]
    assert sum(dropped) > 10_000
    assert len(lines) - len(dropped) + sum(dropped) == 20_000


def test_a_line_wakes_the_thread_after_a_pause():
    reading, writing = os.pipe()
    handler = BackgroundHandler(writing)
    handler.setFormatter(TextFormatter())
    try:
        for number in (1, 2):
            while not handler._is_idle:
                assert not select.select([reading], [], [], 0.01)[0]
            handler.take_event(AREA, letter(number))
            assert os.read(reading, 4096).endswith(b" index=%d\n" % number)
    finally:
        handler.close()
        os.close(reading)
        os.close(writing)
