"""Paces the retries of failed calls, with exponential backoff, jitter and a retry budget.

A call is retried until its deadline. If retries exceed a fraction of all calls, more of them would probably make the
problem worse, so the backoff gets longer. No call is abandoned early, because calls must survive an election.
"""

from typing import Final

from ostraka._util.waiting import Backoff

BACKOFF_MAX_S: Final = 0.2
BACKOFF_THROTTLED_S: Final = 1.0
"""The maximum backoff while the retry budget is exhausted."""
BACKOFF: Final = Backoff(0.025, BACKOFF_MAX_S / 2, jitter=1.0)
"""The usual backoff. It has full jitter, so each pause is between zero and twice its mean.

The calls of a broken stream move after at most 50 ms, which the nodes need anyway to confirm the leader's death.
"""
THROTTLED_BACKOFF: Final = BACKOFF._replace(max_s=BACKOFF_THROTTLED_S / 2)
RETRIES_SHARE: Final = 0.1
"""The number of retries that each successful call adds to the client's retry budget (a token bucket)."""
BURST_MAX: Final = 100.0
"""The maximum number of retries in a burst, for example after a leader has failed."""


class RetryBudget:
    """A token bucket that limits retries to a fraction of the successful calls."""

    def __init__(self, burst_max: float = BURST_MAX) -> None:
        """Create a full token bucket for retries, with the capacity `burst_max`."""
        self._burst_max = burst_max
        self._tokens = burst_max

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
