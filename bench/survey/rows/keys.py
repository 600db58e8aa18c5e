"""Many or large keys, through the blocking SDK. `bench.unary` and `bench.python_clients` time the lone put and get."""

import asyncio
import os
import time
from contextlib import closing

from bench.survey.catalog import CONSTANT, ETCD, LINEAR, row
from bench.survey.etcd_client import EtcdClient, chunks, end_of
from bench.survey.side import Side
from ostraka import Client
from ostraka_server.wire import etcd_pb2 as pb


@row(30, LINEAR, ETCD)
def put_4kb(side: Side, count: int) -> None:
    with side.writing():
        for key, value in side.items(count, b"v" * 4000):
            side.put(key, value)


@row(100_000, LINEAR, ETCD)
def get_large(side: Side, size: int) -> None:
    side.put(side.prefix, os.urandom(size))
    get = side.etcd.get if side.is_etcd else side.client.get
    with side.reading():
        for _ in range(50):
            get(side.prefix)


@row(2000, LINEAR, ETCD)
def put_many(side: Side, count: int) -> None:
    with side.writing():
        side.fill(side.items(count))


@row(2000, LINEAR, ETCD)
def get_many(side: Side, count: int) -> None:
    side.fill(side.items(count))
    keys = side.keys(count)
    with side.reading():
        (side.etcd if side.is_etcd else side.client).get_many(keys)


@row(1000, LINEAR, ETCD)
def delete_many(side: Side, count: int) -> None:
    side.fill(side.items(count))
    keys = side.keys(count)
    with side.writing():
        if side.is_etcd:
            for chunk in chunks([pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key)) for key in keys]):
                side.etcd.txn(pb.TxnRequest(success=chunk))
        else:
            side.client.delete_many(keys)


def _delete_prefix(side: Side, count: int, *, atomic: bool = True, prev: bool = False) -> None:
    side.fill(side.items(count))
    with side.writing():
        if side.is_etcd:
            side.etcd.delete_range(pb.DeleteRangeRequest(key=side.prefix, range_end=end_of(side.prefix), prev_kv=prev))
        else:
            side.client.delete(prefix=side.prefix, atomic=atomic, prev=prev)


@row(3000, LINEAR, ETCD)
def delete_prefix(side: Side, count: int) -> None:
    _delete_prefix(side, count)


@row(3000, LINEAR, ETCD)
def delete_prefix_in_pages(side: Side, count: int) -> None:
    _delete_prefix(side, count, atomic=False)


@row(500, LINEAR, ETCD)
def delete_prefix_with_values(side: Side, count: int) -> None:
    _delete_prefix(side, count, prev=True)


@row(3, LINEAR, ETCD)
def connect_get_close(side: Side, count: int) -> None:
    with side.reading():
        for _ in range(count):
            with closing(EtcdClient(side.etcd.endpoint) if side.is_etcd else Client(side.nodes.endpoints)) as client:
                client.get(side.prefix)


@row(30, LINEAR, ETCD)
def bounded_counter(side: Side, count: int) -> None:
    """etcd needs a get and a compare-and-put."""
    side.put(side.prefix, b"0")
    with side.writing():
        for _ in range(count):
            if side.is_etcd:
                side.etcd.rewrite([side.prefix])
            else:
                side.client.increment(side.prefix, max=count)


@row(1000, LINEAR, "no bound")
async def bounded_counter_with_100_tasks(side: Side, count: int) -> None:
    async def increment() -> None:
        for _ in range(count // 100):
            await side.aio.increment(side.prefix, max=None if side.is_baseline else count)

    with side.writing():
        await asyncio.gather(*(increment() for _ in range(100)))


@row(5, CONSTANT, "no quotas", new_cluster=True)
def put_many_with_quotas(side: Side, quotas: int) -> None:
    if not side.is_baseline:
        for prefix in (side.prefix, *(b"quota%d/" % number for number in range(quotas))):
            side.client.set_quota(prefix, 10**9)
        time.sleep(1)  # The nodes first count the keys of a new quota.
    with side.writing():
        side.fill(side.items(5000))
