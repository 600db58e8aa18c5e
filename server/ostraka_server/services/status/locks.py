"""Selects the locks that the status page lists."""

from collections.abc import Iterable
from heapq import nlargest

from ostraka.v1.cluster_pb2 import ContendedLock
from ostraka.v1.lock_pb2 import LockClient
from ostraka_server.replica.shard.group import Group

LOCKS_MAX = 20
"""The number of locks that are listed."""


def contended_locks(groups: Iterable[Group]) -> list[ContendedLock]:
    """Return the most contended locks of some local replicas."""
    held = []
    for group in groups:
        lessor = group.machine.lessor
        for lock in lessor.locks.most_contended(LOCKS_MAX):
            holder = lock.holder
            if holder is None:
                continue

            described = ContendedLock(
                name=lock.name,
                shard=group.shard,
                holder=client_name(LockClient.FromString(holder.by)),
                held_ms=max(0, lessor.leases.time_ms - holder.held_ms),
                waiters=len(lock.queue),
            )
            held.append(described)
    return most_contended(held)


def most_contended(locks: Iterable[ContendedLock]) -> list[ContendedLock]:
    """Return the `LOCKS_MAX` locks with the most waiters, and among equal ones those that have been held longest."""
    return nlargest(LOCKS_MAX, locks, key=lambda lock: (lock.waiters, lock.held_ms, lock.name))


def client_name(by: LockClient) -> str:
    """Format the holder of a lock, or a waiter, as `host:pid label`."""
    process = f"{by.host}:{by.pid}" if by.host else ""
    return f"{process} {by.label}".strip()
