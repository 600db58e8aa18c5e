"""A cache of several shards requests snapshots only while it has changes to apply."""

from tests.client.shared_node import Node
from tests.rigs.clocks import virtual_time


@virtual_time
async def test_a_cache_that_has_applied_a_change_stops_requesting_snapshots(clock):
    def snapshots() -> int:
        return sum(command.HasField("snapshot") for command in node.commands)

    node = Node(clock)
    node.node.split(b"m")
    async with node.client() as client, client.cache(prefix="") as cache:
        await client.put_many({"a": "1", "z": "1"})
        await clock.sleep(1)
        assert cache == {b"a": b"1", b"z": b"1"}
        assert snapshots() > 0

        node.commands.clear()
        await clock.sleep(1)
        assert snapshots() == 0
