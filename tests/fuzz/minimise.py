"""Minimizes a failing case by delta debugging.

See Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", 2002. This simplified version makes one
pass over all pieces of each size.
"""

from collections.abc import Callable

TRIES_MAX = 2000


def minimise[Case: (bytes, tuple[object, ...])](case: Case, fails: Callable[[Case], bool]) -> Case:
    """Return the smallest failing part of the failing `case` that is found within TRIES_MAX attempts."""
    tries = 0
    size = len(case)
    while size:
        at = 0
        while at < len(case):
            shorter = case[:at] + case[at + size :]
            if tries == TRIES_MAX:
                return case
            tries += 1
            if fails(shorter):
                case = shorter
            else:
                at += size
        size //= 2
    return case
