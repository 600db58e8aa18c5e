"""Ostraka's own API through the stubs that gRPC generates, as programs in other languages use it."""

from collections.abc import Callable
from typing import Any

import grpc

from bench.survey.catalog import ETCD, LINEAR, row
from bench.survey.etcd_client import ANY_MESSAGE_SIZE, end_of
from bench.survey.rows.queues import NO_GROUPS, NO_KEYS, cycle, group_name, start_job
from bench.survey.rows.transactions import ONE_SHARD, hot_keys
from bench.survey.side import VALUE, Side, in_threads
from ostraka.v1 import (
    kv_pb2,
    kv_pb2_grpc,
    lock_pb2,
    lock_pb2_grpc,
    queue_pb2,
    queue_pb2_grpc,
    watch_pb2,
    watch_pb2_grpc,
)
from ostraka_server.wire import etcd_pb2 as pb

PAGE_KEYS = 500


def _stub(side: Side, create: Callable[[grpc.Channel], Any]) -> Any:
    """Return a stub that calls the leader."""
    leader = side.client.shards().shards[0].leader_address
    return create(side.cleanup.enter_context(grpc.insecure_channel(leader, ANY_MESSAGE_SIZE)))


def read_pages(call: Callable[[Any], Any], request: Any) -> None:
    """Read a range in pages of one revision, through either API."""
    request.limit = PAGE_KEYS
    while (page := call(request)).more:
        request.key = page.kvs[-1].key + b"\0"
        request.revision = request.revision or page.header.revision


@row(30, LINEAR, ETCD)
def put_and_get(side: Side, count: int) -> None:
    stub: Any = None if side.is_etcd else _stub(side, kv_pb2_grpc.KVStub)
    with side.writing():
        for key, value in side.items(count):
            if side.is_etcd:
                side.put(key, value)
                side.etcd.get(key)
            else:
                stub.Put(kv_pb2.PutRequest(key=key, value=value))
                stub.Get(kv_pb2.GetRequest(key=key))


@row(3000, LINEAR, ETCD)
def range_in_pages(side: Side, count: int) -> None:
    side.fill(side.items(count))
    call = side.etcd.range if side.is_etcd else _stub(side, kv_pb2_grpc.KVStub).Range
    request = (pb.RangeRequest if side.is_etcd else kv_pb2.RangeRequest)(key=side.prefix, range_end=end_of(side.prefix))
    with side.reading():
        read_pages(call, request)


@row(20, LINEAR, ETCD)
def watch_streams(side: Side, count: int) -> None:
    if side.is_etcd:
        streams = [side.etcd_watches([side.prefix]).events for _ in range(count)]
    else:
        watch = _stub(side, watch_pb2_grpc.WatchStub).Watch
        calls = [watch(watch_pb2.WatchRequest(key=side.prefix, range_end=end_of(side.prefix))) for _ in range(count)]
        for call in calls:
            next(call)
        streams = [(event for response in call for event in response.events) for call in calls]

    with side.writing():
        for _ in range(20):
            side.put(side.prefix)
            for events in streams:
                next(events)


@row(10, LINEAR, "the SDK")
def queue(side: Side, count: int) -> None:
    stub = _stub(side, queue_pb2_grpc.QueueStub)
    name = side.name.encode()
    with side.writing():
        if side.is_baseline:
            cycle(side.client.queue(side.name), count)
            return
        for number in range(count):
            stub.Put(queue_pb2.PutJobRequest(queue=name, value=VALUE))
            request = queue_pb2.TakeJobsRequest(queue=name, id=1000 * count + number + 1, wait_ms=1000, ttl_ms=10_000)
            (job,) = stub.Take(request).jobs
            stub.Acknowledge(queue_pb2.AcknowledgeJobRequest(receipt=job.receipt))


@row(200, LINEAR, "plain puts")
def appends_of_16_threads(side: Side, count: int) -> None:
    stub = _stub(side, kv_pb2_grpc.KVStub)
    keys = side.keys(count)
    append = kv_pb2.TxnRequest(then=[kv_pb2.Operation(append=kv_pb2.AppendRequest(prefix=side.prefix, value=VALUE))])

    def write(number: int) -> object:
        return stub.Put(kv_pb2.PutRequest(key=keys[number], value=VALUE)) if side.is_baseline else stub.Txn(append)

    with side.writing():
        in_threads(16, count, write)


@row(200, LINEAR, "no fence")
def fenced_puts_of_16_threads(side: Side, count: int) -> None:
    lock = side.cleanup.enter_context(side.client.lock(side.name))
    fences = [lock_pb2.Fence(name=side.name.encode(), token=lock.token)]
    puts = [kv_pb2.PutRequest(key=key, value=value) for key, value in side.items(count)]
    requests = puts if side.is_baseline else [lock_pb2.FencedRequest(fences=fences, put=put) for put in puts]
    call = _stub(side, kv_pb2_grpc.KVStub).Put if side.is_baseline else _stub(side, lock_pb2_grpc.LockStub).Write
    with side.writing():
        in_threads(16, count, lambda number: call(requests[number]))


@row(100, LINEAR, ONE_SHARD, new_cluster=True)
def hot_keys_in_2_shards_with_16_threads(side: Side, count: int) -> None:
    increments = [kv_pb2.Operation(increment=kv_pb2.IncrementRequest(key=key, by=1)) for key in hot_keys(side)]
    stub = _stub(side, kv_pb2_grpc.KVStub)
    with side.writing():
        in_threads(16, count, lambda _: stub.Txn(kv_pb2.TxnRequest(then=increments)))


@row(100, LINEAR, NO_GROUPS)
def enqueue_into_groups_with_16_threads(side: Side, count: int) -> None:
    stub = _stub(side, queue_pb2_grpc.QueueStub)
    put = queue_pb2.PutJobRequest(queue=side.name.encode(), value=VALUE)
    groups = [group_name(side, number % 10) or b"" for number in range(count)]
    requests = [queue_pb2.EnqueueJobRequest(put=put, group=group) for group in groups]
    with side.writing():
        in_threads(16, count, lambda number: stub.Enqueue(requests[number]))


@row(100, LINEAR, NO_KEYS)
def enqueue_a_successor_with_16_threads(side: Side, count: int) -> None:
    """The first call adds the successor of a running job, and that successor absorbs the other calls."""
    start_job(side)
    stub = _stub(side, queue_pb2_grpc.QueueStub)
    key = b"" if side.is_baseline else b"key"
    put = queue_pb2.PutJobRequest(queue=side.name.encode(), value=VALUE, deduplication_key=key)
    with side.writing():
        in_threads(16, count, lambda _: stub.Enqueue(queue_pb2.EnqueueJobRequest(put=put)))
