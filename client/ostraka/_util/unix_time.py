"""Converts between Unix milliseconds, which messages and files contain, and `datetime` and text."""

from datetime import UTC, datetime, timedelta
from typing import Final

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def unix_ms_of(time: datetime) -> int:
    """Return a time that has a time zone as Unix time, rounded down to milliseconds."""
    return (time - EPOCH) // timedelta(milliseconds=1)


_UNIX_MS_MAX: Final = unix_ms_of(datetime.max.replace(tzinfo=UTC))


def datetime_of(unix_ms: int) -> datetime:
    """Return a Unix time in UTC. A time after the year 9999 becomes the last one that `datetime` can represent."""
    return EPOCH + timedelta(milliseconds=min(unix_ms, _UNIX_MS_MAX))


def timestamp(unix_ms: int) -> str:
    """Format a Unix time in UTC, such as `2026-03-01T12:30:00.250Z`."""
    return datetime_of(unix_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")
