"""Parses durations such as `500ms`, `5s`, `10 min` and `1h30m`, and bare numbers."""

import re
from datetime import timedelta
from typing import Final

from ostraka._util.parsing.text import check_unquoted

_UNITS: Final = {
    timedelta(milliseconds=1): ("ms", "msec", "msecs", "millisecond", "milliseconds"),
    timedelta(seconds=1): ("s", "sec", "secs", "second", "seconds"),
    timedelta(minutes=1): ("m", "min", "mins", "minute", "minutes"),
    timedelta(hours=1): ("h", "hr", "hrs", "hour", "hours"),
    timedelta(days=1): ("d", "day", "days"),
    timedelta(weeks=1): ("w", "week", "weeks"),
}
_LENGTHS: Final = {name: length for length, names in _UNITS.items() for name in names}
_PART: Final = re.compile(r"(\d+(?:_\d+)*(?:\.\d+)?|\.\d+)\s*([a-z]+)\s*", re.IGNORECASE | re.ASCII)


def duration(text: str, bare: timedelta = timedelta(seconds=1)) -> timedelta:
    """Parse a duration. `bare` is the unit of a number that has none. Raises ValueError if `text` is invalid."""
    check_unquoted(text)
    text = " ".join(text.split())
    try:
        return _of_number(text, bare) if re.fullmatch(r"[\d_.+eE-]+", text) else _of_parts(text)
    except OverflowError:
        raise ValueError(f"the duration {text} is too long") from None


def _of_number(text: str, unit: timedelta) -> timedelta:
    try:
        number = float(text)
    except ValueError:
        raise _no_duration(text) from None
    if number < 0:
        raise _no_duration(text)
    return number * unit


def _of_parts(text: str) -> timedelta:
    """Add up parts such as `1h` and `30m`."""
    if not text:
        raise _no_duration(text)

    total = timedelta()
    place = 0
    while place < len(text):
        part = _PART.match(text, place)
        if part is None:
            raise _no_duration(text)

        number, unit = part.groups()
        if unit == "M":
            raise ValueError(
                f"{text!r} could mean minutes or months: write {number}min for minutes, or give a number of days"
            )
        if unit.lower() not in _LENGTHS:
            raise _no_duration(text)
        total += float(number) * _LENGTHS[unit.lower()]
        place = part.end()
    return total


def _no_duration(text: str) -> ValueError:
    return ValueError(f"{text!r} is not a valid duration: use a form such as 500ms, 30s, 10min, 1h30m or 2d")
