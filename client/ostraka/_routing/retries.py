"""Paces the retries of failed calls, with exponential backoff, jitter and a retry budget.

A call is retried until its deadline. If retries exceed a fraction of all calls, more of them would probably make the
problem worse, so the backoff gets longer. No call is abandoned early.
"""

from __future__ import annotations

import random
from typing import Final

BACKOFF_MIN_S: Final = 0.025
BACKOFF_MAX_S: Final = 0.2
BACKOFF_THROTTLED_S: Final = 1.0
"""The maximum backoff while the retry budget is exhausted."""
RETRIES_SHARE: Final = 0.1
"""The number of retries that each successful call adds to the client's retry budget (a token bucket)."""
BURST_MAX: Final = 100.0
"""The maximum number of retries in a burst, for example after a leader has failed."""


class RetryBudget:
    """A token bucket that limits retries to a fraction of the successful calls."""

    def __init__(self, burst_max: float = BURST_MAX) -> None:
        """Create a full token bucket for retries, with the capacity `burst_max`."""
        self._tokens = self._burst_max = burst_max

    def earn(self) -> None:
        """Record a successful call, which adds a fraction of a retry to the budget."""
        if self._tokens < self._burst_max:
            self._tokens += RETRIES_SHARE

    def spend(self) -> bool:
        """Take one retry from the budget, and return whether one was available."""
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True


def backoff(rng: random.Random, attempt: int, *, limit: float = BACKOFF_MAX_S) -> float:
    """Return a random number of seconds to wait before a retry. `attempt` counts the failed tries from 1.

    The upper bound doubles with each attempt, up to `limit`. The jitter separates callers that failed together.
    """
    return rng.uniform(0.0, min(limit, BACKOFF_MIN_S * 2.0 ** min(attempt, 100)))  # 2.0 ** 1024 would overflow.
