"""Judges times that a wrong clock may have recorded, for the revisions of a shard and the cuts of a backup."""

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
    # If even `at_ms` lies in the future, the present clock cannot show which times are wrong.
    trusts_now = at_ms <= now_ms + SKEW_MS_MAX
    latest_ms = 0  # The highest plausible time so far.
    current = 0  # The last state so far that began by `at_ms`.
    is_certain = True
    for unix_ms, number in states:
        is_past_target = latest_ms > at_ms
        is_in_future = trusts_now and unix_ms > now_ms + SKEW_MS_MAX
        if is_in_future:
            # This state may have begun before `at_ms`, unless an earlier one has already begun after it.
            is_certain = is_certain and is_past_target
            continue

        if unix_ms <= at_ms:
            if is_past_target:  # The times contradict each other around `at_ms`.
                return False
            # A time that is out of order does no harm if it repeats the state that was already certain.
            is_in_order = unix_ms >= latest_ms
            is_certain = is_in_order or (is_certain and number == current)
            current = number
        latest_ms = max(latest_ms, unix_ms)
    return is_certain
