"""Calls that wait until a cross-shard transaction releases its claims (intents).

A *stage* is the request that prepares one shard's part of such a transaction.

Rule 1. A read of the current state waits, because the transaction may already be committed and acknowledged. Historical
reads and reads that allow stale data do not wait.
Rule 2. A write that was rejected because of a claim had no effect, and is proposed again.
Rule 3. Conflicting calls continue in the order in which they arrived.
Rule 4. A stage that would keep an expired lease alive waits until that lease has ended.
Rule 5. A batch waits for at most `BATCH_WAIT_S`, because most of its requests may be unrelated to the claim.
Rule 6. A stage of an attempt that was aborted is rejected, whether it is waiting or arrives after the abort. Its claims
would block others until the resolver finds them.
Rule 7. A stage or commit that may have claims elsewhere does not wait here while an attempt of a higher priority is
staged or waiting here. It is rejected instead, which prevents deadlocks (rule X13 in `coordination/txn/DESIGN.md`).
A stage without claims elsewhere is rejected only if such an attempt waits behind it.
Rule 8. Only the leader can keep later transactions behind a waiting read. A follower therefore passes a read to the
leader if the transactions that blocked it have finished, and others have claimed its keys meanwhile.
Rule 9. A batch of cross-shard transactions never waits. The members that would have to wait are skipped.
Rule 10. A stage that is bound to fail at a counter waits only like a read. The buyers of a sold-out item would
otherwise keep each other in the queue.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from operator import attrgetter
from typing import NamedTuple

from ostraka.clock import Clock
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.transaction_pb2 import Attempt
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.calls.deadlines import DeadlineQueue
from ostraka_server.calls.phases import Phase
from ostraka_server.commands.table import COMMIT, RESOLVE, STAGE
from ostraka_server.disk.store import DamagedStore
from ostraka_server.levels import Level
from ostraka_server.machine import Machine
from ostraka_server.machine.claims import Claim, Claims, claims_of_share
from ostraka_server.machine.txn.failed_parts import claims_if_failed, is_bound_to_fail
from ostraka_server.machine.txn.staging import name_of

BATCH_WAIT_S = 0.25
"""How long a batch may wait for a cross-shard transaction to release its keys.

That normally takes a few milliseconds, and longer only if a shard of the transaction has no leader.
"""

ABORTS_KEPT = 256
"""The number of recently aborted transaction attempts that a group remembers.

If a part of an older one is still staged (prepared), `coordination/txn/resolver.py` discards it.
"""


_NO_PRIORITY = (inf, b"")
"""The rank of an attempt without a priority, which sorts after all others (see `_rank`)."""


class _Wanted(NamedTuple):
    """The claims (intents) on what a waiting call would access, and the ID under which they are indexed."""

    id: bytes
    claims: Sequence[Claim]
    since_slot: int
    """The applied slot when the call began to wait."""


class ClaimWaits:
    """The calls of one replica that are blocked by the claims (intents) of cross-shard transactions."""

    def __init__(self, clock: Clock, *, on_blocked: Callable[[], None], wake: Callable[[], None]) -> None:
        """Create the queue of calls that wait for cross-shard transactions to release their keys.

        `on_blocked` is called when a call starts to wait, and `wake` when `take_unblocked` should be called.
        """
        self._clock = clock
        self._on_blocked = on_blocked
        self._wake = wake
        self._waiting = DeadlineQueue[_Wanted](clock, self._on_timeout, self._on_drop, phase=Phase.CLAIM)
        self._waiting_claims = Claims()
        """The claims (intents) on everything that the waiting calls would access."""
        self._aborted: dict[bytes, None] = {}
        """The names of recently aborted transaction attempts, oldest first."""
        self._last_id = 0
        self._checked_state: tuple[int, int] | None = None
        """The machine's identity and applied slot at the last `take_unblocked`. Until they change, no claim ends."""

    def __len__(self) -> int:
        return len(self._waiting)

    def take_read(self, call: Call, machine: Machine) -> bool:
        """Queue a read if it conflicts with an unfinished cross-shard transaction. Return whether it was queued."""
        if not machine.staging.claims or _ignores_claims(call):
            return False
        wanted = machine.claims_of(call.spec, call.request)
        if not machine.staging.claims.conflict_with(wanted):
            return False
        # The transaction may already be committed and acknowledged, although its writes are not visible here yet.
        self._hold(call, wanted, machine)
        return True

    def take_new_write(self, call: Call, machine: Machine) -> bool:
        """Queue or reject a new write that conflicts with an earlier waiting call, so that it cannot overtake it.

        Return False if there is no conflict and the caller must propose the write.
        """
        # A resolve without parts is an abort. A stage that followed it would block others until the resolver finds it.
        if call.spec is RESOLVE and not call.parsed.resolve.staged:
            self._abort(name_of(call.parsed.resolve.attempt))
        elif call.spec is STAGE and self._reject_if_aborted(call):
            return True

        if not (self._waiting or machine.lessor.overdue):
            return False
        if call.batch_part is not None:
            # A batch has no place in the order that prevents deadlocks, so it never waits.
            call.skip_members(lambda share: self._would_wait(call, claims_of_share(share), machine))
            return False

        wanted = machine.claims_of(call.spec, call.request)
        if not self._would_wait(call, wanted, machine):
            return False
        if _never_waits(call):
            why = "earlier requests are waiting for the same keys: retry the transaction"
            call.respond(errors.claimed(why, self._waiting_claims.contended_key(wanted)))
        else:
            self._hold(call, wanted, machine)
        return True

    def take_rejected_write(self, call: Call, machine: Machine) -> bool:
        """Hold a write that the state machine has rejected because of a claim, so that it is proposed again.

        A write that must not wait instead gets an error that names the claimed key. Return False if no key is claimed
        any more, in which case the caller must respond with the state machine's error.
        """
        wanted = machine.claims_of(call.spec, call.request)
        if _never_waits(call):
            key = machine.staging.claims.contended_key(wanted)
            if key:
                call.respond(errors.claimed("an unfinished cross-shard transaction holds the key: try again", key))
            return bool(key)

        if not self._reject_if_aborted(call):
            self._hold(call, wanted, machine)
        return True

    def take_unblocked(self, machine: Machine) -> list[Call]:
        """Remove and return the calls that conflict with no unfinished transaction and with no earlier waiting call."""
        if not self._waiting:
            return []
        state = (id(machine), machine.applied_slot)
        if state == self._checked_state:
            return []
        self._checked_state = state

        unblocked = []
        ahead = Claims()  # The claims of the earlier calls, which later ones must not overtake.
        # Sorting by arrival lets a call keep its place if it was released and then blocked again.
        for call, (wanted_id, wanted, _) in sorted(self._waiting.items(), key=lambda item: item[0].received_at):
            if _is_bound_to_fail(call, machine):
                wanted = claims_if_failed(wanted)
            is_claimed = machine.staging.claims.conflict_with(wanted)
            if is_claimed or ahead.conflict_with(wanted) or _prolongs_lease(call, wanted, machine):
                ahead.add(wanted_id, wanted)
            else:
                unblocked.append(self._release(call))
                if call.spec is STAGE:  # Other writes leave no claims, and the log preserves their order.
                    ahead.add(wanted_id, wanted)

        # An attempt of a higher priority may have been staged since the remaining calls began to wait.
        self._reject_outranked(machine)
        return unblocked

    def take_overtaken(self, machine: Machine) -> list[Call]:
        """Remove and return the calls that are blocked only by transactions that came after them."""
        overtaken = []
        for call, (_, wanted, since_slot) in self._waiting.items():
            earlier = (stage for stage in machine.staging.stages.values() if stage.slot <= since_slot)
            earlier_claims = (claim for stage in earlier for claim in stage.claimed)
            if not any(claim.conflicts_with(own) for claim in earlier_claims for own in wanted):
                overtaken.append(self._release(call))
        return overtaken

    def take_all(self, *, only_for_leader: bool = False) -> list[Call]:
        """Remove and return the calls that wait for transactions: all of them, or only those that need the leader."""
        calls = list(self._waiting)
        if only_for_leader:
            calls = [call for call in calls if not call.spec.any_replica]
        return [self._release(call) for call in calls]

    def _would_wait(self, call: Call, wanted: Sequence[Claim], machine: Machine) -> bool:
        return self._waiting_claims.conflict_with(wanted) or _prolongs_lease(call, wanted, machine)

    def _hold(self, call: Call, claims: Sequence[Claim], machine: Machine) -> None:
        """Queue a call that would access `claims`, or reject it if it may not wait."""
        if call.is_shared:  # One caller's claimed key must not delay the puts of the others.
            call.respond(errors.batch_would_wait())
        if call.is_done:  # It was rejected above, or has ended earlier.
            return

        self._last_id += 1
        wanted = _Wanted(self._last_id.to_bytes(8), claims, machine.applied_slot)
        self._waiting_claims.add(wanted.id, claims)
        # Most requests of a batch may be unrelated to the claim, so a batch waits only briefly.
        batch_until = self._clock.now() + BATCH_WAIT_S if call.size > 1 else inf
        self._waiting.add(call, wanted, min(call.waits_until, batch_until))
        self._on_blocked()
        if call.spec in (STAGE, COMMIT):
            self._reject_outranked(machine)

    def _reject_outranked(self, machine: Machine) -> None:
        """Reject the waiting stages and commits that must yield to an attempt of a higher priority.

        Every cycle of waits would include such a wait, so this prevents deadlocks. A lower rank is a higher priority.

        The *rivals* are the attempts that may hold claims: those that are staged here, and those that wait here without
        `holds_nothing`. A waiting attempt yields to any rival of a lower rank. If it holds nothing itself, it yields
        only to such a rival that waits behind it.
        """
        ranks = {
            call: _rank(call.parsed.stage.attempt if call.spec is STAGE else call.parsed.commit.attempt)
            for call in self._waiting
            if call.spec in (STAGE, COMMIT)
        }
        staged = (_rank(stage.attempt) for stage in machine.staging.stages.values())
        # For a commit, `stage` is an empty message, so a commit always counts as holding claims elsewhere.
        waiting = (rank for call, rank in ranks.items() if not call.parsed.stage.holds_nothing)
        best_rank = min((_NO_PRIORITY, *staged, *waiting))

        best_rank_behind = _NO_PRIORITY  # The loop runs from the end of the queue, so it has seen the attempts behind.
        by_arrival = sorted(ranks, key=attrgetter("received_at"))
        for call in reversed(by_arrival):
            rank = ranks[call]
            # A stage without claims elsewhere cannot close a cycle, so it yields only to the attempts behind it.
            holds_nothing = call.parsed.stage.holds_nothing
            rival = best_rank_behind if holds_nothing else best_rank
            if rival < rank:
                call.respond(errors.claimed("a transaction of a higher priority uses the shard: retry the transaction"))
            elif not holds_nothing:
                best_rank_behind = rank  # No attempt outranks this one, or it would have been rejected.

    def _release(self, call: Call) -> Call:
        wanted = self._waiting.remove(call)
        self._waiting_claims.remove(wanted.id, wanted.claims)
        return call

    def _on_drop(self, call: Call, wanted: _Wanted) -> None:
        self._waiting_claims.remove(wanted.id, wanted.claims)
        self._checked_state = None
        if self._waiting:  # Calls that were queued behind this one may be able to continue.
            self._wake()

    def _on_timeout(self, call: Call) -> None:
        if call.deadline <= self._clock.now():
            call.respond(errors.deadline(surely_not_done=True))
        elif call.size > 1:
            call.respond(errors.batch_blocked())
        else:
            call.respond(errors.still_claimed())

    def _abort(self, name: bytes) -> None:
        """Remember that an attempt was aborted, and reject its waiting stage."""
        self._aborted[name] = None
        if len(self._aborted) > ABORTS_KEPT:
            oldest = next(iter(self._aborted))
            del self._aborted[oldest]
        for call in list(self._waiting):
            self._reject_if_aborted(call)

    def _reject_if_aborted(self, call: Call) -> bool:
        is_aborted = call.spec is STAGE and name_of(call.parsed.stage.attempt) in self._aborted
        if is_aborted:
            call.respond(
                errors.claimed("the transaction was aborted before this shard prepared it: retry the transaction")
            )
        return is_aborted


def _rank(attempt: Attempt) -> tuple[float, bytes]:
    """Return a key that sorts attempts from the highest priority to the lowest. Those without a priority are equal."""
    return (attempt.priority_ms, name_of(attempt)) if attempt.priority_ms else _NO_PRIORITY


def _prolongs_lease(call: Call, wanted: Sequence[Claim], machine: Machine) -> bool:
    """Return whether a stage would keep an expired lease alive. A series of such stages could do so forever."""
    return call.spec is STAGE and machine.lessor.overdue.conflict_with(wanted)


def _is_bound_to_fail(call: Call, machine: Machine) -> bool:
    """Return whether a stage would need only the claims of a failed part. The state machine checks that again."""
    if call.spec is not STAGE or machine.level < Level.FAILED_PARTS:
        return False
    try:
        return is_bound_to_fail(call.parsed.stage.part, machine.get)
    except DamagedStore:  # The damage is reported when the stage is applied.
        return False


def _never_waits(call: Call) -> bool:
    """Return whether a call is a stage or a commit that asks for an error instead of a wait."""
    return call.spec in (STAGE, COMMIT) and not (call.parsed.stage.waits or call.parsed.commit.waits)


def _ignores_claims(call: Call) -> bool:
    """Return whether a read is historical or allows stale data."""
    if not call.spec.has_read_options:
        return False
    request = call.read_options
    allows_stale = request.strength == SERIALIZABLE and not request.min_revision
    return bool(request.revision or request.at_unix_ms or allows_stale)
