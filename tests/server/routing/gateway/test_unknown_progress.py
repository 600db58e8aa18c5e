"""A node does not guess the revision or the time of a shard that it cannot read."""

from unittest.mock import AsyncMock

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.routing.gateway.shard_client import ShardClient
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.replica.shard.calls import get, put


@virtual_time
async def test_a_key_that_was_split_off_does_not_get_the_revision_of_the_parent_shard(clock, monkeypatch):
    node = SteppedNode(clock)
    revision = (await node.call(put(b"z"))).put.header.revision
    assert node.local.applied_revision(b"z") == revision

    monkeypatch.setattr(type(node.local), "learn", lambda local, shards: None)  # The routing table misses the split.
    node.split(b"m")
    assert node.local.applied_revision(b"z") == 0


@virtual_time
async def test_a_write_is_rejected_if_no_shard_can_confirm_the_time_that_its_client_has_seen(clock, monkeypatch):
    node = SteppedNode(clock)
    with monkeypatch.context() as patches:
        patches.setattr(ShardClient, "request", AsyncMock(return_value=Condition.LOADING.reply("starting")))
        replies = node.submit(Command(put={"key": b"k"}, seen_time=1 << 61))
        await clock.sleep(0.1)

    (reply,) = replies
    assert "send the request to another node" in reply.error.message
    assert reply.error.detail.surely_not_done
    assert not (await node.call(get(b"k"))).get.HasField("kv")
