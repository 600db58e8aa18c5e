"""Finds the locks and leases in the cluster that are behind an object which a program can hold."""

from __future__ import annotations

from ostraka._blocking.loop_thread import called_here
from ostraka._codec import lease_id, name_and_token
from ostraka.election import Election
from ostraka.locks import BaseLock, LockHold
from ostraka.recipes.permit import Permit
from ostraka.recipes.queue import Job
from ostraka.recipes.rwlock import ReadWriteLock


def fences_of(held: object) -> list[tuple[bytes, int]] | None:
    """Return the name and token of each lock behind `held`, or None if it is a job, a lease or a lease's id.

    For a lock object, this is the caller's acquisition, or those of all threads and tasks if the caller has none.
    """
    inner = getattr(held, "_inner", held)
    if isinstance(inner, ReadWriteLock):
        locks: list[BaseLock] = [inner.read(), inner.write()]
    elif isinstance(inner, BaseLock | Election):
        locks = [inner.lock if isinstance(inner, Election) else inner]
    elif isinstance(held, tuple) or hasattr(held, "fence"):
        return [name_and_token(held)]
    else:
        return None
    with called_here():
        own = [hold for lock in locks if (hold := lock._find()) is not None]
    return [(hold.held.key, hold.lock_token) for hold in own or _all_holds(locks)]


def _all_holds(locks: list[BaseLock]) -> list[LockHold]:
    covered = [hold for lock in locks if isinstance(lock, Permit) for hold in lock._covered]
    return [*(hold for lock in locks for hold in list(lock._holds.values())), *covered]


def lease_of(held: object) -> int:
    """Return the id of a lease, or of the lease of a job's claim. Raises TypeError for any other object."""
    inner = getattr(held, "_inner", held)
    try:
        return inner._claim.held.id if isinstance(inner, Job) else lease_id(held)
    except TypeError:
        raise TypeError(f"expected a lock, a permit, an election, a job or a lease; got {held!r:.100}") from None
