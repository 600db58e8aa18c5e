"""Schedules fetches of decided entries, from a replica that is known to be ahead.

Reordered messages often close a gap, so a follower fetches only after it has lagged for a while. A candidate fetches
immediately, and so does a replica that has just received a batch and knows that more is available.
"""

from math import inf

from ostraka_server.base.values import ReplicaId
from ostraka_server.rules.paxos.messages import Decided


class CatchUp:
    """Decides from which replica to fetch decided entries, and when."""

    def __init__(self, delay_s: float, response_timeout_s: float) -> None:
        self.deadline = inf
        """The next time at which `start_due_fetch` may return a replica, or infinity if no catch-up is pending."""
        self._delay_s = delay_s
        self._response_timeout_s = response_timeout_s
        self._source: ReplicaId | None = None
        """The replica that was last known to be ahead."""
        self._through = 0
        """The highest slot that another replica has reported as decided."""
        self._asked: ReplicaId | None = None
        """The replica whose response to a fetch is outstanding."""
        self._last_asked: ReplicaId | None = None
        """The receiver of the latest fetch, which may send further batches after its first response."""

    def note_behind(self, source: ReplicaId, through: int, now: float, *, urgent: bool = False) -> None:
        """Record that `source` knows slots through `through` to be decided, and this replica does not.

        This schedules a fetch. An `urgent` one is due immediately, unless a response is outstanding.
        """
        self._source = source
        self._through = max(self._through, through)
        if urgent and self._asked is None:
            self.deadline = now
        elif self.deadline == inf:
            self.deadline = now + self._delay_s

    def note_progress(self, decided_through: int) -> None:
        """Record that the local decided prefix now ends at `decided_through`."""
        if decided_through >= self._through:
            self.stop()

    def stop(self) -> None:
        """Cancel any pending catch-up."""
        self._source = None
        self._asked = None
        self._through = 0
        self.deadline = inf

    def start_due_fetch(self, now: float) -> ReplicaId | None:
        """Return the replica to send a Fetch to now, if any, and record that fetch as outstanding.

        A fetch without a response is repeated.
        """
        if now < self.deadline or self._source is None:
            return None
        self._asked = self._source
        self._last_asked = self._source
        self.deadline = now + self._response_timeout_s
        return self._source

    def accept_response(self, source: ReplicaId, now: float) -> bool:
        """Return whether a `Decided` message from `source` was requested.

        If so, the fetch is no longer outstanding, and the next one becomes due immediately.
        """
        if self._asked != source:
            return False
        self._asked = None
        self.deadline = now
        return True

    def accept_further_batch(self, source: ReplicaId, now: float) -> bool:
        """Return whether new entries from `source` may be a further batch of the response to the last fetch.

        If so, the next fetch, which acknowledges them, becomes due immediately.
        """
        if self._last_asked != source:
            return False
        self.deadline = now
        return True


def is_gapless(batch: Decided) -> bool:
    """Return whether a batch has consecutive slots from its first one, all within its sender's decided prefix."""
    slots = range(batch.first, batch.first + len(batch.entries))
    return [entry.slot for entry in batch.entries] == list(slots) and slots.stop <= batch.decided_through + 1
