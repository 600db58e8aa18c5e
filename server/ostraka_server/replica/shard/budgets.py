"""The two budgets that all groups of a node share: time for applying entries, and memory for unflushed changes."""

from collections.abc import Callable, Iterable
from math import inf

from google.protobuf.message import DecodeError

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.values import Entry
from ostraka_server.rules.commands.table import request_in
from ostraka_server.rules.machine.entry import decode_entry

APPLY_MS_MAX = 50
"""The time that one iteration of the driver may spend applying entries.

An entry, or a step of a large delete, that has started is always finished.
"""

UNFLUSHED_BYTES_MAX = 64 << 20
"""When the unflushed changes of all groups reach this size, the groups that exceed their equal share of it get no more
writes of data until they have been flushed."""

HEADROOM = 1.25
"""A group stops applying when the size is exceeded by this factor. The difference is for the entries in flight, and for
those of leases and locks. The total stays below twice the larger size."""


class ApplyBudget:
    """Limits the time spent applying entries in one driver iteration, so that heartbeats and I/O are not starved.

    The budget is per node, because one cross-shard range delete is a slow entry in every shard.

    Rule 1. No entry or step is started once the iteration has spent `APPLY_MS_MAX`.
    Rule 2. New entries without range deletes get a second budget of the same size, so that puts and lease renewals do
    not queue behind the deletes of other shards.
    Rule 3. Groups that had to stop resume first in the following iterations, in the order in which they stopped.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self._spent_ms = 0.0
        self._second_budget_end_ms = inf
        """The value of `_spent_ms` at which the second budget ends. It is infinite until the first one is used up."""
        self._stopped: dict[Callable[[], None], None] = {}
        """The callbacks that resume the groups which had to stop, as an ordered set."""

    def charge(self, since: float) -> None:
        """Charge the time since `since` for an entry that has been applied."""
        self._spent_ms += (self.now() - since) * 1000

    def admits(self, entry: Entry, resume: Callable[[], None], *, is_begun: bool = False) -> bool:
        """Return whether an entry may be advanced now. If not, `resume` is called in a later driver iteration."""
        if self._spent_ms < APPLY_MS_MAX:
            return True
        self._second_budget_end_ms = min(self._second_budget_end_ms, self._spent_ms + APPLY_MS_MAX)
        if self._spent_ms < self._second_budget_end_ms and not is_begun and not _deletes_ranges(entry):
            return True
        self._stopped[resume] = None
        return False

    def renew(self) -> None:
        """Start the time budget for a new iteration of the driver, and resume the groups that had to stop."""
        self._spent_ms = 0.0
        self._second_budget_end_ms = inf
        while self._stopped and self._spent_ms < APPLY_MS_MAX:
            resume = next(iter(self._stopped))
            del self._stopped[resume]
            resume()


def _deletes_ranges(entry: Entry) -> bool:
    try:
        commands = list(map(Command.FromString, decode_entry(entry.slot, entry.payload).commands))
    except DecodeError:  # The state machine rejects such a command.
        return False
    return any(spec.deletes_ranges(request) for spec, request in map(request_in, commands))


class MemoryBudget:
    """Limits the memory for changes that have been applied but not yet flushed to the stores."""

    def __init__(self, groups: Callable[[], int] = lambda: 0, sizes: Callable[[], Iterable[int]] = lambda: ()) -> None:
        """`groups` returns the number of groups, and `sizes` the unflushed bytes of each and of the log.

        With the defaults, each group has the whole budget to itself.
        """
        self._groups = groups
        self._sizes = sizes
        self._large_deletes: dict[Callable[[], None], None] = {}
        """The groups with a large delete, by their callbacks and in order of arrival. Only the first may proceed."""

    def admits_large_delete(self, resume: Callable[[], None]) -> bool:
        """Return whether a group may continue a large delete. If not, `resume` is called once it may.

        The rows of such a delete can exceed the whole budget, so a node holds those of only one group at a time.
        """
        self._large_deletes[resume] = None
        return next(iter(self._large_deletes)) == resume

    def end_large_delete(self, resume: Callable[[], None]) -> None:
        """Record that the group with this callback has no large delete in memory, and let the next group proceed."""
        if resume in self._large_deletes:
            del self._large_deletes[resume]
            if self._large_deletes:
                resume_next = next(iter(self._large_deletes))
                resume_next()

    def is_full(self, own_bytes: int) -> bool:
        """Return whether a group with `own_bytes` unflushed must stop applying."""
        return self._exceeds(own_bytes, int(HEADROOM * UNFLUSHED_BYTES_MAX))

    def is_nearly_full(self, own_bytes: int) -> bool:
        """Return whether a group with `own_bytes` unflushed must stop proposing writes of data."""
        return self._exceeds(own_bytes, UNFLUSHED_BYTES_MAX)

    def is_mostly_full(self, own_bytes: int) -> bool:
        """Return whether a group with `own_bytes` unflushed should leave the rest of the budget to clients' writes."""
        return self._exceeds(own_bytes, UNFLUSHED_BYTES_MAX * 3 // 4)

    def is_urgent(self, own_bytes: int) -> bool:
        """Return whether a group with `own_bytes` unflushed should be flushed now.

        At half of the budget only the largest group is flushed, because one large flush costs less than many small
        ones. That group may be idle, so at three quarters every group that exceeds its share is flushed too.
        """
        if not self._exceeds(own_bytes, UNFLUSHED_BYTES_MAX // 2):
            return False
        return own_bytes >= max(self._sizes(), default=0) or self.is_mostly_full(own_bytes)

    def _exceeds(self, own_bytes: int, bytes_max: int) -> bool:
        if own_bytes >= bytes_max:
            return True
        return own_bytes * self._groups() >= bytes_max and sum(self._sizes()) >= bytes_max
