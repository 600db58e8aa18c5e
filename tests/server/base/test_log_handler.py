"""A stalled reader of the log never blocks the code that logs."""

import json
import logging
import os
import threading
from contextlib import suppress

import pytest

from ostraka_server.base import log_handler
from ostraka_server.base.log_handler import NonBlockingHandler
from ostraka_server.base.logging_setup import JsonFormatter


class Pipe:
    """A pipe with a handler at its writing end."""

    def __init__(self):
        reading, self.writing = os.pipe()
        self.reader = os.fdopen(reading, "rb")
        self.handler = NonBlockingHandler(self.writing)
        self.handler.setFormatter(JsonFormatter())

    def fill(self):
        os.set_blocking(self.writing, False)
        with suppress(BlockingIOError):
            while True:
                os.write(self.writing, b"\n" * 4096)
        os.set_blocking(self.writing, True)

    def log(self, event):
        self.handler.handle(logging.makeLogRecord({"msg": event, "levelname": "INFO"}))

    def read(self):
        return json.loads(next(line for line in self.reader if line.strip()))


@pytest.fixture
def pipe():
    made = Pipe()
    yield made
    made.reader.close()
    made.handler.drain(60)
    os.close(made.writing)


def test_a_line_is_written_before_the_call_returns_if_the_reader_keeps_up(pipe, monkeypatch):
    monkeypatch.setattr(threading, "Thread", None)
    pipe.log("first")
    assert pipe.read()["event"] == "first"


def test_lines_wait_for_a_stalled_reader_and_keep_their_order(pipe):
    pipe.fill()
    events = ["first", "long" * 50_000, "last"]
    for event in events:
        pipe.log(event)

    pipe.handler.drain(0)

    assert [pipe.read()["event"] for _ in events] == events
    assert pipe.handler.dropped == 0


def test_lines_beyond_the_backlog_are_counted_and_reported_where_they_are_missing(pipe, monkeypatch):
    monkeypatch.setattr(log_handler, "BACKLOG_BYTES_MAX", 2000)
    pipe.fill()
    for number in range(100):
        pipe.log(str(number))
    kept = 100 - pipe.handler.dropped

    assert 0 < kept < 100
    assert [pipe.read()["event"] for _ in range(kept)] == [str(number) for number in range(kept)]
    assert pipe.read()["count"] == 100 - kept
    pipe.log("later")
    assert pipe.read()["event"] == "later"


def test_lines_are_dropped_after_the_reader_has_exited(pipe):
    pipe.reader.close()
    pipe.log("unread")
    assert pipe.handler.dropped == 1
