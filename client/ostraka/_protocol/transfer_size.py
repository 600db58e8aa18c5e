"""Sizes the window or the batch of a bulk transfer, so that the bandwidth limits its rate and the round trip does not.

A request takes one round trip, plus the time to transmit and process the data that is in flight. The size is scaled
until that duration meets a target, which depends only on the round trip. A slow link or a busy CPU makes requests take
longer than the target, so neither makes the size grow. A batch's own duration could not distinguish them from distance.
"""

from typing import Final

NEARBY_S: Final = 0.01
"""Below this round trip, a transfer keeps its initial size. A larger one would only delay other requests."""
QUEUE_S: Final = 0.1
"""The longest time for which a window makes other messages on its connection wait."""
ROUND_TRIPS_PER_BATCH: Final = 5
"""The link is idle for one round trip between two batches, so they use 80 % of its bandwidth."""
BATCH_S_MAX: Final = 1.0
GROWTH_MAX: Final = 4
"""A size exceeds the one that has been measured by at most this factor."""


def window_target_s(round_trip_s: float) -> float:
    """Return the target duration of a request that shares its connection with heartbeats."""
    return 0.0 if round_trip_s < NEARBY_S else round_trip_s + min(round_trip_s, QUEUE_S)


def batch_target_s(round_trip_s: float) -> float:
    """Return the target duration of a batch that starts only after the previous one has ended."""
    return 0.0 if round_trip_s < NEARBY_S else min(ROUND_TRIPS_PER_BATCH * round_trip_s, BATCH_S_MAX)


class TransferSize:
    """The amount of data that a transfer may have in flight, in any unit. It starts at `least`."""

    def __init__(self, least: float, most: float) -> None:
        self._least = least
        self._most = most
        self.size = least

    def record(self, amount: float, duration_s: float, target_s: float) -> None:
        """Adapt the size to a request that took `duration_s`.

        `amount` is the size of the batch. For a window, it is what was in flight just after the request was sent.
        `target_s` is 0 if the other side is nearby.
        """
        if duration_s < target_s:
            # A request that was quick because it was small is no reason to shrink.
            credited_s = max(duration_s, target_s / GROWTH_MAX)
            size = max(self.size, amount * target_s / credited_s)
        elif target_s:
            size = min(self.size, amount * target_s / duration_s)
        else:  # The other side is nearby.
            size = self._least
        self.size = max(self._least, min(size, self._most))
