"""Locks for asyncio. `ostraka.Client` has the same for threads.

    async with client.lock("orders/17") as lock:
        await client.put("orders/17/state", "paid", fence=lock)

A lock is held while its holder lives: the client renews it in the background. It can still be lost, when the process
was stopped for too long or could not reach the cluster. What must not happen then belongs into a write with `fence=`,
which the cluster refuses to whoever lost the lock. docs/locks.md has the whole story.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import math
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Final, Self

from ostraka._codec import as_bytes, ms_of, ttl_of
from ostraka._held import Held
from ostraka._leasing import DEFAULT_TTL_S, WAIT_S, Leasing, Lost, describe
from ostraka._loop_thread import caller
from ostraka.errors import (
    ClientClosed,
    LockError,
    LockNotOwnedError,
    OutcomeUnknown,
    Retryable,
)
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lock_pb2 import AcquireResponse, LockInfo

AGAIN_S: Final = 0.05
"""Between two tries to wait, where no node can be asked."""
SLACK_S: Final = 0.25
"""More than a wait takes, for its answer to come."""
CONFIRMED_BELOW: Final = 0.5
"""Of the time to live: a grant of which less is sure to be left is confirmed by a renewal."""

_inherited: contextvars.ContextVar[tuple[_Hold, ...]] = contextvars.ContextVar("ostraka_holds", default=())
"""What a task held, and those that started it, goes along into the tasks that it starts."""

_logger: Final = logging.getLogger("ostraka")


class _Hold:
    """One owner's hold on a lock."""

    def __init__(self, owner: object, held: Held, token: int) -> None:
        self.owner = owner
        self.held = held
        self.token = token


class Lock:
    """A lock on a name, for one holder at a time in the whole cluster. Made by `Client.lock`.

    Whoever waits is served in turn. One object may be shared: each task (or thread) that acquires it is an owner of its
    own, unless `thread_local` is False. The tasks that an owner starts may use its lock, so `asyncio.gather` and
    `wait_for` do what they should. Its methods and errors are those of redis-py's locks."""

    def __init__(
        self,
        leasing: Leasing,
        name: bytes | str,
        timeout: float | None,
        *,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
        raise_on_release_error: bool,
        renew: bool,
        label: str,
        on_lost: Lost | None,
    ) -> None:
        self._leasing = leasing
        self._name = as_bytes(name)
        if not self._name:
            raise ValueError("the name of a lock is empty")
        self._ttl = DEFAULT_TTL_S if timeout is None else ttl_of(timeout)
        self._blocking = blocking
        self._blocking_timeout = blocking_timeout
        self._per_task = thread_local
        self._raises = raise_on_release_error
        self._renew = renew
        self._label = label
        self._on_lost = on_lost
        self._value = b""
        self._holds: dict[object, _Hold] = {}

    def __repr__(self) -> str:
        return f"<ostraka lock {self.name!r}{', held' if self else ''}>"

    def __bool__(self) -> bool:
        """Whether this task (or thread) holds it, as far as this client can tell."""
        hold = self._find()
        return hold is not None and self._is_believed(hold)

    @property
    def name(self) -> str:
        """What it is called."""
        return self._name.decode(errors="backslashreplace")

    @property
    def token(self) -> int:
        """The fencing token: it rises with every holder. Raises LockError where the lock is not held here."""
        return self._hold().token

    @property
    def fence(self) -> tuple[bytes, int]:
        """Name and token, for `fence=`. Raises LockNotOwnedError once the lock is lost."""
        hold = self._hold()
        if not self._is_believed(hold):
            raise LockNotOwnedError(f"lock {self.name!r} was lost: its lease was not renewed in time")
        return self._name, hold.token

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise LockError(f"lock {self.name!r} was not free within the time specified")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.release()
        except LockError as lost:
            if self._raises and error is None:
                raise
            _logger.warning("%s", lost)

    async def acquire(
        self, blocking: bool | None = None, blocking_timeout: float | None = None, *, sleep: float | None = None
    ) -> bool:
        """Acquire the lock; whether that was done. Waits for it, for `blocking_timeout` seconds at most if that is
        given, unless `blocking` is False. Both are the constructor's by default. `sleep` is there for redis-py's sake:
        nobody polls."""
        me, now = self._me(), self._leasing.clock.now()
        blocking = self._blocking if blocking is None else blocking
        patience = self._blocking_timeout if blocking_timeout is None else blocking_timeout
        patience = None if patience is None else _checked(patience, "blocking_timeout")
        hold = self._holds.get(me)
        if hold is not None and self._is_believed(hold):
            if not blocking:
                return False
            raise LockError(f"lock {self.name!r} is held by the caller already, who would wait for itself")
        return await self._acquire(me, blocking, math.inf if patience is None else now + max(0.0, patience))

    async def release(self) -> None:
        """Give it to the next one. Raises LockError where the caller has not acquired it, LockNotOwnedError where it
        was lost. Goes on when the caller is cancelled."""
        hold = self._find()
        if hold is None:
            raise LockError(f"lock {self.name!r} is not held here: it cannot be released")
        del self._holds[hold.owner]
        _inherited.set(tuple(each for each in _inherited.get() if each is not hold))
        self._leasing.keeper.drop(hold.held)
        try:
            released = await self._release(hold.held.id)
        except asyncio.CancelledError:
            self._leasing.begin(self._release(hold.held.id))
            raise
        if not released:
            raise LockNotOwnedError(f"lock {self.name!r} was lost before it was released")

    async def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Add so many seconds to what is left until the lock is lost, or replace that. Raises LockNotOwnedError."""
        return await self._prolong(ms_of(_checked(additional_time, "additional_time")), add=not replace_ttl)

    async def reacquire(self) -> bool:
        """Set what is left back to the lock's `timeout`. Raises LockNotOwnedError."""
        return await self._prolong(ms_of(self._ttl), add=False)

    async def locked(self) -> bool:
        """Whether anybody holds it."""
        return (await self.info()).HasField("holder")

    async def owned(self) -> bool:
        """Whether the caller holds it, as the cluster says."""
        hold = self._find()
        return hold is not None and (await self.info()).holder.token == hold.token

    async def contenders(self) -> list[str]:
        """Who holds it and who waits, in order: their labels, or host:pid."""
        info = await self.info()
        owners = [*([info.holder] if info.HasField("holder") else []), *info.waiters]
        return [each.by.label or f"{each.by.host}:{each.by.pid}" for each in owners]

    async def release_by_force(self, reason: str = "") -> bool:
        """Take the lock from whoever holds it: the next renewal tells, and fenced writes are refused at once. Returns
        whether anybody held it. The leader's node logs it with the `reason`."""
        return await self._release(0, reason)

    async def info(self) -> LockInfo:
        """All that the cluster tells of it."""
        return await describe(self._leasing, self._name)

    # -- inside

    def _me(self) -> object:
        """Whose hold it is: the calling thread's, or task's."""
        return (caller.get() or _task()) if self._per_task else None

    def _find(self) -> _Hold | None:
        """The caller's. For a task also what was held around it when it was started, or was acquired by a task that has
        ended since: gather and wait_for run what they are given in tasks of their own."""
        me = self._me()
        hold = self._holds.get(me)
        if hold is None and isinstance(me, asyncio.Task):
            around = (each for each in reversed(_inherited.get()) if self._holds.get(each.owner) is each)
            left = (each for owner, each in self._holds.items() if isinstance(owner, asyncio.Task) and owner.done())
            hold = next(around, None) or next(left, None)
        return hold

    def _hold(self) -> _Hold:
        hold = self._find()
        if hold is None:
            raise LockError(f"lock {self.name!r} is not held here: acquire it first")
        return hold

    def _is_believed(self, hold: _Hold) -> bool:
        return not self._leasing.is_closed and hold.held.is_believed(self._leasing.clock.now())

    async def _acquire(self, me: object, blocking: bool, deadline: float) -> bool:
        """Ask for it under one id after the other: one that the cluster has forgotten is not used again."""
        leasing = self._leasing
        while True:
            leasing.check_open()
            owner, sent_at = leasing.draw(), leasing.clock.now()
            leasing.waiting[owner] = self._release
            try:
                answer = await self._ask(owner, blocking)
                left = answer.remaining_ms / 1000
                while answer.position and leasing.clock.now() < deadline:
                    sent_at = leasing.clock.now()
                    answer = await self._wait(owner, min(WAIT_S, deadline - sent_at), answer)
                    left = (answer.waited_ms + answer.remaining_ms) / 1000
                held = await self._granted(owner, sent_at, left) if answer.token else None
            except BaseException as error:
                if isinstance(error, asyncio.CancelledError | OutcomeUnknown | Retryable):
                    leasing.begin(self._release(owner))
                raise
            finally:
                del leasing.waiting[owner]
            if held is not None:
                if self._begin(me, held, answer.token):
                    return True
                await leasing.to_its_end(self._release(owner))  # the answer came when it may have been lost again
                continue
            if answer.position:
                await leasing.to_its_end(self._release(owner))
                return False
            if not blocking:
                return False

    async def _ask(self, owner: int, blocking: bool) -> AcquireResponse:
        command = Command()
        request = command.acquire
        request.name, request.owner, request.ttl_ms, request.no_wait = self._name, owner, ms_of(self._ttl), not blocking
        request.by.CopyFrom(self._leasing.who(self._label))
        request.value = self._value
        return (await self._leasing.write(command, self._name)).acquire

    async def _wait(self, owner: int, seconds: float, before: AcquireResponse) -> AcquireResponse:
        """Until the turn has come, or for so long."""
        command = Command()
        command.wait.name, command.wait.owner = self._name, owner
        try:
            reply = await self._leasing.caller.call(
                command.SerializeToString(), self._name, write=False, timeout=max(seconds, SLACK_S)
            )
        except ClientClosed:
            raise
        except Retryable:  # the place in the queue stays, for a while
            await self._leasing.clock.sleep(AGAIN_S)
            return before
        return reply.acquire

    async def _granted(self, owner: int, sent_at: float, left: float) -> Held:
        """The lease of a grant. An answer may prove little of its time: it counts the wait at the last leader only,
        and the margin for clocks grows with the wait. Then a renewal tells what is left."""
        held = Held(owner, self._name, self._ttl, partial(self._on_lost, self) if self._on_lost else _nothing)
        held.renewed(sent_at, left)
        if not held.is_believed(self._leasing.clock.now() + self._ttl * CONFIRMED_BELOW):
            with suppress(OutcomeUnknown, Retryable):  # what the answer proves still holds
                await self._leasing.call(min(self._ttl, self._leasing.timeout)).renew(held)
        return held

    def _begin(self, me: object, held: Held, token: int) -> bool:
        """The lock was granted: hold it, unless its time is over already."""
        held.in_use = _life_of(me, self)
        hold = _Hold(me, held, token)
        if not self._is_believed(hold):
            return False
        self._holds[me] = hold
        if isinstance(me, asyncio.Task):
            _inherited.set((*(each for each in _inherited.get() if each.held.is_believed(held.renewed_at)), hold))
        if self._renew:
            self._leasing.keeper.keep(held)
        return True

    async def _release(self, owner: int, reason: str = "", timeout: float | None = None) -> bool:
        command = Command()
        command.release.name, command.release.owner, command.release.reason = self._name, owner, reason
        command.release.force = not owner
        return (await self._leasing.write(command, self._name, timeout)).release.released

    async def _prolong(self, ttl_ms: int, *, add: bool) -> bool:
        held = self._hold().held  # once it was reported lost nothing renews it, though the cluster may still have it
        if held.is_lost or not await self._leasing.call().renew(held, ttl_ms, add=add) or held.is_lost:
            raise LockNotOwnedError(f"lock {self.name!r} was lost: it cannot be extended")
        return True


def _task() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def _checked(seconds: float, name: str) -> float:
    if not seconds >= 0:
        raise ValueError(f"{name} is {seconds}; it must be 0 or more")
    return seconds


def _nothing() -> None:
    """Nobody wants to be told."""


def _life_of(owner: object, lock: Lock) -> Callable[[], bool]:
    """Whether anybody can still release what a task or thread holds."""
    if isinstance(owner, asyncio.Task):
        its_lock = weakref.ref(lock)
        return lambda: not owner.done() or its_lock() is not None
    is_alive: Callable[[], bool] | None = getattr(owner, "is_alive", None)
    return is_alive or (lambda: True)
