"""Removes the claim about an outcome from a node's error message.

A node's message describes one attempt of one request, and may doubt the outcome even of a read. The whole call, whose
error quotes that message, can have another outcome. The class of the exception or the flag `surely_not_done` states it.
"""

from __future__ import annotations

import re
from typing import Final

from ostraka.v1.exchange_pb2 import Error

_DOUBT: Final = r"(?:whether (?:it|the) [a-z ]+|(?:its|whose) outcome) is unknown"
_NO_EFFECT: Final = r"(?:the request|that attempt) had no effect|nothing was changed"
_CLAIM: Final = re.compile(rf"(?:;|,|, and) (?:{_DOUBT}|{_NO_EFFECT})")
"""The clauses with which the nodes of any release state the outcome of an attempt."""


def without_outcome(message: str) -> str:
    """Return a node's message without its claims about the outcome."""
    return _CLAIM.sub("", message)


def set_outcome(error: Error, *, surely_not_done: bool) -> None:
    """Make the error of one step report the outcome of the whole call, and remove a claim that contradicts it."""
    if error.detail.surely_not_done != surely_not_done:
        error.message = without_outcome(error.message)
    error.detail.surely_not_done = surely_not_done
