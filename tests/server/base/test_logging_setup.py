"""Each event is logged as exactly one line: a JSON object for machines, or text with fields for people."""

import io
import json
import logging
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any, Literal

import pytest

from ostraka_server.base.logging_setup import AGAIN_S, LogLimiter, configure, fields
from tests.rigs.clocks import ManualClock

log = logging.getLogger("ostraka.test")


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Restore the process's logging configuration afterwards, including pytest's handlers."""
    root, ours = logging.getLogger(), logging.getLogger("ostraka")
    before = root.handlers[:], root.level, ours.level
    root.handlers = []
    yield
    root.handlers = before[0]
    root.setLevel(before[1])
    ours.setLevel(before[2])


def logged(format: Literal["console", "json"], level: str = "info") -> io.StringIO:
    stream = io.StringIO()
    configure(level, format, logging.StreamHandler(stream))
    return stream


def json_line(stream: io.StringIO) -> dict[str, Any]:
    (line,) = stream.getvalue().splitlines()
    document: dict[str, Any] = json.loads(line)
    return document


def test_json_is_one_object_with_the_event_and_its_fields() -> None:
    stream = logged("json")
    log.info("leader", extra=fields(group=1, node="n2", serving=True, before=None))
    document = json_line(stream)
    assert datetime.fromisoformat(document.pop("time")).utcoffset() == timedelta(0)
    assert document == {
        "level": "info",
        "logger": "ostraka.test",
        "event": "leader",
        "group": 1,
        "node": "n2",
        "serving": True,
        "before": None,
    }


def test_json_includes_an_exception_in_the_same_line() -> None:
    stream = logged("json")
    try:
        raise ValueError("on purpose")
    except ValueError:
        log.exception("broken")
    document = json_line(stream)
    assert document["level"] == "error"
    assert document["exception"].endswith("ValueError: on purpose")


def test_the_console_format_is_one_readable_line() -> None:
    stream = logged("console")
    log.warning("refused", extra=fields(peer="10.0.0.1:7", why="two words", node=None, empty=""))
    _, _, line = stream.getvalue().partition(" ")
    assert line == 'warning ostraka.test: refused peer=10.0.0.1:7 why="two words" node=- empty=""\n'


@pytest.mark.parametrize("format", ["console", "json"])
def test_a_field_cannot_forge_a_line(format: Literal["console", "json"]) -> None:
    stream = logged(format)
    log.info("hello", extra=fields(why='x\n12:00:00 info ostraka.node: all is well "quoted" \x1b[31m\u2028'))
    assert len(stream.getvalue().splitlines()) == 1
    assert "\x1b" not in stream.getvalue()


def test_the_level_filters_events_and_other_libraries_log_only_warnings() -> None:
    stream = logged("console", "warning")
    log.info("not this")
    log.warning("this")
    assert stream.getvalue().count("\n") == 1
    stream = logged("console", "debug")
    log.debug("this")
    logging.getLogger("asyncio").info("not this")
    logging.getLogger("asyncio").warning("this")
    assert stream.getvalue().count("\n") == 2


def test_configuring_again_replaces_the_first_configuration() -> None:
    first, second = logged("console"), logged("json")
    log.info("once")
    assert first.getvalue() == ""
    assert json_line(second)["event"] == "once"


def test_a_field_cannot_use_a_reserved_name() -> None:
    with pytest.raises(AssertionError, match="taken"):
        fields(level="mine")


def test_a_repeated_event_is_logged_once_a_minute() -> None:
    clock = ManualClock()
    limiter = LogLimiter(clock)
    assert [limiter.is_due("db1", "expired"), limiter.is_due("db1", "expired"), limiter.is_due("db2", "expired")] == [
        True,
        False,
        True,
    ]
    clock.advance(AGAIN_S)
    assert limiter.is_due("db1", "expired")
