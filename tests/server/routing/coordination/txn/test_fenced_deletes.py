"""A delete whose fence is in another shard reports the revision at which the key was deleted."""

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.routing.coordination.txn import coordinator
from ostraka_server.routing.coordination.txn.fenced_revision import reply_with_home_revision
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.replica.shard.calls import put


@virtual_time
async def test_a_later_write_does_not_change_the_reported_revision(clock, monkeypatch):
    node = SteppedNode(clock)
    node.split(b"m")
    lock = (await node.call(Command(acquire={"name": b"a", "owner": 1, "ttl_ms": 60_000}))).acquire
    await node.call(put(b"z"))
    later = []

    async def write_before_the_reply(*arguments):
        later.append((await node.call(put(b"z"))).put.header.revision)
        return await reply_with_home_revision(*arguments)

    monkeypatch.setattr(coordinator, "reply_with_home_revision", write_before_the_reply)
    fenced = {"fences": [{"name": b"a", "token": lock.token}], "delete": {"key": b"z"}}
    deleted = (await node.call(Command(fenced=fenced))).delete
    assert (deleted.deleted, [deleted.header.revision + 1]) == (1, later)
