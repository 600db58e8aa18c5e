"""Keeps the text of an error consistent with the outcome that the error reports.

A node's message describes one attempt of one request, and may doubt the outcome even of a read. The error of the whole
call, which quotes that message, can have another outcome.
"""

from __future__ import annotations

import re
from typing import Final

from ostraka.v1.exchange_pb2 import Error

_DOUBT: Final = re.compile(r"(?:;|,|, and) (?:whether (?:it|the) [a-z ]+|(?:its|whose) outcome) is unknown")
_NO_EFFECT: Final = re.compile(r"the request had no effect|nothing was changed")


def reworded(message: str, *, surely_not_done: bool) -> str:
    """Return a message without the claims that contradict the outcome of the whole call."""
    return _DOUBT.sub("", message) if surely_not_done else _NO_EFFECT.sub("that attempt had no effect", message)


def set_outcome(error: Error, *, surely_not_done: bool) -> None:
    """Make the error of one step report the outcome of the whole call, in its detail and in its message."""
    error.detail.surely_not_done = surely_not_done
    error.message = reworded(error.message, surely_not_done=surely_not_done)
