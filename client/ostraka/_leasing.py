"""Leases, and what they share with locks: writes, ids, and the renewal in the background."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from ostraka._batcher import Batcher
from ostraka._caller import Caller
from ostraka._codec import SMALLEST_KEY, ms_of, ttl_of
from ostraka._lease_keeper import Held, LeaseKeeper
from ostraka.clock import Clock
from ostraka.errors import ClientClosed, DeadlineExceeded, NoSuchLease, OutcomeUnknown
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.lease_pb2 import LeaseInfo, RenewResponse, RevokeResponse
from ostraka.v1.lock_pb2 import LockClient, LockInfo

DEFAULT_TTL_S: Final = 10.0
WAIT_S: Final = 20.0
"""Of one call that waits for a lock, or for news of one: then it asks again."""
ID_BITS: Final = 63

Result = TypeVar("Result")
Lost = Callable[[Any], object]


class Leasing:
    """What the leases and locks of a client share."""

    def __init__(self, caller: Caller, batcher: Batcher, clock: Clock, ids: random.Random, timeout: float) -> None:
        self.caller = caller
        self.clock = clock
        self.timeout = timeout
        self.keeper = LeaseKeeper(caller, clock)
        self.by: LockClient | None = None
        """Who asks for locks, as others see it; this host and process by default."""
        self.is_closed = False
        self.waiting: dict[int, Callable[..., Coroutine[Any, Any, bool]]] = {}
        """The owners that have asked for a lock and not got it, with what takes them out of its queue."""
        self._batcher = batcher
        self._ids = ids
        self._tasks: set[asyncio.Task[Any]] = set()

    def draw(self) -> int:
        """An id that nobody else has."""
        return self._ids.getrandbits(ID_BITS) or 1

    def who(self, label: str) -> LockClient:
        """This client, as those see it who wait for its locks."""
        if self.by is None:  # not before the first lock: the process may have been forked
            self.by = LockClient(host=socket.gethostname(), pid=os.getpid())
        return LockClient(host=self.by.host, pid=self.by.pid, label=label)

    async def write(self, command: Command, key: bytes, timeout: float | None = None) -> Reply:
        """As `Batcher.write`."""
        return await self._batcher.write(command, key, self.timeout if timeout is None else timeout)

    def check_open(self) -> None:
        """Raises ClientClosed after `close`."""
        if self.is_closed:
            raise ClientClosed("close() was called")

    async def to_its_end(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Its result. It goes on where the caller is cancelled."""
        return await asyncio.shield(self.begin(coroutine))

    def begin(self, coroutine: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run it in the background, until the client is closed."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # was told, or nobody waits for it any more

    async def close(self, seconds: float) -> None:
        """Give back what is held, as far as that can be done in time. Never fails."""
        self.is_closed = True
        held = self.keeper.held
        await self.keeper.close()
        leaving = [release(owner, timeout=seconds) for owner, release in self.waiting.items()]
        endings = [self.revoke(each, seconds) for each in held]  # after those, lest they get what is given back
        await asyncio.gather(*leaving, *endings, *self._tasks, return_exceptions=True)

    async def revoke(self, held: Held, timeout: float | None = None) -> bool:
        """End a lease, in every shard that has something of it; whether there was one."""
        ended, failed, done = list[bool](), list[BaseException](), 0
        while left := [held, *held.parts][done:]:  # an answer may name further ones
            done += len(left)
            for each in await asyncio.gather(*(self._revoke(part, timeout) for part in left), return_exceptions=True):
                failed.append(each) if isinstance(each, BaseException) else ended.append(each)
        if failed and ended:
            why = f"lease {held.id} has ended in some shards, and in another: {failed[0]}"
            raise OutcomeUnknown(why) from failed[0]
        if failed:
            raise failed[0]
        return any(ended)

    async def grant(self, held: Held, key: bytes, timeout: float | None = None) -> int:
        """Have the shard of this key know it; the number of that shard."""
        command = Command()
        command.grant.key, command.grant.lease, command.grant.ttl_ms = key, held.id, ms_of(held.ttl)
        return (await self.write(command, key, timeout)).grant.header.shard

    async def _revoke(self, held: Held, timeout: float | None) -> bool:
        command = Command()
        command.revoke.key, command.revoke.lease = held.key, held.id
        answer = (await self.write(command, held.key, timeout)).revoke
        await self._learn_shards(held, answer)
        return answer.revoked

    async def _learn_shards(self, held: Held, answer: RenewResponse | RevokeResponse) -> None:
        if not self.keeper.knows_shards(answer):
            await self.caller.refresh(self.clock.now() + self.timeout)
        self.keeper.name_shards(held, answer.shards)

    async def renew(self, held: Held, ttl_ms: int = 0, *, add: bool = False) -> float:
        """Renew a lease now, as RenewRequest says, in every shard that has something of it; the seconds left, 0 where
        it has ended."""
        lefts, done = list[float](), 0
        while done < 1 + len(held.parts):  # an answer may name further ones
            each = (held, *held.parts)[done]
            left = await self._renew(each, ttl_ms, add=add)
            if left or each.is_sure:
                lefts.append(left)
            done += 1
        return min(lefts)

    async def _renew(self, held: Held, ttl_ms: int, *, add: bool) -> float:
        command, sent_at = Command(), self.clock.now()
        request = command.renew
        request.key, request.ttl_ms, request.add = held.key, ttl_ms, add
        request.leases.append(held.id)
        answer = (await self.write(command, held.key)).renew
        await self._learn_shards(held, answer)
        left = answer.remaining_ms[0] / 1000
        held.renewed(sent_at, left)
        self.keeper.renewed(held)
        return left

    async def find(self, held: Held) -> bool:
        """Learn which shards have something of a lease that was granted elsewhere; whether any has."""
        await self.caller.refresh(self.clock.now() + self.timeout)
        keys = [start for start, _ in self.caller.parts(SMALLEST_KEY, None)]
        found = await asyncio.gather(*(self._describe(held.id, key) for key in keys))
        having = [(key, lease) for key, lease in zip(keys, found, strict=True) if lease is not None]
        if having:
            (held.key, lease), *others = having
            held.ttl, held.parts = lease.ttl_ms / 1000, []
            for key, _ in others:
                self.keeper.extend(held, key)
        return bool(having)

    async def _describe(self, lease: int, key: bytes) -> LeaseInfo | None:
        command = Command()
        command.leases.key, command.leases.lease = key, lease
        reply = await self.caller.call(command.SerializeToString(), key, write=False, timeout=self.timeout)
        return next(iter(reply.leases.leases), None)

    async def put(self, leased: Sequence[tuple[bytes, Any]], write: Callable[[], Awaitable[Reply]]) -> Reply:
        """Do a write that puts these keys with these leases, which are first brought to the shards of their keys."""
        for key, lease in self._one_a_shard(leased):
            if isinstance(lease, Held) and not self.keeper.reaches(lease, key):
                await self._bring(lease, key)
        try:
            return await write()
        except NoSuchLease:  # it may be another shard's
            await self.caller.refresh(self.clock.now() + self.timeout)
            if not self.caller.is_divided:
                raise
        for key, lease in self._one_a_shard(leased):
            held = lease if isinstance(lease, Held) else Held(lease, key, DEFAULT_TTL_S, lambda: None)
            if held is lease or await self.find(held):
                await self._bring(held, key)
        return await write()

    def _one_a_shard(self, leased: Iterable[tuple[bytes, Any]]) -> Iterable[tuple[bytes, Held | int]]:
        """A key of each shard for each lease; those that were granted elsewhere by their ids."""
        named = ((key, _held_or_id(lease)) for key, lease in leased)
        return {(self.caller.shard_of(key), lease): (key, lease) for key, lease in named}.values()

    async def _bring(self, held: Held, key: bytes) -> None:
        """Have the shard of this key know a lease, unless that has ended. Both shards name each other from then on: so
        whoever renews or revokes it in one finds all."""
        if self.caller.shard_of(key) == self.caller.shard_of(held.key):
            return
        first = await self._name_shard(held.id, held.key, await self.grant(held, key))
        if first.remaining_ms[0]:
            await self._name_shard(held.id, key, first.header.shard)
            self.keeper.extend(held, key)
        else:
            await self._revoke(Held(held.id, key, held.ttl, held.on_lost), None)

    async def _name_shard(self, lease: int, key: bytes, shard: int) -> RenewResponse:
        """Tell the shard of this key that another has something of a lease: by a renewal that adds no time."""
        command = Command()
        command.renew.key, command.renew.add = key, True
        command.renew.leases.append(lease)
        command.renew.shards.append(shard)
        return (await self.write(command, key)).renew


def _held_or_id(lease: Any) -> Held | int:
    lease = getattr(lease, "_inner", lease)  # of its twin for threads
    if isinstance(lease, Lease) and not lease._is_foreign:
        return lease._held
    return int(getattr(lease, "id", lease))


class Lease:
    """A lease: keys put with it go when it ends. Made by `Client.lease`.

        async with client.lease(ttl=10) as lease:
            await client.put("workers/7", "here", lease=lease)

    It is renewed in the background until it is left or revoked, or this process ends."""

    def __init__(self, leasing: Leasing, lease: int | None, ttl: float, on_lost: Lost | None, near: bytes) -> None:
        self._leasing = leasing
        self._is_foreign = lease is not None
        """Whether it was granted elsewhere: then nobody knows here which shards have it."""
        self._held = Held(lease or leasing.draw(), near, ttl_of(ttl), lambda: on_lost and on_lost(self))

    def __repr__(self) -> str:
        return f"<ostraka lease {self.id}>"

    @property
    def id(self) -> int:
        """Its number."""
        return self._held.id

    @property
    def ttl(self) -> float:
        """Seconds that it lives without being renewed."""
        return self._held.ttl

    @property
    def lost(self) -> bool:
        """Whether it has ended without being revoked here, as far as this client can tell."""
        return bool(self._held.renewed_at) and not self._held.is_believed(self._leasing.clock.now())

    async def __aenter__(self) -> Self:
        await self.grant()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.revoke()

    async def grant(self, *, renew: bool = True, timeout: float | None = None) -> None:
        """Begin it, and renew it from now on unless `renew` is False. `with` does this."""
        held, sent_at = self._held, self._leasing.clock.now()
        await self._leasing.grant(held, held.key, timeout)
        self._is_foreign = False
        held.renewed(sent_at, held.ttl)
        if renew:
            self._leasing.keeper.keep(held)

    async def renew(self) -> float:
        """Give it its whole time to live again; returns the seconds left, 0 if it has ended. A lease that was granted
        to be renewed needs no such call."""
        left = await self._leasing.renew(self._held)
        if not left and self._is_foreign and await self._leasing.find(self._held):
            left = await self._leasing.renew(self._held)
        return left

    async def revoke(self) -> bool:
        """End it now, and delete its keys; returns whether there was one."""
        self._leasing.keeper.drop(self._held)
        if self._is_foreign and not await self.renew():
            return False
        return await self._leasing.to_its_end(self._leasing.revoke(self._held))


async def describe(leasing: Leasing, name: bytes, after_revision: int = 0) -> LockInfo:
    """What the cluster knows of a lock; with a revision, once it changed later, or after a while."""
    command = Command()
    command.locks.name, command.locks.after_revision = name, after_revision
    timeout = WAIT_S if after_revision else leasing.timeout
    try:
        reply = await leasing.caller.call(command.SerializeToString(), name, write=False, timeout=timeout)
    except DeadlineExceeded:
        if after_revision:
            return LockInfo(name=name)
        raise
    return reply.locks.locks[0] if reply.locks.locks else LockInfo(name=name)
