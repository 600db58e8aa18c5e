"""Carries out transactions over several shards, on the node that leads the first of these. `DESIGN.md` numbers the
rules."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

from ostraka.background import Background
from ostraka.clock import Clock, Timer
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.lease_pb2 import GrantRequest
from ostraka.v1.transaction_pb2 import Attempt
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.coordination.txn.asking import Asking
from ostraka_server.coordination.txn.attempt import Again, Try
from ostraka_server.coordination.txn.listing import Unfinished
from ostraka_server.coordination.txn.plan import Keys, Plan, problem_of
from ostraka_server.coordination.txn.requests import as_transaction
from ostraka_server.coordination.txn.resolver import Resolver
from ostraka_server.gateway.router import Router
from ostraka_server.machine import reach
from ostraka_server.machine.txn.staging import name_of
from ostraka_server.metrics.histogram import seconds
from ostraka_server.shard.group import Group

PAUSE_S = 0.005
"""Before another try, where a shard was split meanwhile."""

WATCH_S = 0.02
"""The interval at which a running call is checked for cancellation by its client."""


class Stats:
    """Of the transactions that a node has coordinated since it started."""

    def __init__(self) -> None:
        self.ended = Counter(dict.fromkeys(("committed", "refused", "in doubt", "passed on"), 0))
        """By what came of them; `refused`: not done, and told so."""
        self.repeated = Counter(dict.fromkeys((each.name.lower() for each in Again), 0))
        """Attempts that another one had to follow, by the reason."""
        self.seconds = seconds()
        """From when a call was taken to its answer."""


class Coordinator:
    """One node's."""

    def __init__(self, asking: Asking, router: Router, clock: Clock) -> None:
        self._asking = asking
        self._resolver = Resolver(self._asking, router, clock)
        self._router = router
        self._clock = clock
        self.stats = Stats()
        self._number = 0
        self._active: set[bytes] = set()
        self._tries: dict[Call, Try] = {}
        """The present one of each call."""
        self._watches: dict[asyncio.Task[None], Timer] = {}
        self._background = Background()

    async def run(self) -> None:
        """Look after what others have left behind, until cancelled."""
        await self._resolver.run()

    def unfinished(self) -> list[Unfinished]:
        """As `Resolver.unfinished`."""
        return self._resolver.unfinished()

    @property
    def oldest_s(self) -> float:
        """Age of the oldest of them; 0 where there are none."""
        oldest = next(iter(self.unfinished()), None)
        return 0.0 if oldest is None else self._clock.now() - oldest.since

    def may_commit(self, attempt: Attempt, anchor: Group) -> bool:
        """Whether it is at work here, or is a later leader's: an entry of one who is deposed may still be decided, and
        does not end that leader's attempts (rule X4)."""
        ballot = anchor.replica.ballot
        is_later = attempt.group == anchor.id and (attempt.round, attempt.replica) > (ballot.round, ballot.replica)
        return is_later or name_of(attempt) in self._active

    def begin(self, call: Call) -> None:
        """Carry out a call about several shards, of which this node leads the first, or did a moment ago."""
        self._background.start(self._answer(call))

    async def _answer(self, call: Call) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._watch_later(call, task)
        try:
            await self._carry_out(call)
        except Exception:
            call.respond(errors.outcome_unknown(0))
            raise
        finally:
            self._watches.pop(task).cancel()
            self._tries.pop(call, None)

    def _watch_later(self, call: Call, task: asyncio.Task[None]) -> None:
        when = min(call.deadline, self._clock.now() + WATCH_S)
        self._watches[task] = self._clock.call_at(when, lambda: self._watch(call, task, when))

    def _watch(self, call: Call, task: asyncio.Task[None], due: float) -> None:
        """Stop the work on a call that timed out or was cancelled, whatever its parts wait for (rules X11, X12)."""
        if max(due, self._clock.now()) >= call.deadline:  # a timer may fire slightly early
            this = self._tries.get(call)
            call.respond(errors.deadline(surely_not_done=this is None or not this.commits))
        if call.is_done:
            task.cancel()
        else:
            self._watch_later(call, task)

    async def _carry_out(self, call: Call) -> None:
        request, about = as_transaction(call), reach(call.kind or "", call.request)
        assert about is not None, "it is about several shards"
        if (refusal := await self._grant(call)) is not None:
            return call.respond(refusal)
        guesses: Sequence[bool] = ()
        waits = False
        while not call.is_done:
            group = self._router.group_of(about.start)
            shards = [Keys(each.start, each.end, each.revision) for each in self._router.layout.within(*about)]
            if group is None or not group.leads:
                self.stats.ended["passed on"] += 1
                return self._asking.begin(call)
            if problem := problem_of(request, shards):
                return call.respond(errors.invalid(f"the transaction spans {len(shards)} shards: {problem}"))
            attempt = self._next_attempt(group, about.start)
            this = Try(self._asking, call, Plan(request, guesses, shards), attempt, waits=waits)
            ended = await self._run(call, this, group)
            released = self._release(this)
            if isinstance(ended, Reply):
                self._count(call, this, failed=ended.HasField("error"))
                return call.respond(ended)
            self.stats.repeated[ended.name.lower()] += 1
            guesses, waits = this.guesses, waits or ended is Again.CLAIMED
            if ended is Again.MOVED:  # somebody may be down
                await self._clock.sleep(PAUSE_S)
            elif released is not None:
                await asyncio.shield(released)  # or the next attempt would meet its own claims
            call.expire(self._clock.now())

    async def _run(self, call: Call, this: Try, anchor: Group) -> Reply | Again:
        """Run one attempt. If the call ends first, release what the attempt has staged."""
        self._tries[call] = this
        self._active.add(name_of(this.attempt))
        try:
            came_before = anchor.machine.has_result(call.parsed.client, call.parsed.sequence)
            return (await this.ask_again() if came_before else None) or await this.run()
        except asyncio.CancelledError:
            if call.is_done:  # otherwise the process is ending
                self._count(call, this, failed=not this.committed)
                self._release(this)
            raise
        finally:
            self._active.discard(name_of(this.attempt))

    def _release(self, this: Try) -> asyncio.Task[bool] | None:
        """Start to end the claims of a finished attempt. Return the task that drops them, if it was aborted."""
        staged = list(this.staged.values())
        if this.committed:
            self._resolver.resolve(this.attempt, staged)
        elif this.in_doubt:
            self._resolver.settle(this.attempt, staged)
        else:
            return self._resolver.drop(this.attempt, staged)
        return None

    async def _grant(self, call: Call) -> Reply | None:
        """The lease that a put brings with it, which no part of a transaction can. Why it was refused."""
        leased = call.request.leased_put if call.kind == "fenced" else None
        if leased is None or not leased.ttl_ms:
            return None
        request = GrantRequest(key=leased.put.key, lease=leased.lease, ttl_ms=leased.ttl_ms)
        reply = await self._asking.ask("grant", request, call.deadline)
        return reply if reply.HasField("error") else None

    def _count(self, call: Call, this: Try, *, failed: bool) -> None:
        what = "in doubt" if this.in_doubt else "refused" if failed else "committed"
        self.stats.ended[what] += 1
        self.stats.seconds.observe(self._clock.now() - call.received_at)

    def _next_attempt(self, group: Group, anchor: bytes) -> Attempt:
        self._number += 1
        ballot = group.replica.ballot
        return Attempt(group=group.id, round=ballot.round, replica=ballot.replica, number=self._number, anchor=anchor)
