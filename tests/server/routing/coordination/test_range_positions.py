"""The position that a range returns, and the snapshot behind it, in a node with several shards."""

import weakref

import pytest

from ostraka._core.calls.snapshots import read_range
from ostraka.v1.access_pb2 import ACCESS_OFF
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka_server.routing.coordination import cuts
from ostraka_server.routing.coordination.shared_searches import SharedSearches
from tests.rigs.clocks import virtual_time
from tests.server.replica.shard.calls import put
from tests.server.routing.coordination.late_parts import with_late_key
from tests.server.services.access.guarded_node import GuardedNode
from tests.simulation.stack.simulator.cluster import run

ONE_SHARD = {"key": b"a", "range_end": b"c"}
BOTH_SHARDS = {"key": b"a", "range_end": b"zz"}
FUTURE_MS = 1 << 42


async def two_shards(clock):
    node = GuardedNode(clock)
    node.set_mode(ACCESS_OFF)
    node.split(b"m")
    for key in (b"a", b"n", b"z"):
        await node.call(put(key))
    return node


@virtual_time
async def test_a_range_in_one_shard_returns_a_position_only_if_it_was_given_one(clock):
    node = await two_shards(clock)
    position = (await node.call(Command(range=BOTH_SHARDS))).range.position

    for options in ({"position": position}, {"at_unix_ms": FUTURE_MS}):
        replies = node.submit(Command(range=ONE_SHARD | options), caller=node.caller(None))
        await clock.sleep(0.1)
        page = replies[0].range
        assert ([row.key for row in page.kvs], page.HasField("position")) == ([b"a"], "position" in options)


@pytest.mark.parametrize("start", [b"a", b"n"], ids=["both shards", "one shard"])
@virtual_time
async def test_a_position_must_cover_the_range(clock, start):
    node = await two_shards(clock)
    position = (await node.call(Command(range={"key": b"a", "range_end": b"t"}))).range.position
    reply = await node.call(Command(range={"key": start, "range_end": b"zz", "position": position}))
    assert reply.error.detail.reason == Reason.INVALID


@virtual_time
async def test_a_request_for_only_the_revisions_of_a_position_returns_them(clock):
    node = await two_shards(clock)
    position = (await node.call(Command(range=BOTH_SHARDS))).range.position
    await node.call(put(b"z"))
    request = BOTH_SHARDS | {"position": position, "count_only": True, "without_count": True}
    assert (await node.call(Command(range=request))).range.position.parts == position.parts


@pytest.mark.simulation
def test_a_request_for_only_the_revisions_at_a_time_returns_a_snapshot():
    async def scenario(cluster):
        client, at_ms = await with_late_key(cluster)
        request = RangeRequest(**BOTH_SHARDS, at_unix_ms=at_ms, count_only=True, without_count=True)
        position = (await read_range(client._core.caller, request, 5)).position
        page = await read_range(client._core.caller, RangeRequest(**BOTH_SHARDS, position=position), 5)
        assert [row.key for row in page.kvs] == [b"a", b"y"]

    run(scenario, size=1)


@virtual_time
async def test_a_range_is_complete_if_a_shard_splits_while_its_snapshot_is_chosen(clock, monkeypatch):
    node = await two_shards(clock)
    search = cuts.search

    def split_and_search(*arguments):
        monkeypatch.setattr(cuts, "search", search)
        node.split(b"t")
        return search(*arguments)

    monkeypatch.setattr(cuts, "search", split_and_search)
    page = (await node.call(Command(range=BOTH_SHARDS))).range
    assert ([row.key for row in page.kvs], len(page.position.parts)) == ([b"a", b"n", b"z"], 3)


@virtual_time
async def test_a_node_does_not_keep_the_finished_searches_for_snapshots(clock):
    async def search():
        return []

    searches = SharedSearches(clock)
    keys = frozenset([b"a"])
    await searches.run(keys, search)
    kept = weakref.ref(keys)
    del keys
    assert kept() is None
