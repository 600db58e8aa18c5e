"""A follower that serves serializable reads learns of each decision immediately, and no other follower does."""

import pytest

from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.shard.reads.read_index import WATCHER_S
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.helpers.rpcs import execute
from tests.simulation.stack.simulator.cluster import PAXOS, Cluster, run
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

SOON_S = PAXOS.heartbeat_ms / 1000 / 5


def are_decisions_announced(cluster: Cluster) -> bool:
    return cluster.now < cluster.must_lead.up.replicas.groups[FIRST_GROUP].read_index.watched_until


@pytest.mark.deep
def test_a_follower_shows_each_write_before_the_next_heartbeat_for_as_long_as_it_has_readers() -> None:
    async def scenario(cluster: Cluster) -> None:
        writer = cluster.client()
        readers = [cluster.client_through(follower) for follower in cluster.followers]
        for reader in readers:
            await reader.get("key", serializable=True)

        for number in range(8):
            await cluster.sleep(WATCHER_S / 6)
            await writer.put("key", str(number))
            await cluster.sleep(SOON_S)
            for reader in readers:
                assert (await reader.get("key", serializable=True)).value == b"%d" % number

        await cluster.sleep(WATCHER_S + SOON_S)
        assert not are_decisions_announced(cluster)

    run(scenario)


@pytest.mark.deep
def test_probes_and_reads_of_the_past_cause_no_announcements() -> None:
    async def scenario(cluster: Cluster) -> None:
        revision = (await cluster.client().put("key", "")).revision
        await cluster.until_caught_up()
        probe = Command(range={"key": b"key", "count_only": True, "without_count": True, "strength": SERIALIZABLE})
        past = Command(get={"key": b"key", "revision": revision, "strength": SERIALIZABLE})
        for command in (probe, past):
            await execute(cluster.followers[0], command, Credentials())
        await cluster.sleep(SOON_S)
        assert not are_decisions_announced(cluster)

    run(scenario)
