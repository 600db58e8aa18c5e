"""Semaphores, read-write locks, barriers and registrations for threads. They wrap the asyncio classes."""

from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Self

from ostraka._aio.recipes import permit, registration, rwlock, semaphore
from ostraka._blocking.generated.recipes import BarrierMethods, PermitMethods, ReadWriteLockMethods, RegistrationMethods
from ostraka._blocking.locks import BaseLock
from ostraka._blocking.loop.portal import Portal, called_here
from ostraka._protocol.codec import Duration
from ostraka._util.public import public
from ostraka.errors import ClientClosed

__all__ = ["Barrier", "Permit", "ReadWriteLock", "Registration", "Semaphore"]


@public("ostraka")
class Permit(PermitMethods, BaseLock[permit.Permit]):
    """A semaphore, or the read or write side of a read-write lock.

    It is acquired, owned, renewed, released and passed as `fence=` like a `Lock`. Its `token` is higher than that of
    every contender that came earlier.
    """


@public("ostraka")
class Semaphore(Permit):
    """A named semaphore that has at most `limit` holders in the whole cluster. Get one from `Client.semaphore`.

    Waiters are admitted in the order of their requests. A permit is acquired, owned, renewed, released and passed as
    `fence=` like a `Lock`. An owner may take several permits; `release`, `token` and `fence` refer to its latest one.

    Example:
        with client.semaphore("exports", 3) as permit:
            client.put("exports/17", "running", fence=permit)
    """

    _inner: semaphore.Semaphore

    @property
    def limit(self) -> int:
        """The maximum number of holders."""
        return self._inner.limit


@public("ostraka")
class ReadWriteLock(ReadWriteLockMethods):
    """A named lock that is held by any number of readers or by one writer. Get one from `Client.rwlock`.

    Waiters are admitted in the order of their requests, so a reader waits behind a waiting writer, and neither side
    starves. A holder cannot upgrade or downgrade the lock, and gets `LockError` if it waits for either side without a
    time limit. A reader's further attempt that has a time limit or does not block can succeed, and then counts as
    another reader, which must be released too.

    Example:
        catalog = client.rwlock("catalog")
        with catalog.write():
            client.put("catalog/apples", "12")
    """

    def __init__(self, portal: Portal, inner: rwlock.ReadWriteLock) -> None:
        """Wrap an asyncio read-write lock. Applications use `Client.rwlock` instead."""
        super().__init__(portal, inner)
        self._read = Permit(portal, inner.read())
        self._write = Permit(portal, inner.write())

    def __repr__(self) -> str:
        with called_here():
            return repr(self._inner)

    def read(self) -> Permit:
        """Return the shared side of the lock, without acquiring it. Every call returns the same object."""
        return self._read

    def write(self) -> Permit:
        """Return the exclusive side of the lock, without acquiring it. Every call returns the same object."""
        return self._write


@public("ostraka")
class Barrier(BarrierMethods):
    """A named barrier that opens each time `parties` callers are waiting at it. Get one from `Client.barrier`.

    Callers pass in the order of their arrival, in rounds of exactly `parties`. Threads and tasks can share one object,
    and each call of `wait` is one party.

    Example:
        client.barrier("shards-loaded", 3).wait(timeout=60)
    """

    def __repr__(self) -> str:
        return repr(self._inner)


@public("ostraka")
class Registration(RegistrationMethods):
    """A key that exists while this process runs and can reach the cluster. Get one from `Client.register`.

    After an outage, a pause, a revocation or a delete, the client writes the key again with its latest value. This
    continues until the registration or its client is closed, even if the program keeps no reference to it.
    `bool(registration)` is the same as `registered`.

    Example:
        with client.register("services/api/7", "10.0.0.7:8080", ttl=10) as registration:
            registration.update("10.0.0.7:8081")

    Leaving the block closes the registration. An outage is then logged instead of raised, because the key expires
    anyway. So is any other failure to close, if the block has raised an exception.
    """

    def __init__(self, portal: Portal, inner: registration.Registration) -> None:
        """Write the key. Applications use `Client.register` instead."""
        super().__init__(portal, inner)
        inner._warns_if_dropped = False
        try:
            portal.run(inner._start(keeps_alive=portal))
        except BaseException:
            portal.start(inner.close())  # A signal handler may have interrupted a call that has succeeded.
            raise

    def __repr__(self) -> str:
        return repr(self._inner)

    def __bool__(self) -> bool:
        return self.registered

    def __enter__(self) -> Self:
        self._inner._check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._inner._leaving_block(error):
            self.close()

    def close_on_sigterm(self, timeout: Duration = 2.0) -> None:
        """On SIGTERM, close the registration, and then run the signal's previous handler.

        A server is then no longer listed when it begins to drain its requests. Call this after the server has installed
        its own handler. Without a previous handler, the signal ends the process as usual. Python handles signals only
        on the main thread, so on any other thread this logs a warning and has no effect.

        Args:
            timeout: The longest delay of the previous handler in seconds. During an outage, the key expires instead.

        Raises:
            RuntimeError: The registration is closed, or has not started.
        """

        def close_and_call(seconds: float, on_done: Callable[[], None]) -> None:
            try:
                with suppress(ClientClosed):
                    self._portal.run(self._inner._close_within(seconds))
            finally:
                on_done()

        self._inner._check_started()
        self._inner._on_sigterm(close_and_call, timeout)
