"""A replica's view of its epoch: who votes, who learns, which rounds are valid, and when the first election starts.

Rule 1: The epoch never decreases. It is the higher of the promise's epoch and the configuration's.
Rule 2: Only a replica that knows the voters of its epoch counts quorums, and it counts only those voters. Any other
replica still promises and accepts, because the replica that receives its vote decides whether the vote counts.
Rule 3: The rounds of an epoch are above those of all earlier epochs. Rounds seen in other epochs are ignored.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from ostraka_server.base.values import Ballot, ReplicaId
from ostraka_server.rules.epochs import Configuration, round_before
from ostraka_server.rules.paxos.quorum import majority

ROUND_MAX = 1 << 62
"""The highest valid round of a ballot. Messages above it are ignored, because an election adds only one round."""


class Succession(NamedTuple):
    """The order in which the remaining voters try to replace a lost leader."""

    order: Sequence[ReplicaId]
    rank: int
    """How many voters should start an election before this one. Those without a connection do not count."""


class Epoch:
    """The epoch that a replica has entered, and the roles of all replicas in the latest configuration that it knows."""

    def __init__(self, replica: ReplicaId, configuration: Configuration, promised: Ballot) -> None:
        self.number = max(promised.epoch, configuration.epoch)
        self.configuration = configuration
        self.highest_round = round_before(self.number)
        """The highest round seen in this epoch, which the next election must exceed."""
        self._replica = replica
        self._admitted: frozenset[ReplicaId] = frozenset()
        self.note_round(promised)
        self._assign_roles()

    @property
    def is_configured(self) -> bool:
        """Whether the configuration is that of this epoch. It is older while the state machine is behind."""
        return self.configuration.epoch == self.number

    @property
    def opening(self) -> Ballot:
        """The ballot that a replica promises to enter this epoch. It is below every ballot that a candidate uses."""
        return Ballot(self.number, round_before(self.number), 0)

    def configure(self, configuration: Configuration) -> bool:
        """Adopt a configuration unless a later one is known. Return whether it begins a later epoch."""
        if configuration.epoch <= self.configuration.epoch:
            return False
        is_later = configuration.epoch > self.number
        self.configuration = configuration
        if is_later:
            self.number = configuration.epoch
            self.highest_round = round_before(self.number)
        self._assign_roles()
        return is_later

    def skip_to(self, number: int) -> None:
        """Enter a later epoch without knowing its voters."""
        assert number > self.number
        self.number = number
        self.highest_round = round_before(number)
        self._assign_roles()

    def admit(self, replicas: Iterable[ReplicaId]) -> None:
        """Replace the set of replicas that may take part in the group even if they are not voters."""
        self._admitted = frozenset(replicas)
        self._assign_roles()

    def note_round(self, ballot: Ballot) -> None:
        """Record the round of a ballot if it is a valid one of this epoch."""
        if ballot.epoch == self.number and self.highest_round < ballot.round <= ROUND_MAX:
            self.highest_round = ballot.round

    def election_rank(self, former_leader: ReplicaId) -> int:
        """Return how many voters should try to win the epoch's first election before this one."""
        order = sorted(self.voters)
        if former_leader in order:
            order.remove(former_leader)
            order.insert(0, former_leader)
        return order.index(self._replica)

    def succession(self, lost: ReplicaId, connected: Collection[ReplicaId], rotation: int) -> Succession | None:
        """Return the order in which the voters try to replace a lost leader, or None if this replica takes no part.

        `connected` has the replicas whose connections are intact. If they and this replica are not a quorum, the result
        is None, because the network has probably failed, and not the leader. `rotation` varies the order, and must be
        the same on all replicas.
        """
        remaining = sorted(self.voters - {lost})
        if self._replica not in remaining:
            return None

        first = rotation % len(remaining)
        order = remaining[first:] + remaining[:first]
        available = [voter for voter in order if voter == self._replica or voter in connected]
        if len(available) < self.quorum:
            return None
        return Succession(order, rank=available.index(self._replica))

    def _assign_roles(self) -> None:
        self.voters = frozenset(self.configuration.voters)
        self.quorum = majority(len(self.voters))
        self.is_voter = self._replica in self.voters
        self.known = self._admitted | self.voters | {self._replica}
        """All replicas whose messages are handled, including this one."""
        self.others = tuple(sorted(self.voters - {self._replica}))
        """The other voters."""
        self.peers = tuple(sorted(self.known - {self._replica}))
        """The other voters and the learners."""
        self.learners = tuple(peer for peer in self.peers if peer not in self.voters)
        self.possible_voters = self.voters if self.is_configured else self.known
        """The replicas that may be voters of this epoch, as far as this replica knows."""
