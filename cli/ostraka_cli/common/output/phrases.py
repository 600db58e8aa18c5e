"""Formats counts, durations, sizes and times for messages and tables."""

from datetime import datetime

from ostraka._util.phrases import counted, duration, numbers

__all__ = ["counted", "duration", "numbers", "seconds", "size", "timestamp"]


def seconds(ms: int) -> str:
    """Format milliseconds as seconds, such as "1.5 s"."""
    return f"{ms / 1000:.1f} s"


def size(count: int) -> str:
    """Format a number of bytes in MiB or GiB, such as "1.5 MiB"."""
    return f"{count / 2**30:,.1f} GiB" if count >= 2**30 else f"{count / 2**20:,.1f} MiB"


def timestamp(utc: datetime) -> str:
    """Format a time that is in UTC to the second, such as "2030-01-31T02:14:33Z"."""
    return utc.strftime("%Y-%m-%dT%H:%M:%SZ")
