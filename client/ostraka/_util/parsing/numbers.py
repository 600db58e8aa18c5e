"""Parses integers such as `1_000_000` and sizes such as `64MiB`."""

import re
from decimal import Decimal
from typing import Final

from ostraka._util.parsing.text import check_unquoted

UINT64_LIMIT: Final = 1 << 64
"""The exclusive upper bound of revisions, versions and ids in the protocol."""
TOKEN_FLOOR_LIMIT: Final = 1 << 63
"""The exclusive upper bound of the minimum that an operator can set for future fencing tokens.

It leaves half of the 64-bit range for the tokens above that minimum.
"""

_POWERS: Final = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}
_SIZE: Final = re.compile(
    r"(?P<number>\d+(?:_\d+)*(?:\.\d+)?)\s*(?:(?P<prefix>[kmgt])(?P<binary>i?)b?|b|bytes?)", re.IGNORECASE | re.ASCII
)


def whole_number(text: str) -> int:
    """Parse an integer, which may contain underscores between digits. Raises ValueError if `text` is invalid."""
    check_unquoted(text)
    if re.fullmatch(r"\s*[+-]?\d+(_\d+)*\s*", text, re.ASCII):
        return int(text)
    raise ValueError(f"{text!r} is not an integer: use only digits and optional underscores, such as 1_000_000")


def size(text: str) -> int:
    """Parse a size in bytes, with an optional binary unit. Raises ValueError if `text` is invalid or ambiguous."""
    check_unquoted(text)
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        try:
            return whole_number(text)
        except ValueError:
            raise ValueError(
                f"{text!r} is not a valid size: use a number of bytes such as 67108864, or a form such as 512KiB, "
                "64MiB or 1GiB"
            ) from None

    number = Decimal(match["number"])
    prefix = (match["prefix"] or "").lower()
    power = _POWERS[prefix]
    if prefix and not match["binary"]:
        binary = f"{match['number']}{prefix.upper()}iB"
        decimal = number * 1000**power
        raise ValueError(
            f"{text!r} has an ambiguous unit: write {binary} for powers of 1024, or {decimal:f} for powers of 1000"
        )

    count = number * 1024**power
    if count % 1:
        raise ValueError(f"{text!r} is not a whole number of bytes")
    return int(count)
