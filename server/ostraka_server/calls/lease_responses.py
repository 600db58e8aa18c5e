"""Builds the API responses for leases and locks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

from ostraka.v1.common_pb2 import KeyValue, ResponseHeader
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.lease_pb2 import LeaseInfo
from ostraka.v1.lock_pb2 import LockInfo, LockOwner, LocksRequest
from ostraka_server.machine import Claim, Lessor, Lock, lock_status
from ostraka_server.machine.lease.leases import Lease

PAGE_MAX = 1000
KEYS_MAX = 1000
WAITERS_MAX = 100
"""The maximum numbers of leases or locks in a page, of keys listed per lease, and of waiters listed per lock."""


_NUMBERS = {
    kind: [field.name for field in getattr(Reply(), kind).DESCRIPTOR.fields if field.name not in ("header", "shards")]
    for kind in ("grant", "revoke", "acquire", "release", "proclaim")
}


def fill_numbers(reply: Reply, kind: str, request: Any, numbers: Sequence[int]) -> ResponseHeader:
    """Fill in the response to a lease or lock command, and return its header for the caller to complete.

    Raises KeyError if the response to `kind` does not consist of numbers.
    """
    if kind == "renew":
        reply.renew.remaining_ms.extend(numbers[: len(request.leases)])
        reply.renew.shards.extend(numbers[len(request.leases) :])
        return reply.renew.header
    if kind == "revoke":
        reply.revoke.shards.extend(numbers[2:])
    names, response = _NUMBERS[kind], getattr(reply, kind)
    for name, number in zip(names, numbers, strict=False):
        setattr(response, name, number)
    header: ResponseHeader = response.header
    return header


def fill_leasing(reply: Reply, kind: str, request: Any, lessor: Lessor, time_ms: int) -> ResponseHeader:
    """Fill in the response to a read of leases or locks at group time `time_ms`, and return its header."""
    if kind == "leases":
        found: Iterable[Lease] = lessor.leases.after(request.after)
        if request.lease:
            found = filter(None, (lessor.leases.get(request.lease),))
        page = list(islice(found, _limit(request.limit) + 1))
        reply.leases.more = len(page) > _limit(request.limit)
        for lease in page[: _limit(request.limit)]:
            _fill_lease(reply.leases.leases.add(), lease, time_ms)
        return reply.leases.header
    if kind == "locks":
        locks = list(islice(_asked_for(request, lessor), _limit(request.limit) + 1))
        reply.locks.more = len(locks) > _limit(request.limit)
        for lock in locks[: _limit(request.limit)]:
            _fill_lock(reply.locks.locks.add(), lock, lessor, time_ms)
        return reply.locks.header
    response, stands = reply.acquire, lock_status(lessor, request.name, request.owner)
    response.token, response.position, response.owner = stands.token, stands.position, request.owner
    response.remaining_ms = max(0, stands.remaining_ms - (time_ms - lessor.leases.time_ms)) if stands.token else 0
    return response.header


def tell_leases(kvs: Iterable[KeyValue], lessor: Lessor) -> None:
    """Set the `lease` field of each key that is attached to a lease. The keys must be from the current state."""
    attached = lessor.leases.attached
    for kv in kvs:
        if lease := attached.get(kv.key):
            kv.lease = lease


def _asked_for(request: LocksRequest, lessor: Lessor) -> Iterable[Lock]:
    if request.prefix or not request.name:
        return lessor.locks.all(request.name, request.after)
    return filter(None, (lessor.locks.get(request.name),))


def _limit(asked: int) -> int:
    return min(asked or PAGE_MAX, PAGE_MAX)


def _fill_lease(info: LeaseInfo, lease: Lease, time_ms: int) -> None:
    info.lease, info.ttl_ms, info.lock = lease.id, lease.ttl_ms, lease.lock
    info.remaining_ms = max(0, lease.deadline_ms - time_ms)
    info.keys.extend(islice(lease.keys, KEYS_MAX))
    info.key_count = len(lease.keys)


def _fill_lock(info: LockInfo, lock: Lock, lessor: Lessor, time_ms: int) -> None:
    info.name, info.revision, info.waiter_count = lock.name, lock.revision, len(lock.queue)
    if lock.holder is not None and (lease := lessor.leases.get(lock.holder.owner)) is not None:
        _fill_owner(info.holder, lock.holder, time_ms)
        info.holder.remaining_ms = max(0, lease.deadline_ms - time_ms)
    for claim in islice(lock.queue.values(), WAITERS_MAX):
        _fill_owner(info.waiters.add(), claim, time_ms)
    for claim in lock.past:
        _fill_owner(info.past.add(), claim, time_ms)


def _fill_owner(owner: LockOwner, claim: Claim, time_ms: int) -> None:
    owner.owner, owner.token, owner.ttl_ms, owner.lost = claim.owner, claim.token, claim.ttl_ms, claim.lost
    owner.by.MergeFromString(claim.by)
    owner.value = claim.value
    owner.waited_ms = max(0, (claim.held_ms if claim.token else time_ms) - claim.since_ms)
    owner.held_ms = max(0, (claim.ended_ms or time_ms) - claim.held_ms) if claim.token else 0
