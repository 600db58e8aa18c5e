"""The KV service validates, compares and responds as etcd does."""

import asyncio
import operator
from itertools import product
from typing import Any

import pytest

from ostraka_server.api.etcd.errors import Known
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.api.etcd.lone_services import ALL, Services, error_of


def put(key: bytes = b"k", **fields: Any) -> dict[str, Any]:
    return {"request_put": {"key": key, **fields}}


def get(key: bytes = b"k", **fields: Any) -> dict[str, Any]:
    return {"request_range": {"key": key, **fields}}


def nested(**fields: Any) -> dict[str, Any]:
    return {"request_txn": fields}


@pytest.mark.parametrize(
    ("operations", "expected"),
    [
        ([put(b"")], Known.EMPTY_KEY),
        ([get(b"")], Known.EMPTY_KEY),
        ([{"request_delete_range": {}}], Known.EMPTY_KEY),
        ([nested(compare=[{}])], Known.EMPTY_KEY),
        ([{}], Known.KEY_NOT_FOUND),
        ([get(sort_order=7)], Known.INVALID_SORT_OPTION),
        ([put(value=b"v", ignore_value=True, lease=1, ignore_lease=True)], Known.VALUE_PROVIDED),
        ([put(lease=1, ignore_lease=True)], Known.LEASE_PROVIDED),
        ([get(b"")] * 129, Known.TOO_MANY_OPERATIONS),
        ([get()] * 99 + [nested(failure=[get()] * 29)], Known.TOO_MANY_OPERATIONS),
        ([put(), put()], Known.DUPLICATE_KEY),
        ([nested(failure=[put(), {"request_delete_range": {"key": b"a", "range_end": b"z"}}])], Known.DUPLICATE_KEY),
        ([put(), put(), put(b"")], Known.EMPTY_KEY),
        ([put(value=bytes(3 << 19))], Known.REQUEST_TOO_LARGE),
        ([put(b"new"), put(ignore_value=True, lease=9)], Known.KEY_NOT_FOUND),
        ([put(b"new"), get(revision=9)], Known.FUTURE_REVISION),
        ([get(revision=9), put(lease=9)], Known.LEASE_NOT_FOUND),
        ([get(revision=9), nested(success=[put(ignore_lease=True)])], Known.KEY_NOT_FOUND),
    ],
)
@virtual_time
async def test_an_invalid_transaction_gets_etcds_first_error_and_changes_nothing(
    clock: VirtualClock, operations: list[Any], expected: Known
) -> None:
    services = Services(clock)
    error = await error_of(services.txn(success=operations))
    assert (error.code, error.message) == (expected.code, expected.message)
    assert (await services.range(**ALL)).header.revision == 1


@virtual_time
async def test_a_put_can_keep_the_value_or_the_lease(clock: VirtualClock) -> None:
    services = Services(clock)
    assert (await error_of(services.put(b"k", ignore_value=True))).message == Known.KEY_NOT_FOUND.message
    assert (await error_of(services.put(b"k", ignore_value=True, lease=-5))).message == Known.LEASE_NOT_FOUND.message
    await services.grant(lease=-5)
    await services.put(b"k", b"1")
    steps = [
        ({"ignore_value": True, "lease": -5}, (b"1", -5)),
        ({"value": b"2", "ignore_lease": True}, (b"2", -5)),
        ({"ignore_value": True, "ignore_lease": True}, (b"2", -5)),
        ({"ignore_value": True}, (b"2", 0)),
        ({"lease": -5}, (b"", -5)),
        ({}, (b"", 0)),
    ]
    for fields, expected in steps:
        (before,) = (await services.range(b"k")).kvs
        assert (await services.put(b"k", prev_kv=True, **fields)).prev_kv == before
        (after,) = (await services.range(b"k")).kvs
        assert (after.value, after.lease, after.version) == (*expected, before.version + 1)


@virtual_time
async def test_compares_treat_numbers_as_signed(clock: VirtualClock) -> None:
    services = Services(clock)
    for key, lease in (b"negative", -5), (b"positive", 5):
        await services.grant(lease=lease)
        await services.put(key, lease=lease)
    targets = {"VERSION": "version", "CREATE": "create_revision", "MOD": "mod_revision", "LEASE": "lease"}
    results = {"EQUAL": operator.eq, "NOT_EQUAL": operator.ne, "GREATER": operator.gt, "LESS": operator.lt}
    for key in b"negative", b"positive", b"missing":
        stored = next(iter((await services.range(key)).kvs), etcd.KeyValue())
        for (target, field), (result, holds), operand in product(targets.items(), results.items(), (-9, -5, 0, 2, 9)):
            compare = {"key": key, "target": target, "result": result, field: operand}
            assert (await services.txn(compare=[compare])).succeeded == holds(getattr(stored, field), operand), compare


@pytest.mark.parametrize(
    ("compare", "expected"),
    [
        ({"key": b"k", "target": "MOD", "version": 2}, False),
        ({"key": b"missing", "target": "MOD", "value": b"v"}, True),
        ({"key": b"k", "target": "VALUE", "result": "GREATER", "version": 1}, True),
        ({"key": b"missing", "target": "VALUE", "result": "NOT_EQUAL", "value": b"v"}, False),
        ({"key": b"z", "range_end": b"a", "target": "VERSION"}, True),
        ({"key": b"k", "target": 9}, True),
        ({"key": b"k", "result": 9}, True),
        ({"key": b"missing", "target": "VALUE", "result": 9}, False),
    ],
)
@virtual_time
async def test_unusual_compares(clock: VirtualClock, compare: dict[str, Any], expected: bool) -> None:
    services = Services(clock)
    await services.put(b"k", b"v")
    assert (await services.txn(compare=[compare])).succeeded == expected


@virtual_time
async def test_negative_numbers_in_a_range(clock: VirtualClock) -> None:
    services = Services(clock)
    await services.put(b"k")
    assert await services.keys(b"k", revision=-1) == [b"k"]
    assert await services.keys(**ALL, limit=-1, revision=-1, min_mod_revision=-1, min_create_revision=-1) == [b"k"]
    for bound in "max_mod_revision", "max_create_revision":
        found = await services.range(b"k", **{bound: -1})
        assert (len(found.kvs), found.count, found.more) == (0, 1, False)


@virtual_time
async def test_ties_are_in_ascending_key_order_in_both_directions(clock: VirtualClock) -> None:
    services = Services(clock)
    for key in b"a", b"b", b"c", b"c":
        await services.put(key)
    assert await services.keys(**ALL, sort_target="VERSION") == [b"a", b"b", b"c"]
    assert await services.keys(**ALL, sort_target="VERSION", sort_order="DESCEND", limit=2) == [b"c", b"a"]


@virtual_time
async def test_headers_have_the_revision_of_the_prefixs_shard(clock: VirtualClock) -> None:
    services = Services(clock)
    services.node.split(b"a/")
    done = await services.txn(success=[get(), put(), nested(success=[get()])])
    before, written, inner = done.responses
    assert (done.header.revision, done.header.cluster_id, done.header.member_id) == (2, 77, services.keyspace.member_id)
    assert done.header.raft_term > 0
    assert before.response_range.header == etcd.ResponseHeader(revision=1)
    assert written.response_put.header == etcd.ResponseHeader(revision=2)
    assert inner.response_txn.responses[0].response_range.kvs[0].key == b"k"
    empty = await services.txn(success=[nested()], failure=[nested(), nested()])
    assert (empty.header, empty.succeeded) == (done.header, True)
    assert [each.response_txn.succeeded for each in empty.responses] == [True]


@virtual_time
async def test_compaction(clock: VirtualClock) -> None:
    services = Services(clock)
    for _ in range(3):
        await services.put(b"k")
    assert (await services.compact(0)).header.revision == (await services.compact(3)).header.revision == 4
    assert (await services.range(b"k", revision=3)).kvs[0].version == 2
    for call in *map(services.compact, (-1, 0, 3)), services.range(b"k", revision=2):
        assert (await error_of(call)).message == Known.COMPACTED.message
    assert (await error_of(services.compact(5))).message == Known.FUTURE_REVISION.message


@virtual_time
async def test_concurrent_requests_share_commands_and_keep_their_own_results(clock: VirtualClock) -> None:
    services = Services(clock)
    await services.grant(lease=7)
    await services.put(b"leased", lease=7)
    services.commands.clear()
    puts = await asyncio.gather(*(services.put(key) for key in (b"x", b"y", b"x")))
    assert [each.header.revision for each in puts] == [3, 4, 5]
    gets = await asyncio.gather(*(services.range(key) for key in (b"leased", b"missing")))
    assert [[kv.lease for kv in each.kvs] for each in gets] == [[7], []]
    create = {"compare": [{"key": b"k", "target": "MOD"}], "success": [put()], "failure": [get()]}
    won, lost, failed, other = await asyncio.gather(
        services.txn(**create),
        services.txn(**create),
        error_of(services.txn(success=[put(b"missing", ignore_value=True)])),
        services.txn(success=[put(b"other")]),
    )
    assert [(each.succeeded, each.header.revision) for each in (won, lost, other)] == [(True, 6), (False, 6), (True, 7)]
    assert lost.responses[0].response_range.kvs[0].mod_revision == 6
    assert won.header.cluster_id == 77 and won.header.raft_term == puts[0].header.raft_term
    assert failed.message == Known.KEY_NOT_FOUND.message
    assert services.commands == ["puts", "gets", "txns", "txn"]
