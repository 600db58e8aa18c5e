"""Bugs in serving and balancing reads."""

from __future__ import annotations

from unittest.mock import patch

from ostraka._routing.nodes import Nodes
from ostraka.balancing import Endpoint
from ostraka_server.paxos.leadership import Leadership
from ostraka_server.paxos.messages import Heartbeat
from ostraka_server.paxos.reads import Round
from ostraka_server.paxos.ready import Ready
from ostraka_server.paxos.replica import Replica
from tests.simulation.mutants.mutant import Patches, method, sleeping

WAKES_AFTER_READS = 600
"""The number of a client's reads after which a bug becomes active. Unit tests make fewer."""


def reads_before_barrier() -> Patches:
    """A leader confirms reads as soon as it leads."""

    def confirm(self: Leadership, ready: Ready) -> None:
        if confirmed := self.reads.confirmed():
            ready.confirmed.extend((read, confirmed.read_index) for read in confirmed.reads)

    serving: property = vars(Leadership)["serving"]
    assert serving.fget is not None
    return [
        patch.object(Leadership, "serving", property(sleeping(serving.fget, lambda self: True))),
        method(Leadership, "_confirm_reads", confirm),
    ]


def nonce_constant() -> Patches:
    """All rounds of read confirmation in a ballot use the same nonce."""

    def begin_round(self: Leadership, ready: Ready) -> None:
        self.reads._round = Round(self.barrier, self.decided_through, tuple(self.reads._waiting))
        self.reads._waiting.clear()
        self.nonce = max(self.nonce, self.barrier)
        self._broadcast(Heartbeat(self.ballot, self.barrier, self.decided_through), ready)
        self._confirm_reads(ready)

    return [method(Leadership, "_begin_round", begin_round)]


def reads_unconfirmed() -> Patches:
    """A leader serves reads without confirming its leadership."""

    def read(self: Replica, read: int, now: float) -> None:
        if self.serving:
            self._ready.confirmed.append((read, self.decided_through))
        else:
            self._ready.failed_reads.append(read)

    return [method(Replica, "read", read)]


def ejected_still_picked() -> Patches:
    """The SDK ejects unhealthy nodes, but still sends reads to them."""
    original = Nodes.pick

    def pick(self: Nodes, now: float, among: frozenset[str] | None = None) -> Endpoint:
        if sum(each.picks for each in self._all.values()) < WAKES_AFTER_READS:
            return original(self, now, among)
        return self._policy.pick(list(self._all.values()), now)

    return [patch.object(Nodes, "pick", pick)]


def slow_forever() -> Patches:
    """An endpoint that was once measured as slow is never measured as fast again."""
    original = Endpoint.answered

    def answered(self: Endpoint, now: float, seconds: float) -> None:
        if self.picks > WAKES_AFTER_READS / 7:
            seconds = max(seconds, self.latency(self._seen_at) or 0.0)  # Even an expired average counts.
        original(self, now, seconds)

    return [patch.object(Endpoint, "answered", answered)]
