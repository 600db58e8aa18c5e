"""Measures the request rates of one replica."""

from ostraka._util.clock import Clock
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.status import RequestRate


class ReplicaLoad:
    """The keys that a replica writes and reads per second. The averages restart at a split or a jump in revisions."""

    def __init__(self, group: Group, clock: Clock) -> None:
        self._group = group
        self._clock = clock
        self._rate = RequestRate(clock.now())
        self._basis = self._current_basis
        """The value of `_current_basis` when the averages began."""

    @property
    def writes_per_s(self) -> float:
        """The moving average of the keys written."""
        return self._rate.writes_per_s

    @property
    def reads_per_s(self) -> float:
        """The moving average of the keys read."""
        return self._rate.reads_per_s

    def measure(self) -> None:
        """Update the averages. Call this periodically."""
        basis = self._current_basis
        if basis != self._basis:
            self._basis = basis
            self._rate = RequestRate(self._clock.now())
        self._rate.measure(self._group.machine.revision, self._group.stats.keys_read, self._clock.now())

    @property
    def _current_basis(self) -> object:
        """A value that changes whenever the revision may have jumped, or the shard's keys have changed."""
        machine = self._group.machine
        restored = machine.revision if machine.restore.is_closed else None  # Each step of a restore is a jump.
        return machine, machine.key_range.range, machine.recoveries, machine.restore.run, restored
