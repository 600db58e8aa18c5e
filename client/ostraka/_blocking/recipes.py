"""Semaphores, read-write locks and barriers for threads. They wrap the asyncio classes, as in `locks.py`."""

from __future__ import annotations

from ostraka._blocking.generated.recipes import BarrierMethods, PermitMethods, ReadWriteLockMethods
from ostraka._blocking.locks import BaseLock
from ostraka._blocking.loop_thread import Portal, called_here
from ostraka.recipes import permit, rwlock, semaphore

__all__ = ["Barrier", "Permit", "ReadWriteLock", "Semaphore"]


class Permit(PermitMethods, BaseLock[permit.Permit]):
    """A semaphore, or the read or write side of a read-write lock.

    It is acquired, owned, renewed, released and passed as `fence=` like a `Lock`. Its `token` is higher than that of
    every contender that came earlier.
    """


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


class ReadWriteLock(ReadWriteLockMethods):
    """A named lock that is held by any number of readers or by one writer. Get one from `Client.rwlock`.

    Waiters are admitted in the order of their requests, so a reader waits behind a waiting writer, and neither side
    starves. A holder cannot upgrade or downgrade the lock, and gets `LockError` if it waits for either side without a
    time limit. A reader's further attempt that has a time limit or does not block can succeed, and then counts as
    another reader, which must be released too.

    Example:
        catalog = client.rwlock("catalog")
        with catalog.write() as permit:
            client.put("catalog/apples", "12", fence=permit)
    """

    def __init__(self, portal: Portal, inner: rwlock.ReadWriteLock) -> None:
        """Wrap an asyncio read-write lock. Applications use `Client.rwlock` instead."""
        super().__init__(portal, inner)
        self._read, self._write = Permit(portal, inner.read()), Permit(portal, inner.write())

    def __repr__(self) -> str:
        with called_here():
            return repr(self._inner)

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._inner.name

    def read(self) -> Permit:
        """Return the shared side of the lock, without acquiring it. Every call returns the same object."""
        return self._read

    def write(self) -> Permit:
        """Return the exclusive side of the lock, without acquiring it. Every call returns the same object."""
        return self._write


class Barrier(BarrierMethods):
    """A named barrier that opens each time `parties` callers are waiting at it. Get one from `Client.barrier`.

    Callers pass in the order of their arrival, in rounds of exactly `parties`. Threads and tasks can share one object,
    and each call of `wait` is one party.

    Example:
        client.barrier("shards-loaded", 3).wait(timeout=60)
    """

    def __repr__(self) -> str:
        return repr(self._inner)

    @property
    def name(self) -> str:
        """The name of the barrier."""
        return self._inner.name

    @property
    def parties(self) -> int:
        """The number of callers that pass together."""
        return self._inner.parties
