"""Carries out transactions over several shards, on the node that leads the first of these. `DESIGN.md` numbers the
rules."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from ostraka.background import Background
from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.lease_pb2 import GrantRequest
from ostraka.v1.transaction_pb2 import Attempt
from ostraka_server.calls import refusals
from ostraka_server.calls.call import Call
from ostraka_server.gateway.router import Router
from ostraka_server.machine import reach
from ostraka_server.machine.staging import name_of
from ostraka_server.metrics.histogram import seconds
from ostraka_server.replication.group import Group
from ostraka_server.transactions.asking import Asking
from ostraka_server.transactions.attempt import Again, Try
from ostraka_server.transactions.listing import Unfinished
from ostraka_server.transactions.plan import Keys, Plan, problem_of
from ostraka_server.transactions.requests import as_transaction
from ostraka_server.transactions.resolver import Resolver

PAUSE_S = 0.005
"""Before another try, where a shard was split meanwhile."""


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
        time_is_up = self._clock.call_at(call.deadline, lambda: self._give_up(call))
        try:
            await self._carry_out(call)
        except Exception:
            call.answer(refusals.outcome_unknown(0))
            raise
        finally:
            time_is_up.cancel()
            self._tries.pop(call, None)

    def _give_up(self, call: Call) -> None:
        """Answer in time, whatever its parts wait for. What is not being committed by now never will be."""
        this = self._tries.get(call)
        in_doubt = this is not None and this.commits and not call.is_read
        call.answer(refusals.deadline(surely_not_done=not in_doubt))

    async def _carry_out(self, call: Call) -> None:
        request, about = as_transaction(call), reach(call.kind or "", call.request)
        assert about is not None, "it is about several shards"
        if (refusal := await self._grant(call)) is not None:
            return call.answer(refusal)
        guesses: Sequence[bool] = ()
        waits = False
        while not call.is_answered:
            group = self._router.group_of(about.start)
            shards = [Keys(each.start, each.end, each.revision) for each in self._router.layout.within(*about)]
            if group is None or not group.leads:
                self.stats.ended["passed on"] += 1
                return self._asking.begin(call)
            if problem := problem_of(request, shards):
                return call.answer(refusals.invalid(f"the transaction is about {len(shards)} shards: {problem}"))
            attempt = self._next_attempt(group, about.start)
            this = Try(self._asking, call, Plan(request, guesses, shards), attempt, waits=waits)
            self._tries[call] = this
            self._active.add(name_of(attempt))
            try:
                came_before = group.machine.has_answered(call.parsed.client, call.parsed.sequence)
                ended = (await this.ask_again() if came_before else None) or await this.run()
            finally:
                self._active.discard(name_of(attempt))
            if isinstance(ended, Reply):
                self._count(call, ended, in_doubt=this.in_doubt)
                call.answer(ended)
            if this.committed:
                return self._resolver.resolve(attempt, list(this.staged.values()))
            if not this.in_doubt:
                dropped = self._resolver.drop(attempt, this.staged.values())
            if isinstance(ended, Reply):
                return None
            self.stats.repeated[ended.name.lower()] += 1
            guesses, waits = this.guesses, waits or ended is Again.CLAIMED
            if ended is Again.MOVED:  # somebody may be down
                await self._clock.sleep(PAUSE_S)
            else:
                await dropped  # or the next attempt would meet its own claims
            call.expire(self._clock.now())

    async def _grant(self, call: Call) -> Reply | None:
        """The lease that a put brings with it, which no part of a transaction can. Why it was refused."""
        leased = call.request.leased_put if call.kind == "fenced" else None
        if leased is None or not leased.ttl_ms:
            return None
        request = GrantRequest(key=leased.put.key, lease=leased.lease, ttl_ms=leased.ttl_ms)
        reply = await self._asking.ask("grant", request, call.deadline)
        return reply if reply.HasField("error") else None

    def _count(self, call: Call, reply: Reply, *, in_doubt: bool) -> None:
        what = "in doubt" if in_doubt else "refused" if reply.HasField("error") else "committed"
        self.stats.ended[what] += 1
        self.stats.seconds.observe(self._clock.now() - call.taken_at)

    def _next_attempt(self, group: Group, anchor: bytes) -> Attempt:
        self._number += 1
        ballot = group.replica.ballot
        return Attempt(group=group.id, round=ballot.round, replica=ballot.replica, number=self._number, anchor=anchor)
