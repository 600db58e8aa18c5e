"""Leases, locks and elections for threads. They wrap the asyncio classes, which run on the client's loop thread.

A signal handler can raise an exception between any two instructions of the calling thread, but never on the loop
thread. Therefore all state changes happen on the loop thread, and each method that acquires or releases something has
one `try` statement around its whole body. Its handler asks the loop thread to undo the acquisition, or to complete the
release. `_BlockExit` covers an exception that arrives before `__exit__` has reached its `try` statement.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, overload

from ostraka import election, locks
from ostraka._blocking.loop_thread import called_here, is_exiting
from ostraka._blocking.waiting import spawn
from ostraka._blocking.wrapping import Wrapper, blocking_method, documented_like
from ostraka._codec import Bytes, Duration
from ostraka._leases import lease
from ostraka._leases.call_site import CallSite
from ostraka._leases.lease import await_callback, logging_failure

__all__ = ["Election", "Lease", "Lock"]

Result = TypeVar("Result")
Inner = TypeVar("Inner")
Documented = TypeVar("Documented")
AnyLock = TypeVar("AnyLock", bound=locks.BaseLock)

_logger: Final = logging.getLogger("ostraka")
_latest: Final = threading.local()
"""Thread-local storage whose attribute `exit` is a weak reference to the `__exit__` method of a lock, lease or election
that this thread looked up last."""


def in_a_thread(on_lost: Callable[[Any], object] | None, of: Callable[[], object]) -> Callable[[Any], object] | None:
    """Wrap `on_lost` so that it runs in a new thread or greenlet, where it can block and call the client."""
    if on_lost is None:
        return None

    def run(subject: object, ended: asyncio.Future[None]) -> None:
        try:
            if inspect.isawaitable(result := on_lost(subject)):
                asyncio.run(await_callback(result, repr(subject)))
        except Exception:
            _logger.exception("the on_lost callback of %r raised an exception", subject)
        finally:
            with suppress(RuntimeError):  # The loop has been closed.
                ended.get_loop().call_soon_threadsafe(ended.set_result, None)

    def start(_: object) -> asyncio.Future[None] | None:
        if is_exiting():  # A program that ends while it holds a lock has not lost it.
            return None
        ended = asyncio.get_running_loop().create_future()
        spawn(functools.partial(run, of(), ended), "ostraka-on-lost")
        return ended

    return start


class _BlockExit:
    """Decorates `__exit__`, so that `__enter__` can find out when its `with` statement has ended.

    The statement looks up `__exit__` before it calls `__enter__`, and references the result until it ends."""

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., None]:
        if instance is None:
            return self._method
        bound = functools.partial(self._method, instance)
        _latest.exit = weakref.ref(bound)
        return bound


if TYPE_CHECKING:

    def _block_exit(method: Documented) -> Documented: ...

else:
    _block_exit = _BlockExit


class _Once:
    """Releases a lock or lease exactly once, even if an interrupted thread submits the release a second time."""

    def __init__(self, release: Callable[..., Coroutine[Any, Any, Any]], *arguments: object) -> None:
        self._pending = [functools.partial(release, *arguments)]

    async def run(self) -> Any:
        return await self._pending.pop()() if self._pending else None


class _Resource(Wrapper[Inner]):
    """A lease, lock or election, which can be held for the duration of a `with` block."""

    def __repr__(self) -> str:
        with called_here():
            return repr(self._inner)

    def _block_is_open(self) -> Callable[[], bool]:
        """Return a function that checks whether the `with` block that is being entered can still be left.

        Without a `with` statement, as in an ExitStack, that is the case for as long as this object is reachable.
        """
        bound = vars(_latest).pop("exit", lambda: None)()
        anchor = weakref.ref(bound if bound is not None and bound.args[0] is self else self)
        return lambda: anchor() is not None


def _releasing(method: Callable[[Any], Coroutine[Any, Any, Result]]) -> Callable[[_Resource[Any]], Result]:
    """Return a blocking version of an asyncio method that releases a lock or lease, and does so even if interrupted."""

    @documented_like(method)
    @functools.wraps(method)
    def call(self: _Resource[Any]) -> Any:
        release = None
        try:
            release = _Once(method, self._inner)
            return self._portal.complete(release.run())
        except BaseException:
            self._portal.start((release or _Once(method, self._inner)).run())
            raise

    return call


def cancelling(method: Callable[[Any], None]) -> Callable[[Wrapper[Any]], None]:
    """Return a version of an asyncio object's `cancel` method that is ordered after the calls already submitted."""

    async def cancel(inner: object) -> None:
        method(inner)

    @functools.wraps(method)
    def call(self: Wrapper[Any]) -> None:
        self._portal.start(cancel(self._inner))

    return call


def _forwarded(name: str) -> Any:
    """Return a property that forwards reads and writes of the attribute `name` to the underlying asyncio lock."""
    return property(
        lambda self: getattr(self._inner, name),
        lambda self, value: setattr(self._inner, name, value),
        doc=f"The `{name}` argument of `Client.lock`.",
    )


@documented_like(lease.Lease)
class Lease(_Resource[lease.Lease]):
    renew = blocking_method(lease.Lease.renew)
    revoke = _releasing(lease.Lease.revoke)

    @documented_like(lease.Lease.grant)
    def grant(self, *, renew: bool = True, timeout: Duration | None = None) -> None:
        site = CallSite()
        try:
            site.keeps_alive = self._portal
            return self._portal.run(self._inner._grant(site, renew, timeout))
        except BaseException:
            self._portal.start(self._inner._undo(site))
            raise

    @property
    @documented_like(lease.Lease.id)
    def id(self) -> int:
        return self._inner.id

    @property
    @documented_like(lease.Lease.ttl)
    def ttl(self) -> float:
        return self._inner.ttl

    @property
    @documented_like(lease.Lease.lost)
    def lost(self) -> bool:
        return self._inner.lost

    def __enter__(self) -> Self:
        site = CallSite(is_block=True, is_open=self._block_is_open())
        try:
            self._portal.run(self._inner._grant(site))
            return self
        except BaseException:
            self._portal.start(self._inner._undo(site))
            raise

    @_block_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with logging_failure(unless=error is None):
            self.revoke()


class _Locking(_Resource[Inner]):
    """The base class of the synchronous `Lock` and `Election`, which makes them usable in a `with` statement."""

    @property
    def _lock(self) -> locks.BaseLock:
        inner = self._inner
        assert isinstance(inner, locks.BaseLock | election.Election)
        return inner if isinstance(inner, locks.BaseLock) else inner.lock

    def __bool__(self) -> bool:
        """Return whether the caller holds the lock or the leadership, as far as the client knows."""
        with called_here():
            return bool(self._inner)

    def __enter__(self) -> Self:
        site = CallSite(is_block=True, is_open=self._block_is_open())
        try:
            self._portal.run(self._lock._enter(site))
            return self
        except BaseException:
            self._portal.start(self._lock._undo(site))
            raise

    @_block_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        release = None
        try:
            release = _Once(self._lock._leave, CallSite())
            with logging_failure(unless=self._lock.raise_on_release_error and error is None):
                self._portal.complete(release.run())
        except BaseException:
            self._portal.start((release or _Once(self._lock._leave, CallSite())).run())
            raise


class BaseLock(_Locking[AnyLock]):
    """The methods that `Lock` shares with the permits of the recipes."""

    release = _releasing(locks.BaseLock.release)
    extend = blocking_method(locks.BaseLock.extend)
    reacquire = blocking_method(locks.BaseLock.reacquire)
    owned = blocking_method(locks.BaseLock.owned)
    cancel = cancelling(locks.BaseLock.cancel)

    timeout: float = _forwarded("timeout")
    sleep: float | None = _forwarded("sleep")
    blocking: bool = _forwarded("blocking")
    blocking_timeout: float | None = _forwarded("blocking_timeout")
    thread_local: bool = _forwarded("thread_local")
    raise_on_release_error: bool = _forwarded("raise_on_release_error")

    @documented_like(locks.Lock.acquire)
    def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: Duration | None = None,
        *more: Any,
        sleep: float | None = None,
        token: Bytes | None = None,
    ) -> bool:
        if len(more) > 2:
            raise TypeError(f"acquire() takes at most 4 positional arguments; got {2 + len(more)}")
        if more:  # The order of redis-py's synchronous lock is sleep, blocking, blocking_timeout, token.
            blocking = None if blocking_timeout is None else bool(blocking_timeout)
            blocking_timeout, token = (*more, token)[:2]
        site = CallSite()
        try:
            site.keeps_alive = self._portal
            return self._portal.run(self._inner._acquire(site, blocking, blocking_timeout, token))
        except BaseException:
            self._portal.start(self._inner._undo(site))
            raise

    @property
    @documented_like(locks.Lock.name)
    def name(self) -> str:
        return self._inner.name

    @property
    @documented_like(locks.Lock.token)
    def token(self) -> int:
        with called_here():
            return self._inner.token

    @property
    @documented_like(locks.Lock.fence)
    def fence(self) -> tuple[bytes, int]:
        with called_here():
            return self._inner.fence


@documented_like(locks.Lock)
class Lock(BaseLock[locks.Lock]):
    locked = blocking_method(locks.Lock.locked)
    contenders = blocking_method(locks.Lock.contenders)
    info = blocking_method(locks.Lock.info)
    release_by_force = blocking_method(locks.Lock.release_by_force)


@documented_like(election.Election)
class Election(_Locking[election.Election]):
    proclaim = blocking_method(election.Election.proclaim)
    resign = _releasing(election.Election.resign)
    leader = blocking_method(election.Election.leader)
    cancel = cancelling(election.Election.cancel)

    @property
    @documented_like(election.Election.fence)
    def fence(self) -> tuple[bytes, int]:
        with called_here():
            return self._inner.fence

    @property
    def lock(self) -> Lock:
        """The lock that the election's leader holds. Read its `token` to fence the writes to another system."""
        return Lock(self._portal, self._inner.lock)

    @documented_like(election.Election.campaign)
    def campaign(self, value: Bytes | None = None, *, blocking_timeout: Duration | None = None) -> None:
        site = CallSite()
        try:
            site.keeps_alive = self._portal
            return self._portal.run(self._inner._campaign(site, value, blocking_timeout))
        except BaseException:
            self._portal.start(self._lock._undo(site))
            raise

    @documented_like(election.Election.observe)
    def observe(self, timeout: Duration | None = None) -> Iterator[bytes | None]:
        observation = election.Observation(self._inner, timeout)
        while (change := self._portal.run(observation.next())) is not None:
            yield change[1]

    @overload
    def next_leader(self, seen: int) -> tuple[int, bytes | None]: ...

    @overload
    def next_leader(self, seen: int, timeout: Duration | None) -> tuple[int, bytes | None] | None: ...

    @documented_like(election.Election.next_leader)
    def next_leader(self, seen: int, timeout: Duration | None = None) -> tuple[int, bytes | None] | None:
        return self._portal.run(self._inner.next_leader(seen, timeout))
