"""Structured logging to standard error. Each event is one line with a message and fields, as JSON or as readable text.

Logs contain names, addresses, numbers and reasons. They never contain a value or a secret. Only the loggers
`ostraka.audit` and `ostraka.requests` (the log of slow requests) write keys.
"""

import json
import logging
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Literal

from ostraka._util.clock import Clock
from ostraka_server.base.log_handler import NonBlockingHandler

Field = str | int | float | bool | None
"""The types that a log field may have. `bytes` is excluded, because keys and values are user data."""

_STANDARD_FIELDS = ("time", "level", "logger", "event", "exception")

AGAIN_S = 60.0
"""The interval at which `LogLimiter` lets a recurring event be logged."""

LIMITED_EVENTS_MAX = 1000
"""The number of events at which a `LogLimiter` forgets all of them, which bounds its memory."""

_FOREIGN_LEVEL = logging.WARNING
"""The log level of third-party packages."""


def fields(**values: Field) -> Mapping[str, object]:
    """Return the `extra` argument of a log call: `log.info("leader changed", extra=fields(group=1, leader="n2"))`."""
    assert not values.keys() & set(_STANDARD_FIELDS), "the field name is taken by a standard field of every log line"
    return {"fields": values}


def configure(level: str, format: Literal["console", "json"], handler: logging.Handler) -> None:
    """Send logs to `handler`. This replaces any earlier logging configuration."""
    handler.setFormatter(JsonFormatter() if format == "json" else ConsoleFormatter())
    logging.basicConfig(level=_FOREIGN_LEVEL, handlers=[handler], force=True)
    logging.getLogger("ostraka").setLevel(level.upper())
    logging.getLogger("ostraka.audit").setLevel(logging.INFO)  # A quieter log must not lose audit records.


def dropped_lines() -> int:
    """Return how many log lines this process could not write."""
    handlers = logging.getLogger().handlers
    return sum(handler.dropped for handler in handlers if isinstance(handler, NonBlockingHandler))


class LogLimiter:
    """Rate-limits log messages, so that a recurring event is logged once every `AGAIN_S` seconds."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last: dict[tuple[str, ...], float] = {}

    def is_due(self, *what: str) -> bool:
        """Return whether the event identified by `what` should be logged now, and if so, record that it was.

        The strings are kept in memory, so they should be short.
        """
        now = self._clock.now()
        if now < self._last.get(what, -AGAIN_S) + AGAIN_S:
            return False
        if len(self._last) >= LIMITED_EVENTS_MAX:
            self._last.clear()
        self._last[what] = now
        return True


class JsonFormatter(logging.Formatter):
    """Formats a record as `{"time": ..., "level": ..., "logger": ..., "event": ...}` followed by its fields.

    Times are in UTC, with millisecond precision.
    """

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": _time(record).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": record.getMessage(),
            **_fields(record),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)


class ConsoleFormatter(logging.Formatter):
    """Formats a record as `12:00:00.000 info    ostraka.node: serving client=127.0.0.1:7401`.

    A traceback, if any, follows on separate lines.
    """

    def format(self, record: logging.LogRecord) -> str:
        time_of_day = f"{_time(record).astimezone():%H:%M:%S.%f}"[:-3]  # The slice leaves milliseconds.
        line = f"{time_of_day} {record.levelname.lower():7} {record.name}: {record.getMessage()}"
        for name, value in _fields(record).items():
            line += f" {name}={_word(value)}"
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


def _time(record: logging.LogRecord) -> datetime:
    return datetime.fromtimestamp(record.created, UTC)


def _fields(record: logging.LogRecord) -> Mapping[str, object]:
    found: Mapping[str, object] = getattr(record, "fields", {})
    return found


def _word(value: object) -> str:
    """Format a field's value. Anything but a single printable word is quoted, so that each event stays on one line."""
    text = "-" if value is None else str(value)
    if not text.isprintable():
        return json.dumps(text)
    is_one_word = bool(text) and set(text).isdisjoint(' "=')
    return text if is_one_word else json.dumps(text, ensure_ascii=False)
