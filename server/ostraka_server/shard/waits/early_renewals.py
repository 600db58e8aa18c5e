"""Renews leases while the leader cannot apply entries, for example during a large delete.

A client abandons its lock if a renewal gets no response in time, even if the shard has not expired the lease. The
leader therefore proposes renewals behind the entries that it has not applied, and responds once they are decided.

Rule 1. A renewal is proposed early only if its result is certain. It then needs no session and has no options, and each
of its leases outlives the entry's group time (`Lessor.predict_renewal`).
Rule 2. No earlier entry that is not applied may end, shorten or move one of those leases. The leader has proposed all
such entries itself, because its lease clock runs. A command that this module does not know counts as dangerous.
A lease that a put has created, such as the claim of a job, ends with its last key. It therefore needs a key that no
such entry and no staged transaction writes.
Rule 3. The response follows the decision under the leader's own ballot. The renewal is then durable, and commutes with
the entries before it.
Rule 4. Large renewals get their turns here only while no entry is applied. They could otherwise keep up a backlog that
they have caused themselves, during which no other write is proposed.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from math import inf
from typing import Final, NamedTuple

from ostraka.v1.lease_pb2 import RenewRequest
from ostraka_server.calls.call import Call
from ostraka_server.calls.responses import ReplyBuilder
from ostraka_server.commands import table
from ostraka_server.commands.results import NumbersResult
from ostraka_server.machine.claims import Claims, claims_in, of_key
from ostraka_server.machine.lease.leases import Lease
from ostraka_server.paxos import Replica
from ostraka_server.shard.applier import Applier
from ostraka_server.shard.proposals import Proposer
from ostraka_server.shard.waits.lease_clock import LeaseClock

INTERVAL_S: Final = 0.1
"""The time for which renewals wait for the backlog before they are proposed early, and between two such entries."""

STUCK_S: Final = 0.5
"""The time without an applied entry after which large renewals are proposed early too."""

_HARMLESS: Final = frozenset(
    {
        *(table.PUT, table.PUTS, table.LEASED_PUT, table.UPDATE, table.DELETE, table.FENCED, table.TXN, table.TXNS),
        *(table.STAGE, table.COMMIT, table.RESOLVE, table.OUTCOME, table.FORGET),
        *(table.REGISTER, table.CLOSE, table.COMPACT, table.ACQUIRE, table.PROCLAIM, table.CREATE_LEASE),
    }
)
"""The commands that cannot end or change a lease, unless a put has created that lease."""


class _Renewal(NamedTuple):
    slot: int
    call: Call
    result: NumbersResult


class _Endangered:
    """The leases that the writes `calls`, which are not applied yet, may end or change."""

    def __init__(self, calls: Sequence[Call], staged: Claims) -> None:
        """`staged` has the claims of the staged transactions, which one of the writes may resolve."""
        self._requests = [each for call in calls for each in call.requests]
        self._staged = staged
        self._is_any = False
        self._leases: set[int] = set()
        self._locks: set[bytes] = set()
        for spec, request in self._requests:
            if spec is table.RELEASE:
                self._locks.add(request.name)
            elif spec is table.REVOKE or spec is table.GRANT:
                self._leases.add(request.lease)
            elif spec is table.RENEW:
                self._leases.update(request.leases if _has_options(request) else ())
            elif spec not in _HARMLESS:
                self._is_any = True

    def __contains__(self, lease: Lease) -> bool:
        if self._is_any or lease.id in self._leases or lease.lock in self._locks:
            return True
        return lease.of_key and not self._keeps_a_key(lease)

    def _keeps_a_key(self, lease: Lease) -> bool:
        if not lease.keys:
            return False
        read = [of_key(lease.sorted_keys()[0], writes=False)]  # A read conflicts only with writes.
        return not (self._staged.conflict_with(read) or self._written.conflict_with(read))

    @cached_property
    def _written(self) -> Claims:
        spans = (span for spec, request in self._requests for span in spec.spans(request) if span.writes)
        written = Claims()
        written.add(b"", claims_in(spans))
        return written


class EarlyRenewals:
    """Proposes and responds to the renewals of one shard while its leader has a backlog of decided entries."""

    def __init__(
        self, replica: Replica, applier: Applier, proposer: Proposer, replies: ReplyBuilder, lease_clock: LeaseClock
    ) -> None:
        self._replica = replica
        self._applier = applier
        self._proposer = proposer
        self._replies = replies
        self._lease_clock = lease_clock
        self.next_at = inf
        """The earliest time of the next entry. It is infinite while there is no backlog."""
        self._applied_slot = 0
        self._stuck_at = inf
        """The time from which large renewals are admitted, unless an entry after `_applied_slot` is applied first."""
        self._undecided: list[_Renewal] = []
        self._deadlines_ms: dict[int, int] = {}
        """The deadlines that the renewals in the backlog give to their leases."""

    def reset(self) -> None:
        """Leave all renewals to the state machine, because the backlog or the leadership has ended."""
        self.next_at = inf
        self._undecided.clear()
        self._deadlines_ms.clear()

    def step(self, now: float) -> None:
        """Respond to the decided renewals, and propose the queued ones. A leader with a backlog calls this."""
        if self._lease_clock.ballot != self._replica.ballot or self._applier.lost:
            return self.reset()

        self._respond()
        if self._applied_slot != (applied_slot := self._applier.machine.applied_slot) or self.next_at == inf:
            self._applied_slot = applied_slot
            self._stuck_at = now + STUCK_S
        if now >= self._stuck_at:
            self._proposer.writes.admit_bulk()

        if self.next_at == inf or (now >= self.next_at and self._replica.has_room and self._propose(now)):
            self.next_at = now + INTERVAL_S

    def _respond(self) -> None:
        decided = [each for each in self._undecided if each.slot <= self._replica.decided_through]
        del self._undecided[: len(decided)]
        for _, call, result in decided:
            if not call.is_done:
                call.respond(self._replies.to_write(call, result, self._applier.machine, self._replica.ballot.round))

    def _propose(self, now: float) -> bool:
        """Propose the queued renewals whose results are certain, and return whether there were any."""
        proposer = self._proposer
        machine = self._applier.machine
        queued = [call for call in proposer.writes.waiting() if _is_plain_renewal(call)]
        if not queued or proposer.own_change_slot > machine.applied_slot:
            return False

        endangered = _Endangered(list(proposer.writes.unapplied()), machine.staging.claims)
        time_ms = self._lease_clock.ms(now)
        results = {call: result for call in queued if (result := self._predict(call, time_ms, endangered))}
        if not (calls := proposer.writes.next_batch(among=results)):
            return False

        slot = proposer.propose_calls(now, calls, self._lease_clock.stamp(now))
        for call in calls:
            self._undecided.append(_Renewal(slot, call, results[call]))
            for lease, left_ms in zip(call.parsed.renew.leases, results[call].numbers, strict=False):
                self._deadlines_ms[lease] = time_ms + left_ms
        return True

    def _predict(self, call: Call, time_ms: int, endangered: _Endangered) -> NumbersResult | None:
        machine = self._applier.machine
        if machine.key_range.check(call.spec, call.request) is not None:
            return None
        for each in call.parsed.renew.leases:
            lease = machine.lessor.leases.get(each)
            if lease is None or lease in endangered:
                return None

        actor = call.parsed.actor if call.parsed.HasField("actor") else None
        numbers = machine.lessor.predict_renewal(call.parsed.renew.leases, actor, time_ms, self._deadlines_ms)
        return None if numbers is None else NumbersResult(machine.revision, numbers)


def _is_plain_renewal(call: Call) -> bool:
    return call.spec is table.RENEW and not call.parsed.client and not _has_options(call.parsed.renew)


def _has_options(request: RenewRequest) -> bool:
    return bool(request.ttl_ms or request.add or request.shards)
