"""Sees to it that nothing of a transaction over several shards is left behind, whoever has died.

The leader of an anchor resolves what its shard has committed. The leader of any other shard asks the anchor about parts
that have been staged for long.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Coroutine, Iterable, Sequence
from typing import Any

from ostraka.background import Background
from ostraka.clock import Clock
from ostraka.v1.transaction_pb2 import Attempt, ForgetRequest, OutcomeRequest, ResolveRequest, Staged
from ostraka_server.coordination.txn.asking import Asking
from ostraka_server.coordination.txn.listing import Unfinished, unfinished
from ostraka_server.coordination.txn.plan import Keys
from ostraka_server.gateway.router import Router
from ostraka_server.machine.txn.staging import Stage, name_of

LOOK_S = 0.25
"""Between two looks at what is left."""

ORPHANED_S = 1.0
"""Then a part has been staged for long."""

ANSWER_S = 1.0
"""So long an answer is waited for."""

FORGET_S = 0.5
"""Transactions that are resolved wait so long for others, to be forgotten together."""


class Resolver:
    """One node's."""

    def __init__(self, asking: Asking, router: Router, clock: Clock) -> None:
        self._asking = asking
        self._clock = clock
        self._router = router
        self._background = Background()
        self._at_work: set[bytes] = set()
        self._since: dict[bytes, float] = {}
        self._resolved: set[bytes] = set()
        """Until the anchor was asked to forget them, and has answered."""
        self._to_forget: defaultdict[int, list[Attempt]] = defaultdict(list)

    async def run(self) -> None:
        """Look after what is left, until cancelled."""
        while True:
            await self._clock.sleep(LOOK_S)
            now, since = self._clock.now(), {}
            for group in list(self._router.groups.values()):
                if group.lost or not group.replica.serving:
                    continue
                staging = group.machine.staging
                if group.machine.key_range.divided_at == group.machine.applied_slot:
                    group.own.go_on()
                for name, commit in list(staging.commits.items()):
                    since[name] = self._since.get(name, now)
                    self.resolve(commit.attempt, commit.staged)
                for name, stage in list(staging.stages.items()):
                    since[name] = self._since.get(name, now)
                    if now - since[name] >= ORPHANED_S:
                        self._begin(name, self._ask_after(stage, Keys(*group.machine.key_range.range)))
            self._since = since

    def unfinished(self) -> list[Unfinished]:
        """What is staged, or committed and not resolved yet, in the shards that are led here; the oldest first."""
        return unfinished(self._router.groups.values(), self._since, self._clock.now())

    def resolve(self, attempt: Attempt, staged: Sequence[Staged]) -> None:
        """It is committed: have its parts done, then have the anchor forget it."""
        if (name := name_of(attempt)) not in self._resolved:
            self._begin(name, self._resolve(attempt, staged))

    def drop(self, attempt: Attempt, staged: Iterable[Staged]) -> asyncio.Task[bool]:
        """It is not, and will not be: its parts may go. Ends once they are gone, or cannot be reached."""
        return self._background.start(self._end(attempt, list(staged), ()))

    def settle(self, attempt: Attempt, staged: Sequence[Staged]) -> None:
        """End the parts of an attempt whose commit is in doubt, as soon as the anchor's log shows its outcome."""
        self._background.start(self._end_by_outcome(attempt, staged))

    async def _resolve(self, attempt: Attempt, staged: Sequence[Staged]) -> None:
        if not await self._end(attempt, staged, staged):  # it is looked after again
            return
        group = self._router.layout.shard_of(attempt.anchor).group
        if group not in self._to_forget:
            self._background.start(self._forget(group))
        self._to_forget[group].append(attempt)
        self._resolved.add(name_of(attempt))

    async def _forget(self, group: int) -> None:
        """Where that fails, they are looked after again."""
        await self._clock.sleep(FORGET_S)
        attempts = self._to_forget.pop(group)
        await self._asking.ask("forget", ForgetRequest(attempts=attempts), self._clock.now() + ANSWER_S)
        self._resolved.difference_update(map(name_of, attempts))

    async def _end(self, attempt: Attempt, ranges: Sequence[Keys | Staged], staged: Sequence[Staged]) -> bool:
        """Whether all shards that have these keys now have done what is staged, or dropped it where none is named."""
        asked, deadline = [], self._clock.now() + ANSWER_S
        for keys in ranges:
            for shard in self._router.layout.within(keys.start, keys.end or None):
                start = max(keys.start, shard.start)
                end = min(keys.end or shard.end, shard.end or keys.end)
                request = ResolveRequest(attempt=attempt, start=start, end=end, staged=staged)
                asked.append(self._asking.ask("resolve", request, deadline))
        replies = [await asked[0]] if len(asked) == 1 else await asyncio.gather(*asked)  # one needs no task
        return all(reply.HasField("resolve") for reply in replies)

    async def _ask_after(self, stage: Stage, keys: Keys) -> None:
        """Nobody has ended it: the anchor knows what became of it."""
        await self._end_by_outcome(stage.attempt, [keys])

    async def _end_by_outcome(self, attempt: Attempt, ranges: Sequence[Keys | Staged]) -> None:
        reply = await self._asking.ask("outcome", OutcomeRequest(attempt=attempt), self._clock.now() + ANSWER_S)
        if reply.HasField("outcome") and not reply.outcome.pending:
            await self._end(attempt, ranges, reply.outcome.staged)

    def _begin(self, name: bytes, work: Coroutine[Any, Any, None]) -> None:
        """Unless it is under way."""
        if name in self._at_work:
            return work.close()
        self._at_work.add(name)
        self._background.start(work).add_done_callback(lambda _: self._at_work.discard(name))
