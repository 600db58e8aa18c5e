"""Notifies listeners of a group's changes of leader, and remembers the former leader."""

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.shard.status import GroupStats
from ostraka_server.rules.paxos import Replica


class _LeaderState(NamedTuple):
    """The known leader, and whether this replica serves as the leader."""

    leader: ReplicaId | None
    serving: bool


class LeaderChanges:
    """Compares a replica's leader and voters with those of the last notification."""

    def __init__(self, replica: Replica, stats: GroupStats, clock: Clock) -> None:
        self._replica = replica
        self._stats = stats
        self._clock = clock
        self.listeners: list[Callable[[], None]] = []
        """Called when the known leader or the voters change, or this replica starts or stops serving as the leader."""
        self._notified = _LeaderState(replica.leader, replica.serving)
        self._has_new_voters = False
        self._former_leader: ReplicaId | None = None
        self._former_leader_lost_at = -inf

    @property
    def is_pending(self) -> bool:
        """Whether the listeners have yet to learn of a change."""
        replica = self._replica
        return (replica.leader, replica.serving) != self._notified or self._has_new_voters

    @property
    def last_leader(self) -> ReplicaId | None:
        """The known leader, or else the one that was known within the last election timeout."""
        is_recent = self._clock.now() < self._former_leader_lost_at + self._replica.config.election_timeout_s
        recent_leader = self._former_leader if is_recent else None
        return self._replica.leader or self._notified.leader or recent_leader

    def note_last_leader(self, leader: ReplicaId | None) -> None:
        """Record who has led until now."""
        if leader is not None:
            self._former_leader = leader
            self._former_leader_lost_at = self._clock.now()

    def note_new_voters(self) -> None:
        """Record that the replica enters a later epoch."""
        self._has_new_voters = True

    def publish(self) -> None:
        """Record the pending change, and notify the listeners."""
        replica = self._replica
        if replica.leader not in (None, self._notified.leader or self._former_leader):
            self._stats.leaders += 1
        self.note_last_leader(self._notified.leader)
        self._notified = _LeaderState(replica.leader, replica.serving)
        self._has_new_voters = False
        self.notify()

    def notify(self) -> None:
        """Call the listeners."""
        for listener in tuple(self.listeners):
            listener()
