"""Merges concurrent claims, acknowledgements or deletions of jobs into one transaction.

A replica applies such a transaction in about half the time of a batch of separate ones. It succeeds only if the
compares of all its members are true. Otherwise it has no effect, and each member is sent alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final

from ostraka._client.base import core_of
from ostraka.errors import OstrakaError, OutcomeUnknown, TooLarge
from ostraka.recipes.store import Store
from ostraka.txn import Txn
from ostraka.values import TxnResult

MEMBERS_MAX: Final = 42
"""The number of transactions that are merged. Each has up to 3 of the 128 operations that a node allows by default."""

_Member = tuple[Txn, asyncio.Future[TxnResult | None]]


class Combiner:
    """Executes transactions on different jobs, and merges those of one iteration of the event loop."""

    def __init__(self, client: Store) -> None:
        self._client = client
        self._waiting: dict[int, list[_Member]] = {}
        """The transactions that have not been sent, for each shard."""
        self._members_max = MEMBERS_MAX

    async def execute(self, txn: Txn, job: bytes) -> TxnResult:
        """Execute a transaction on the job with this key, within the client's timeout.

        A transaction with an `otherwise` branch is never merged. That includes the repetition of an acknowledgement.
        """
        core = core_of(self._client)
        timeout = None
        if not txn.otherwise:
            deadline = core.deadline(None)
            shard = core.caller.router.shard_of(job)
            result: asyncio.Future[TxnResult | None] = core.caller.check_loop().create_future()
            members = self._waiting.get(shard)
            if members is None or len(members) >= self._members_max:
                members = self._waiting[shard] = []
                core.leasing.begin(self._send(shard, members)).add_done_callback(partial(self._end, shard, members))
            members.append((txn, result))
            if (done := await result) is not None:
                return done
            if (timeout := deadline - core.clock.now()) <= 0:
                raise core.caller.timed_out("no time was left to send the transaction again")
        return await self._client.txn(txn.compares, then=txn.then, otherwise=txn.otherwise, timeout=timeout)

    async def _send(self, shard: int, members: list[_Member]) -> None:
        self._close(shard, members)
        members = [(txn, result) for txn, result in members if not result.cancelled()]
        for (_, result), done in zip(members, await self._merged([txn for txn, _ in members]), strict=True):
            if not result.done():
                result.set_result(done)

    def _close(self, shard: int, members: list[_Member]) -> None:
        if self._waiting.get(shard) is members:
            del self._waiting[shard]

    def _end(self, shard: int, members: list[_Member], task: asyncio.Task[None]) -> None:
        """Pass the task's failure on to the callers. The task may have been cancelled before it began."""
        self._close(shard, members)
        error = (
            OutcomeUnknown("the task that carried this call was cancelled") if task.cancelled() else task.exception()
        )
        for _, result in members:
            if error is not None and not result.done():
                result.set_exception(error.again() if isinstance(error, OstrakaError) else error)

    async def _merged(self, txns: Sequence[Txn]) -> Sequence[TxnResult | None]:
        """Return the result of each transaction, or None for each if they must be sent separately."""
        if len(txns) < 2:
            return [None] * len(txns)
        compares = [each for txn in txns for each in txn.compares]
        then = [each for txn in txns for each in txn.then]
        try:
            done = await self._client.txn(compares, then=then)
        except TooLarge:  # The jobs are large, or the nodes allow fewer operations.
            self._members_max = len(txns) // 2
            return [None] * len(txns)
        results = iter(done.results)
        return [
            TxnResult(done.revision, True, tuple(islice(results, len(txn.then))), txn.then) if done else None
            for txn in txns
        ]
