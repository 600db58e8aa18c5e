"""`get_many` returns the keys of its snapshot, although they change before it reads them."""

import pytest

from ostraka._core.calls import many_gets
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.calls import responses
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.rigs.transport.real_node import over_shards
from tests.server.replica.shard.calls import put


@pytest.mark.parametrize("lookups_max", [1, 2, 512])
@virtual_time
async def test_changes_after_the_snapshot_are_not_visible(clock, monkeypatch, lookups_max):
    take_snapshot = many_gets.take_snapshot

    async def take_snapshot_and_write(*arguments):
        position = await take_snapshot(*arguments)
        await client.put_many(dict.fromkeys("npqsu", "new"))
        await client.delete("t")
        return position

    monkeypatch.setattr(responses, "GETS_PAST_KEYS_MAX", lookups_max)
    monkeypatch.setattr(many_gets, "take_snapshot", take_snapshot_and_write)
    async with over_shards(clock, b"m") as client:
        await client.put_many({key: key for key in "anopqrtv"})
        rows = await client.get_many(list("anopqrstuv"))
        assert "".join(row.text if row else "-" for row in rows) == "anopqr-t-v"


@virtual_time
async def test_a_batch_of_gets_reports_the_revision_that_it_has_read(clock):
    node = SteppedNode(clock)
    revision = (await node.call(put())).put.header.revision
    await node.call(put())
    gets = {"keys": [b"k"], "revision": revision}
    assert (await node.call(Command(gets=gets))).range.read_revision == revision
    assert "only one of them" in (await node.call(Command(gets={**gets, "unconfirmed": True}))).error.message
