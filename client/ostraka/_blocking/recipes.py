"""Semaphores, read-write locks and barriers for threads. They wrap the asyncio classes, as in `locks.py`."""

from __future__ import annotations

from ostraka._blocking.locks import BaseLock, cancelling
from ostraka._blocking.loop_thread import Portal, called_here
from ostraka._blocking.wrapping import Wrapper, blocking_method, documented_like
from ostraka.recipes import barrier, permit, rwlock, semaphore

__all__ = ["Barrier", "Permit", "ReadWriteLock", "Semaphore"]


@documented_like(permit.Permit)
class Permit(BaseLock[permit.Permit]):
    locked = blocking_method(permit.Permit.locked)
    holders = blocking_method(permit.Permit.holders)
    contenders = blocking_method(permit.Permit.contenders)


@documented_like(semaphore.Semaphore)
class Semaphore(Permit):
    _inner: semaphore.Semaphore

    @property
    @documented_like(semaphore.Semaphore.limit)
    def limit(self) -> int:
        return self._inner.limit


@documented_like(rwlock.ReadWriteLock)
class ReadWriteLock(Wrapper[rwlock.ReadWriteLock]):
    holders = blocking_method(rwlock.ReadWriteLock.holders)
    contenders = blocking_method(rwlock.ReadWriteLock.contenders)
    cancel = cancelling(rwlock.ReadWriteLock.cancel)

    def __init__(self, portal: Portal, inner: rwlock.ReadWriteLock) -> None:
        """Wrap an asyncio read-write lock. Applications use `Client.rwlock` instead."""
        super().__init__(portal, inner)
        self._read, self._write = Permit(portal, inner.read()), Permit(portal, inner.write())

    def __repr__(self) -> str:
        with called_here():
            return repr(self._inner)

    @property
    @documented_like(rwlock.ReadWriteLock.name)
    def name(self) -> str:
        return self._inner.name

    @documented_like(rwlock.ReadWriteLock.read)
    def read(self) -> Permit:
        return self._read

    @documented_like(rwlock.ReadWriteLock.write)
    def write(self) -> Permit:
        return self._write


@documented_like(barrier.Barrier)
class Barrier(Wrapper[barrier.Barrier]):
    wait = blocking_method(barrier.Barrier.wait)
    cancel = cancelling(barrier.Barrier.cancel)

    def __repr__(self) -> str:
        return repr(self._inner)

    @property
    @documented_like(barrier.Barrier.name)
    def name(self) -> str:
        return self._inner.name

    @property
    @documented_like(barrier.Barrier.parties)
    def parties(self) -> int:
        return self._inner.parties
