"""Calls that stand before the claims of a transaction over several shards, until those are given up.

Rule 1. A read of the present waits: what was claimed may be committed already, and acknowledged. Reads of the past, and
those that may be stale, do not.
Rule 2. A write that was refused for a claim had no effect, and is proposed again.
Rule 3. Nobody overtakes whom they would keep waiting: calls that want the same go in the order in which they came.
Rule 4. No part is staged that would keep a lease which has run out: it waits for that to end.
Rule 5. A batch waits for about `BATCH_PATIENCE_S`: most of its calls may have nothing to do with the claim.
Rule 6. A stage of an attempt that was aborted is rejected, whether it is waiting or arrives after the abort. Its claims
would block others until the resolver finds them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka_server.calls import errors
from ostraka_server.calls.call import READS, Call
from ostraka_server.machine import Machine
from ostraka_server.machine.claims import Claim, Claims
from ostraka_server.machine.txn.staging import name_of

BATCH_PATIENCE_S = 0.25
"""A claim lasts some milliseconds, unless a shard of its transaction has no leader."""

ABORTS_KEPT = 256
"""The number of recent aborts that a group remembers. The resolver ends a stage that arrives later than that."""

_STAGES = frozenset(("stage", "commit"))


class _Waiting(NamedTuple):
    call: Call
    wanted: Sequence[Claim]


class ClaimWaits:
    """One group's on this node."""

    def __init__(self) -> None:
        self._waiting: dict[bytes, _Waiting] = {}
        """By a number."""
        self._divide_at: dict[bytes, float] = {}
        """Of batches, from when `expire` first saw them."""
        self._wanted = Claims()
        """By all who wait."""
        self._aborted: dict[bytes, None] = {}
        """The names of recently aborted attempts, oldest first."""
        self._number = 0
        self._seen: tuple[int, int] = 0, 0

    def __len__(self) -> int:
        return len(self._waiting)

    def holds_back(self, call: Call, machine: Machine) -> bool:
        """Whether a read has to wait; it is kept here then."""
        if not machine.staging.claims or _is_of_the_past(call):
            return False
        wanted = machine.wanted(call.kind, call.request)
        if not machine.staging.claims.conflict_with(wanted):
            return False
        self._keep(call, wanted)
        return True

    def stands_behind(self, call: Call, machine: Machine) -> bool:
        """Whether a write that has just come wants what others wait for; it is kept here then, or refused."""
        if call.kind == "resolve" and not call.request.staged:
            self._abort(name_of(call.request.attempt))
        elif call.kind == "stage" and self._reject_if_aborted(call):
            return True
        if not (self._waiting or machine.lessor.overdue):
            return False
        wanted = machine.wanted(call.kind, call.request)
        if not (self._wanted.conflict_with(wanted) or _keeps_a_lease(call, wanted, machine)):
            return False
        if _gives_way(call):
            call.respond(errors.claimed("earlier requests are waiting for the same keys: retry the transaction"))
        else:
            self._keep(call, wanted)
        return True

    def add(self, call: Call, machine: Machine) -> bool:
        """Keep a write that was refused; False where its sender does not want to wait."""
        if _gives_way(call):
            return False
        if not self._reject_if_aborted(call):
            self._keep(call, machine.wanted(call.kind, call.request))
        return True

    def take(self, machine: Machine) -> list[Call]:
        """Those that may go on, once something was applied or given up since the last time."""
        seen = id(machine), machine.applied_slot
        if not self._waiting or seen == self._seen:
            return []
        self._seen, ready, ahead = seen, [], Claims()
        for number, (call, wanted) in sorted(self._waiting.items(), key=_since):
            if call.is_done:
                self._let_go(number)
            elif (
                machine.staging.claims.conflict_with(wanted)
                or ahead.conflict_with(wanted)
                or _keeps_a_lease(call, wanted, machine)
            ):
                ahead.add(number, wanted)
            else:
                ready.append(call)
                self._let_go(number)
                if call.kind == "stage":  # other writes leave no claims: they keep their order in the log
                    ahead.add(number, wanted)
        return ready

    def give_up(self, *, of_leaders: bool = False) -> list[Call]:
        """All of them; `of_leaders`: only those that need the leader."""
        calls = []
        for number, (call, _) in list(self._waiting.items()):
            if not (of_leaders and call.is_any_replicas):
                self._let_go(number)
                calls.append(call)
        return [call for call in calls if not call.is_done]

    def expire(self, now: float) -> bool:
        """Answer the calls whose deadline has passed. Whether others may go on for that."""
        before = len(self._waiting)
        for number, (call, _) in list(self._waiting.items()):
            if call.deadline <= now:
                call.expire(now)
            elif call.size > 1 and self._has_waited_long(number, call, now):
                call.respond(errors.batch_blocked())
            elif call.waits_until <= now:
                call.respond(errors.still_claimed())
            if call.is_done:
                self._let_go(number)
        if len(self._waiting) == before:
            return False
        self._seen = 0, 0
        return True

    def _abort(self, name: bytes) -> None:
        self._aborted[name] = None
        if len(self._aborted) > ABORTS_KEPT:
            del self._aborted[next(iter(self._aborted))]
        for number, (call, _) in list(self._waiting.items()):
            if self._reject_if_aborted(call):
                self._let_go(number)
                self._seen = 0, 0

    def _reject_if_aborted(self, call: Call) -> bool:
        is_aborted = call.kind == "stage" and name_of(call.request.attempt) in self._aborted
        if is_aborted:
            call.respond(errors.claimed("the transaction was aborted before this shard staged it: retry it"))
        return is_aborted

    def _has_waited_long(self, number: bytes, batch: Call, now: float) -> bool:
        return min(self._divide_at.setdefault(number, now + BATCH_PATIENCE_S), batch.waits_until) <= now

    def _keep(self, call: Call, wanted: Sequence[Claim]) -> None:
        if call.is_shared:
            return call.respond(errors.batch_would_wait())
        self._number += 1
        number = self._number.to_bytes(8)
        self._waiting[number] = _Waiting(call, wanted)
        self._wanted.add(number, wanted)

    def _let_go(self, number: bytes) -> None:
        self._divide_at.pop(number, None)
        self._wanted.remove(number, self._waiting.pop(number).wanted)


def _since(waiting: tuple[bytes, _Waiting]) -> float:
    """Who was released and has met another claim keeps its place."""
    return waiting[1].call.received_at


def _keeps_a_lease(call: Call, wanted: Sequence[Claim], machine: Machine) -> bool:
    return call.kind == "stage" and machine.lessor.overdue.conflict_with(wanted)


def _gives_way(call: Call) -> bool:
    return call.kind in _STAGES and not call.request.waits


def _is_of_the_past(call: Call) -> bool:
    """Whether it is a read that need not know the present."""
    if call.kind not in READS:
        return False
    request = call.request
    is_stale = request.strength == SERIALIZABLE and not request.min_revision
    return bool(request.revision or request.at_unix_ms or is_stale)
