"""A log is corrupted while its node is down.

Identifiable entries are repaired from peers, and any other damage stops the node.
"""

from random import Random

import pytest

from ostraka_server.replica.disk.log import LogCorrupt
from ostraka_server.replica.disk.log.format import SECTOR
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.workloads.background import Load

pytestmark = pytest.mark.simulation


def written(node: Host) -> list[tuple[str, int]]:
    """Return the file and offset of every written byte of the log."""
    return [(name, byte) for name, at in node.disk.written() for byte in range(at, at + SECTOR)]


def flip(node: Host, places: list[tuple[str, int]]) -> None:
    for name, at in places:
        node.disk.log.open(name).flip(at, 0x10)


async def starts(cluster: Cluster, node: Host, damaged: list[tuple[str, int]]) -> bool:
    """Start a node on a damaged disk, and return whether it was repaired.

    If the node rejects the disk, undo the damage.
    """
    flip(node, damaged)
    node.start()
    try:
        await cluster.until_serves(node)
    except LogCorrupt:
        flip(node, damaged)
        node.start()
        await cluster.until_serves(node)
        return False
    await cluster.until_caught_up()
    log = node.up.replicas.log
    for number, group in node.up.replicas.groups.items():
        assert log.last_missing_slot(number, group.replica.decided_through) == log.base(number), (
            "every entry must be readable again"
        )
    return True


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(3))
def test_corrupted_entries_are_fetched_from_peers_and_no_acknowledged_write_is_lost(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        random = Random(seed)
        repaired = 0
        load = Load(cluster)
        for _ in range(5):
            async with load:
                await cluster.sleep(0.3)
            node = random.choice(cluster.nodes)
            node.kill()
            repaired += await starts(cluster, node, random.sample(written(node), random.choice((1, 2, 5))))
            await cluster.until(lambda: cluster.leader is not None, 5.0)
        await load.check()
        assert repaired, "some of the damage must be repairable"

    run(scenario, seed=seed)


@pytest.mark.deep
def test_entries_that_the_store_does_not_have_are_fetched() -> None:
    """The store is lost too, so every entry is needed. Every fourth entry is damaged."""

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for number in range(20):
            await client.put(f"key {number}", f"value {number}".encode())
        node = cluster.followers[0]
        node.kill()
        places = []
        for number in range(0, 20, 4):
            for name in node.disk.log.list():
                data = node.disk.log.open(name).read(0, 1 << 24)
                places += [(name, at)] if (at := data.find(b"value %d" % number)) > 0 else []
        node.lose_store(FIRST_GROUP)
        assert await starts(cluster, node, places)
        assert node.up.group.machine.get(b"key 16") is not None

    run(scenario, seed=9)
