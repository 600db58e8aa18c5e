"""Bugs in serving and balancing reads."""

from dataclasses import replace
from unittest.mock import patch

from ostraka._core.routing.nodes import Nodes
from ostraka.balancing import Endpoint
from ostraka_server.replica.shard.reads.read_index import OutgoingRequests
from ostraka_server.rules.paxos.leadership import Leadership
from ostraka_server.rules.paxos.messages import Heartbeat
from ostraka_server.rules.paxos.reads import ReadRound, ReadRounds
from ostraka_server.rules.paxos.ready import Ready
from ostraka_server.rules.paxos.replica import Replica
from tests.simulation.mutants.mutant import Patches, method, sleeping

WAKES_AFTER_READS = 600
"""The number of a client's reads after which a bug becomes active. Unit tests make fewer."""


def reads_before_barrier() -> Patches:
    """A leader confirms reads as soon as it leads."""

    def confirm(self: Leadership, ready: Ready) -> None:
        while confirmed := self.reads.pop_confirmed():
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
        self.reads._rounds.append(ReadRound(self.barrier, self.decided_through, tuple(self.reads._waiting)))
        self.reads._waiting.clear()
        self.nonce = max(self.nonce, self.barrier)
        self._broadcast(Heartbeat(self.ballot, self.barrier, self.decided_through), ready)
        self._confirm_reads(ready)

    return [method(Leadership, "_begin_round", begin_round)]


def ack_confirms_later_rounds() -> Patches:
    """The acknowledgement of one round of heartbeats confirms all rounds in flight."""
    original = ReadRounds.pop_confirmed

    def pop_confirmed(self: ReadRounds) -> ReadRound | None:
        oldest = original(self)
        if oldest is not None and self._rounds:
            self._rounds[0] = replace(self._rounds[0], nonce=oldest.nonce)
        return oldest

    return [patch.object(ReadRounds, "pop_confirmed", pop_confirmed)]


def rounds_outlive_ballot() -> Patches:
    """A leader that steps down fails only its oldest round, and a round of its next ballot confirms the others."""
    abandon = Replica._step_down
    confirm = Leadership._confirm_reads
    kept: dict[object, list[ReadRound]] = {}

    def step_down(self: Replica, now: float) -> None:
        rounds = self.leadership.reads._rounds
        while len(rounds) > 1:
            kept.setdefault(self.acceptor, []).append(rounds.pop())
        abandon(self, now)

    def confirm_reads(self: Leadership, ready: Ready) -> None:
        confirm(self, ready)
        for old in kept.pop(self._acceptor, ()) if ready.confirmed else ():
            ready.confirmed.extend((read, old.read_index) for read in old.reads)

    return [method(Replica, "_step_down", step_down), method(Leadership, "_confirm_reads", confirm_reads)]


def response_confirms_later_requests() -> Patches:
    """A follower uses a read index for all its requests in flight."""
    original = OutgoingRequests.complete

    def complete(self: OutgoingRequests, nonce: int) -> list[int]:
        nonces = original(self, nonce)
        return nonces + original(self, self.in_flight[-1].nonce) if nonces and self.in_flight else nonces

    return [patch.object(OutgoingRequests, "complete", complete)]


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
