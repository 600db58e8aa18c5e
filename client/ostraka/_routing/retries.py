"""How long to wait before a call is tried again, and how often clients may.

A call is tried until its deadline: waits grow, but no call is given up early. Where more than a share of all calls are
retries, something is wrong that more of them would make worse: then they wait longer."""

from __future__ import annotations

import random
from typing import Final

BACKOFF_MIN_S: Final = 0.025
BACKOFF_MAX_S: Final = 0.2
BACKOFF_POOR_S: Final = 1.0
"""The longest wait where the budget is spent."""
RETRIES_SHARE: Final = 0.1
"""Of the calls that were answered: so many more tries are for free."""
RETRIES_SAVED_MAX: Final = 100.0
"""As many may come at once, such as when a leader has died."""


class Budget:
    """Further tries that a client may make: each call that is answered earns a share of one."""

    def __init__(self, saved_max: float = RETRIES_SAVED_MAX) -> None:
        """`saved_max`: so many may come at once."""
        self._saved = self._saved_max = saved_max

    def earn(self) -> None:
        """A call was answered."""
        if self._saved < self._saved_max:
            self._saved += RETRIES_SHARE

    def spend(self) -> bool:
        """A call wants another try; whether there was one left."""
        if self._saved < 1.0:
            return False
        self._saved -= 1.0
        return True


def backoff(rng: random.Random, attempt: int, *, most: float = BACKOFF_MAX_S) -> float:
    """Seconds to wait after try number `attempt` (from 1): anything up to a bound that doubles, so that callers who
    failed together do not come back together."""
    return rng.uniform(0.0, min(most, BACKOFF_MIN_S * 2.0 ** min(attempt, 100)))  # the 1024th power is no float
