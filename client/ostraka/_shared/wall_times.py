"""Judges times that a wrong clock may have recorded, for the revisions of a shard and the cuts of a backup."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

SKEW_MS_MAX: Final = 2_000
"""The amount by which two wall clocks may differ although neither counts as wrong."""


def is_unambiguous(states: Iterable[tuple[int, int]], at_ms: int, now_ms: int) -> bool:
    """Return whether the last state with a time of at most `at_ms` is certainly the one that was current then.

    `states` has the Unix time and the number of each state, in the order of their creation. A time in the future is
    wrong, so its state can have begun anywhere between its neighbors. If the other times are out of order, it is
    unknown which of them are wrong, and nothing is certain in the period in which they contradict each other.
    """
    latest_ms = 0
    current = 0
    is_certain = True
    trusts_now = at_ms <= now_ms + SKEW_MS_MAX
    for unix_ms, number in states:
        if trusts_now and unix_ms > now_ms + SKEW_MS_MAX:
            is_certain &= latest_ms > at_ms
            continue
        if unix_ms <= at_ms:
            if latest_ms > at_ms:
                return False
            is_certain = unix_ms >= latest_ms or (is_certain and number == current)
            current = number
        latest_ms = max(latest_ms, unix_ms)
    return is_certain
