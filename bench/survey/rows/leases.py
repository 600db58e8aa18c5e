"""Leases, keys with a TTL, and registrations."""

import asyncio
from collections.abc import Callable
from functools import partial

from bench.survey.catalog import ETCD, LINEAR, row
from bench.survey.etcd_client import LEASE_TTL_S
from bench.survey.side import Items, Side
from ostraka_server.wire import etcd_pb2 as pb


def _grant(side: Side) -> tuple[Callable[[Items], object], Callable[[], object]]:
    """Grant a lease. Return a function that attaches keys to it, and one that revokes it."""
    if side.is_etcd:
        (identity,) = side.etcd.grant()
        return partial(side.etcd.put_many, lease=identity), partial(side.etcd.lease_revoke, pb.LeaseId(ID=identity))
    lease = side.client.lease(LEASE_TTL_S)
    lease.grant()
    return partial(side.client.put_many, lease=lease), lease.revoke


@row(10, LINEAR, ETCD)
def grant_put_revoke(side: Side, count: int) -> None:
    with side.writing():
        for _ in range(count):
            if side.is_etcd:
                identity = side.etcd.lease_grant(pb.LeaseGrantRequest(TTL=LEASE_TTL_S)).ID
                side.etcd.put(pb.PutRequest(key=side.prefix, lease=identity))
                side.etcd.lease_revoke(pb.LeaseId(ID=identity))
            else:
                with side.client.lease(LEASE_TTL_S) as lease:
                    side.client.put(side.prefix, b"", lease=lease)


@row(1000, LINEAR, "no TTL")
def put_many_with_ttl(side: Side, count: int) -> None:
    with side.writing():
        side.client.put_many(side.items(count), ttl=None if side.is_baseline else LEASE_TTL_S)


@row(1000, LINEAR, ETCD)
def attach_keys(side: Side, count: int) -> None:
    attach, revoke = _grant(side)
    with side.writing():
        attach(side.items(count))
    revoke()


@row(1000, LINEAR, ETCD)
def revoke_with_keys(side: Side, count: int) -> None:
    attach, revoke = _grant(side)
    attach(side.items(count))
    with side.writing():
        revoke()


@row(500, LINEAR, ETCD, new_cluster=True)
def list_(side: Side, count: int) -> None:
    if side.is_etcd:
        side.etcd.grant(count)
    else:
        side.client.put_many(side.items(count), ttl=LEASE_TTL_S)
    list_leases = partial(side.etcd.lease_leases, pb.Empty()) if side.is_etcd else side.client.leases
    with side.reading():
        for _ in range(3):
            list_leases()


@row(100, LINEAR)
async def keep_alive_for_3_s(side: Side, count: int) -> None:
    leases = [side.aio.lease(3) for _ in range(count)]
    await asyncio.gather(*(lease.grant() for lease in leases))
    with side.reading():
        await asyncio.sleep(3)
    await asyncio.gather(*(lease.revoke() for lease in leases))


@row(50, LINEAR)
async def register(side: Side, count: int) -> None:
    registrations = [side.aio.register(key, value) for key, value in side.items(count)]
    with side.writing():
        await asyncio.gather(*(each.__aenter__() for each in registrations))
        await asyncio.gather(*(each.close() for each in registrations))
