"""Leases, and what they share with locks: writes, ids, and the renewal in the background."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from ostraka._batcher import Batcher
from ostraka._caller import Caller
from ostraka._codec import ms_of, ttl_of
from ostraka._held import Held
from ostraka._lease_keeper import LeaseKeeper
from ostraka._lease_shards import LeaseCall
from ostraka.clock import Clock
from ostraka.errors import ClientClosed, DeadlineExceeded
from ostraka.v1.exchange_pb2 import Command, Reply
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
        endings = [self.call(seconds).revoke(each) for each in held]  # after those, lest they get what is given back
        await asyncio.gather(*leaving, *endings, *self._tasks, return_exceptions=True)

    def call(self, timeout: float | None = None) -> LeaseCall:
        """Begin a call about leases."""
        seconds = self.timeout if timeout is None else timeout
        return LeaseCall(self.caller, self._batcher, self.keeper, self.clock, seconds)

    def put(
        self, leased: Iterable[tuple[bytes, Any]], write: Callable[[float], Awaitable[Reply]], timeout: float
    ) -> Awaitable[Reply]:
        """Do a write that puts these keys with these leases; `write` takes its timeout."""
        named = [(key, _held_or_id(lease)) for key, lease in leased]
        return self.call(timeout).put(named, write) if named else write(timeout)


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
        """Whether it was granted elsewhere, and nobody knows here yet which shards have it."""
        self._ttl = ttl_of(ttl)
        """That it is granted with."""
        self._held = Held(lease or leasing.draw(), near, self._ttl, lambda: on_lost and on_lost(self))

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
        call, before = self._leasing.call(timeout), self._held
        held = await call.find(self.id, before.on_lost) if self._is_foreign or before.renewed_at else None
        if held is None or not await call.renew(held, ms_of(self._ttl)):
            held = Held(self.id, before.key, self._ttl, before.on_lost)
            await call.grant(held)
        self._leasing.keeper.drop(before)
        self._held, self._is_foreign = held, False
        if renew:
            self._leasing.keeper.keep(held)

    async def renew(self) -> float:
        """Give it its whole time to live again; returns the seconds left, 0 if it has ended. A lease that was granted
        to be renewed needs no such call."""
        call = self._leasing.call()
        return await call.renew(self._held) if await self._is_found(call) else 0.0

    async def revoke(self) -> bool:
        """End it now, and delete its keys; returns whether there was one."""
        self._leasing.keeper.drop(self._held)
        call = self._leasing.call()
        revoked = await self._is_found(call) and await self._leasing.to_its_end(call.revoke(self._held))
        if not self.lost:
            self._held.renewed_at = 0.0
        return revoked

    async def _is_found(self, call: LeaseCall) -> bool:
        if self._is_foreign and (held := await call.find(self.id, self._held.on_lost)):
            self._held, self._is_foreign = held, False
        return not self._is_foreign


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
