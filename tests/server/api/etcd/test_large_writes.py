"""A write whose response exceeds the limits of the state machine returns the same response as a small one."""

import asyncio
import json
from random import Random
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.api.etcd.errors import EtcdError, Known
from ostraka_server.api.etcd.http.encoding import encode
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.large.parts import Parted, whole
from ostraka_server.replica.calls.call import NODE, acting_as
from ostraka_server.rules.commands import prefix_limits
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.api.etcd.large_responses import KEYS, MIB, TOO_LARGE, after_each_command, filled
from tests.server.api.etcd.lone_services import ALL, Services, error_of
from tests.server.services.access.guarded_node import GuardedNode

LEASE = 7


def without_effect(random: Random, key: bytes) -> dict[str, Any]:
    """Return an operation that could write, but changes nothing. It does not advance the revision."""
    absent = key + b"-"
    range_end = random.choice((b"", key + b".", absent, key))  # One key, and a vacant, an empty and a reversed range.
    delete = {"request_delete_range": {"key": absent, "range_end": range_end, "prev_kv": random.random() < 0.7}}
    untaken = {"request_txn": {"compare": [{"key": absent}], "failure": [{"request_put": {"key": key + b"+"}}]}}
    return random.choice((delete, delete, untaken, {"request_txn": {}}))


def random_operation(random: Random, depth: int, effective_share: float) -> dict[str, Any]:
    key, end = (b"%02d" % number for number in sorted(random.choices(range(KEYS + 3), k=2)))
    prev_kv, span = random.random() < 0.7, {"key": key, "range_end": random.choice((b"", end, end, b"\0"))}
    match random.randrange(7 if depth else 6):
        case 0 | 1 | 2 if random.random() >= effective_share:
            return without_effect(random, key)
        case 0 | 1:
            options = random.choice(({"value": end}, {"value": end, "lease": LEASE}, {"ignore_value": True}))
            return {"request_put": {"key": key, "prev_kv": prev_kv, **options}}
        case 2:
            return {"request_delete_range": {**span, "prev_kv": prev_kv}}
        case 6:
            return {"request_txn": random_txn(random, depth - 1, effective_share)}
    options = random.choice(({}, {}, {"keys_only": True}, {"count_only": True}, {"min_mod_revision": 40}))
    order = {"sort_target": random.choice((0, 0, 0, 1, 2, 3, 4)), "sort_order": random.randrange(3)}
    limits = {"limit": random.choice((0, 0, 1, 3, 9)), "revision": random.choice((0, 0, 0, 0, 30))}
    return {"request_range": {**span, **options, **order, **limits}}


def random_txn(random: Random, depth: int, effective_share: float) -> dict[str, Any]:
    """Return a transaction. Only the share `effective_share` of its writes can change a key."""
    success, failure = (
        [random_operation(random, depth, effective_share) for _ in range(random.randrange(7))] for _ in range(2)
    )
    return {"compare": [{"key": b"%02d" % random.randrange(KEYS)}], "success": success, "failure": failure}


@pytest.mark.deep
@pytest.mark.parametrize(("seed", "count"), [(3, 6), *(pytest.param(n, 45, marks=pytest.mark.deep) for n in range(3))])
@virtual_time
async def test_rows_from_the_history_equal_those_of_the_state_machine(
    clock: VirtualClock, seed: int, count: int
) -> None:
    small, large, random, compared = await filled(clock), await filled(clock), Random(seed), 0
    for each in small, large:
        await each.grant(lease=LEASE)
    while compared < count:
        request = etcd.TxnRequest(**random_txn(random, 2, effective_share=(0, 0.5, 1)[compared % 3]))
        request.failure.add(request_range=ALL)
        large.rejections = [TOO_LARGE]
        calls = (each.kv.txn(request, EtcdRpc()) for each in (small, large))
        expected, response = await asyncio.gather(*calls, return_exceptions=True)
        large.rejections = []
        if isinstance(expected, EtcdError):
            assert isinstance(response, EtcdError) and response.message == expected.message
            continue
        assert isinstance(response, Parted) and isinstance(expected, etcd.TxnResponse)
        assert json.loads(b"".join(encode(response))) == json.loads(b"".join(encode(expected))), request
        assert whole(response) == expected, request
        compared += 1
        for number in random.sample(range(KEYS), 6):
            for each in small, large:
                await each.put(b"%02d" % number, b"%d" % compared * 40, lease=LEASE * (number % 2))


def enabled(clock: VirtualClock) -> Services:
    """Return services whose gateway knows the prefix, under which the limits are higher."""
    services = Services(clock)
    services.node.gateway._etcd_prefix = lambda: services.keyspace.prefix
    return services


async def with_5_mib(clock: VirtualClock, node: GuardedNode | None = None, **limits: int) -> Services:
    services = Services(clock, node=node, **limits)
    with acting_as(NODE):
        for number in range(5):
            await services.put(b"%d" % number, bytes([number]) * MIB)
    return services


@virtual_time
async def test_a_delete_returns_5_mib_of_previous_values(clock: VirtualClock) -> None:
    services = await with_5_mib(clock)
    before = await services.range(**ALL)
    done = await services.delete(**ALL, prev_kv=True)
    after = await services.range(**ALL)
    assert (done.deleted, done.prev_kvs, done.header, after.count) == (5, before.kvs, after.header, 0)
    assert after.header.revision == before.header.revision + 1


@virtual_time
async def test_large_values_are_compared_replaced_and_read_in_one_transaction(clock: VirtualClock) -> None:
    services, old, new = enabled(clock), b"o" * (3 * MIB // 2 - 100), b"n" * (3 * MIB // 2 - 100)
    revision = (await services.put(b"k", old)).header.revision
    get, put = {"request_range": {"key": b"k"}}, {"request_put": {"key": b"k", "value": new, "prev_kv": True}}
    compare = {"key": b"k", "target": "MOD", "mod_revision": revision}
    first, replaced, last = (await services.txn(compare=[compare], success=[get, put, get])).responses
    rows = first.response_range.kvs[0], replaced.response_put.prev_kv, last.response_range.kvs[0]
    assert [(row.value, row.version) for row in rows] == [(old, 1), (old, 1), (new, 2)]


@pytest.mark.parametrize("cause", ["compaction", "size"])
@virtual_time
async def test_a_write_whose_rows_cannot_be_read_is_reported_as_applied(clock: VirtualClock, cause: str) -> None:
    services = await with_5_mib(clock, response_bytes_max=4 * MIB if cause == "size" else 9 * MIB)
    revision = (await services.range(b"x")).header.revision + 1
    if cause == "compaction":
        after_each_command(services, lambda: services.node.submit(Command(compact={"revision": revision})))
    error = await error_of(services.delete(**ALL, prev_kv=True))
    assert error.code == Status.UNAVAILABLE and f"was applied at revision {revision}" in error.message
    assert await services.keys(**ALL) == []


@virtual_time
async def test_previous_values_need_the_permission_to_read(clock: VirtualClock) -> None:
    services = await with_5_mib(clock, node := GuardedNode(clock))
    with acting_as(node.caller("b")):
        assert (await error_of(services.delete(**ALL, prev_kv=True))).message == Known.PERMISSION_DENIED.message
    with acting_as(node.caller("a")):
        assert len((await services.delete(**ALL, prev_kv=True)).prev_kvs) == 5


@pytest.mark.deep
@virtual_time
async def test_nested_transactions_are_counted_as_in_etcd(clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    services = enabled(clock)
    nested = [{"success": [{"request_put": {"key": b"%d/%d" % (i, j)}} for j in range(64)]} for i in range(64)]
    assert (await services.txn(success=[{"request_txn": each} for each in nested])).succeeded
    assert (await services.range(**ALL, count_only=True)).count == 64 * 64
    (flat,) = services.node.submit(Command(txn={"then": [{"get": {"key": b"a/k"}}] * 129}))
    assert flat.error.detail.reason == Reason.TOO_LARGE
    monkeypatch.setattr(prefix_limits, "NESTED_OPERATIONS_MAX", 150)
    error = await error_of(services.txn(success=[{"request_txn": each} for each in nested[:3]]))
    assert error.reason == Reason.TOO_LARGE
