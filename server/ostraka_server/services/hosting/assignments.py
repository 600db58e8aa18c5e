"""Decides, from the notices of other nodes, which shards this node must open and which it may delete.

The rules are numbered in `DESIGN.md`. Nothing here performs I/O.
"""

from math import inf
from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka_server.base.values import ReplicaId
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.wire.membership_pb2 import Notice

LEARNER_KEPT_S = 60.0
"""How long a learner keeps its copy after the last notice that named it. Its move may continue under a new leader."""


class _Named(NamedTuple):
    """The epoch and the time at which a leader last named this node as a learner."""

    epoch: int
    at: float


_NEVER_NAMED = _Named(epoch=0, at=-inf)


class Assignments:
    """Interprets the latest notice of each shard for one node, and remembers where that node is a learner."""

    def __init__(self, replica: ReplicaId, clock: Clock) -> None:
        """Create the component. `replica` is the ID that this node has in every shard."""
        self._replica = replica
        self._clock = clock
        self._named: dict[int, _Named] = {}

    def observe(self, notice: Notice) -> bool:
        """Record the latest notice of a shard. Return whether it newly names this node as a learner."""
        if not self._names_learner(notice):
            return False
        is_new = not self.is_learner(notice.group, notice.epoch)
        self._named[notice.group] = _Named(notice.epoch, self._clock.now())
        return is_new

    def is_learner(self, group: int, epoch: int) -> bool:
        """Return whether this node is a learner of the epoch, and has at least half of `LEARNER_KEPT_S` left.

        The leader relies on this answer when it makes the learner a voter, so the copy must not be about to expire.
        """
        return self._since_named(group, epoch) < LEARNER_KEPT_S / 2

    def is_voter(self, notice: Notice) -> bool:
        """Return whether this node votes in the epoch of a notice."""
        return any(voter.replica == self._replica for voter in notice.voters)

    def needs_replica(self, notice: Notice, promised_epoch: int) -> bool:
        """Return whether a notice requires this node to have a replica, given the epoch that its log has promised."""
        return notice.epoch >= promised_epoch and (self.is_voter(notice) or self._names_learner(notice))

    def releases(self, notice: Notice, promised_epoch: int) -> bool:
        """Return whether a notice proves that the shard does not need this node's replica.

        A serving leader has decided an entry in its epoch, so a quorum of that epoch has the state.
        """
        if notice.group == SYSTEM_GROUP or not notice.serving or notice.epoch < promised_epoch:
            return False
        return not self.is_voter(notice) and self._since_named(notice.group, notice.epoch) >= LEARNER_KEPT_S

    def _names_learner(self, notice: Notice) -> bool:
        """Return whether a leader names this node as a learner. Just after a seal, it may still list a new voter."""
        return notice.serving and self._replica in notice.learners and not self.is_voter(notice)

    def _since_named(self, group: int, epoch: int) -> float:
        """Return the seconds since a leader of `epoch` named this node as a learner, or infinity if none has."""
        named = self._named.get(group, _NEVER_NAMED)
        return self._clock.now() - named.at if named.epoch == epoch else inf
