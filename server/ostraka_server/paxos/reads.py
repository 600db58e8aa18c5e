"""Confirms linearizable reads with the ReadIndex protocol.

The leader notes its decided prefix. A round of heartbeats then confirms that no other leader can have passed it.

Rule 1: A round covers only reads that arrived before it began. Later reads wait for the next round.
Rule 2: The read index is taken before the round's messages are sent.
Rule 3: A response to nonce n confirms every round with a nonce up to n, because it was sent after all of them began.
Rule 4: Nonces only increase within a ballot. In etcd #20418, a retry reused an id, and a delayed response to the first
attempt caused a stale read.
Rule 5: A replica that requests a read index includes the ballot that it has promised. If that replica is a voter, and
forms a quorum with the leader, no round is needed. Had another leader decided anything before the request, one of the
two would have promised a higher ballot (`Leadership.read_index_for`).
Rule 6: A round is sent only to the followers that confirmed the previous one. If they are late, a heartbeat to all
followers confirms it (rule 3). The round after each periodic heartbeat is sent to all, to find the fastest ones again.

See Ongaro, "Consensus: Bridging Theory and Practice", section 6.4.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ostraka_server.values import ReplicaId


@dataclass(frozen=True, slots=True)
class Round:
    """Reads that wait for a quorum to acknowledge a heartbeat with this nonce or a later one."""

    nonce: int
    read_index: int
    reads: tuple[int, ...]


class ReadRounds:
    """Tracks a leader's reads that wait for a round of heartbeats, and the single round in flight."""

    def __init__(self, others_needed: int) -> None:
        self._others_needed = others_needed  # The acknowledgements that form a quorum with the leader.
        self._waiting: list[int] = []
        self._round: Round | None = None
        self._acknowledged: dict[ReplicaId, int] = {}
        self.fastest: Sequence[ReplicaId] = ()
        """The followers that confirmed the previous round, or none if the next round must be sent to all."""

    def add(self, read: int) -> None:
        """Queue a read for the next round of heartbeats."""
        self._waiting.append(read)

    @property
    def is_empty(self) -> bool:
        """Whether no read is queued or in flight."""
        return self._round is None and not self._waiting

    @property
    def wants_round(self) -> bool:
        """Whether a round of heartbeats should begin now."""
        return self._round is None and bool(self._waiting)

    def begin(self, nonce: int, read_index: int) -> None:
        """Begin one round of heartbeats for all waiting reads. The caller then sends `nonce` to all followers."""
        assert self.wants_round
        assert nonce > max(self._acknowledged.values(), default=0), "a heartbeat nonce must not be reused"
        self._round = Round(nonce, read_index, tuple(self._waiting))
        self._waiting.clear()

    def record_ack(self, replica: ReplicaId, nonce: int) -> None:
        """Record that `replica` acknowledged `nonce` under the leader's ballot."""
        self._acknowledged[replica] = max(nonce, self._acknowledged.get(replica, 0))

    def confirmed(self) -> Round | None:
        """Finish and return the current round of heartbeats if a quorum has acknowledged it, or else return None."""
        current = self._round
        if current is None:
            return None
        responders = [replica for replica, nonce in self._acknowledged.items() if nonce >= current.nonce]
        if len(responders) < self._others_needed:
            return None
        self.fastest = responders
        self._round = None
        return current

    def abandon(self) -> Iterable[int]:
        """Remove and return all unconfirmed reads when the leader steps down."""
        unconfirmed = (*(self._round.reads if self._round else ()), *self._waiting)
        self._round = None
        self._waiting.clear()
        return unconfirmed
