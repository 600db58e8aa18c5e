"""`split` and `position` of both clients."""

import pytest

import ostraka
from ostraka._util.clock import BootClock
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import ADDRESS, NodeTransport


@pytest.mark.deep
def test_the_synchronous_client_splits_and_reads_positions() -> None:
    with ostraka.Client(ADDRESS, _transport=NodeTransport(BootClock())) as client:
        for key in ("a", "m", "z"):
            client.put(key, "1")
        before = client.position()
        made = client.split("m")
        assert (made.shard, made.key) == (2, b"m")
        client.delete("a", end="zz")
        assert [kv.key for kv in client.range(revision=before)] == [b"a", b"m", b"z"]
        assert client.count() == 0
        assert len(client.position().revisions) == 2


@virtual_time
async def test_split_needs_exactly_one_of_key_and_shard(clock: VirtualClock) -> None:
    cluster = NodeTransport(clock)
    async with client_of(cluster, clock) as client:
        for how in ({}, {"key": "m", "shard": 1}, {"key": "", "shard": 1}):
            with pytest.raises(ValueError, match=r"pass either key= .* or shard= "):
                await client.split(**how)
        with pytest.raises(TypeError, match="keys and values must be bytes or str"):
            await client.split(7)
    assert len(cluster.node.groups) == 2
