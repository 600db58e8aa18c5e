"""Nodes install a snapshot if their peers have truncated the entries that they lack, or if their store is lost."""

from random import Random

import pytest

from ostraka.errors import Compacted
from ostraka_server.base.config import Log, Store
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import ROUGH, Cluster, KiB, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.workloads.background import Load
from tests.tiers import quick_and_deep

pytestmark = pytest.mark.simulation

SHORT = Log(segment_bytes=512 * KiB, retain_entries=40)
FLUSHING = Store(flush_interval_ms=50)


def base(node: Host) -> int:
    return node.up.replicas.log.base(FIRST_GROUP)


def installed(node: Host) -> int:
    """Return the number of snapshots of the first shard that the node's current process has installed."""
    return node.up.replicas.hosted[FIRST_GROUP].sink.installed


async def until_truncated(cluster: Cluster, slot: int) -> None:
    """Wait until every running node has truncated its log beyond `slot`."""
    await cluster.until(lambda: all(base(node) > slot for node in cluster.nodes if node.serves), 30.0)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(3))
def test_a_replica_that_was_down_catches_up_by_snapshot_under_load(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        load = Load(cluster)
        async with load:
            away = cluster.followers[0]
            slot = away.up.group.replica.decided_through
            away.kill(power_loss=bool(seed % 2))
            await until_truncated(cluster, slot)
            if seed == 2:
                cluster.wires.frames.conditions = ROUGH
            away.start()
            await cluster.until_serves(away)
            await cluster.until(lambda: installed(away) == 1, 5.0)
            await cluster.until(lambda: away.up.group.has_state, 1.0)
            await cluster.sleep(1.0)
        await load.check()
        assert base(away) > slot
        others = [node.up.replicas for node in cluster.nodes if node is not away]
        sources = [replicas.hosted[FIRST_GROUP].source for replicas in others]
        assert sum(source.taken for source in sources) > 0
        received = away.up.replicas.hosted[FIRST_GROUP].sink.received_bytes
        assert 0 < received <= sum(source.sent_bytes for source in sources)
        assert all(any(replicas.hosted[FIRST_GROUP].flusher.checkpoint_seconds.counts) for replicas in others)

    run(scenario, seed=seed, store=FLUSHING, log=SHORT)


@pytest.mark.deep
def test_a_snapshot_contains_exactly_the_uncompacted_history() -> None:
    """The compaction also happens while the replica is down."""

    async def scenario(cluster: Cluster) -> None:
        client, away = cluster.client(), cluster.followers[0]
        slot = away.up.group.replica.decided_through
        away.kill()
        revisions = [(await client.put("key", f"{number}")).revision for number in range(100)]
        await client.compact(revisions[50])
        await until_truncated(cluster, slot)
        away.start()
        await cluster.until_serves(away)
        await cluster.until(lambda: installed(away) == 1 and away.up.group.has_state, 5.0)
        await cluster.until_caught_up()

        local = cluster.client(away.address)
        for number in (50, 51, 99):
            found = await local.get("key", revision=revisions[number], serializable=True)
            assert found is not None
            assert found.value == b"%d" % number
        with pytest.raises(Compacted) as rejected:
            await local.get("key", revision=revisions[49], serializable=True)
        assert rejected.value.compact_revision == revisions[50]

    run(scenario, seed=8, store=FLUSHING, log=SHORT)


@pytest.mark.deep
@pytest.mark.parametrize("everywhere", [False, True])
def test_a_lost_store_is_rebuilt_and_its_replica_votes_meanwhile(everywhere: bool) -> None:
    """With `everywhere` every node loses its store, one after the other."""

    async def scenario(cluster: Cluster) -> None:
        load = Load(cluster)
        async with load:
            await until_truncated(cluster, 1)
            for node in cluster.nodes if everywhere else cluster.followers[:1]:
                await node.stop()
                node.lose_store(FIRST_GROUP)
                node.start()
                await cluster.until_serves(node)
                assert not node.up.group.has_state and not node.up.group.replica.may_lead
                await cluster.until(lambda up=node.up: up.group.has_state, 5.0)  # type: ignore[misc]
                await cluster.sleep(1.0)
        await load.check()

    run(scenario, seed=5, store=FLUSHING, log=SHORT)


@pytest.mark.deep
def test_a_node_that_has_lost_its_store_still_counts_toward_a_quorum() -> None:
    """Its promise and its votes are in the log. Any node with a store can send the snapshot, even without a leader."""

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for number in range(100):
            await client.put(f"key {number}", b"value")
        await until_truncated(cluster, 1)
        left, lost = cluster.must_lead, cluster.followers[0]
        for node in cluster.nodes:
            node.kill()
        lost.lose_store(FIRST_GROUP)
        lost.start()
        await cluster.sleep(3.0)
        assert not lost.up.group.has_state and not lost.up.group.replica.elections
        left.start()
        await cluster.until(lambda: cluster.leader is not None and lost.up.group.has_state, 10.0)
        assert (await client.get("key 99")) is not None
        await cluster.until_caught_up()

    run(scenario, seed=6, store=FLUSHING, log=SHORT)


@pytest.mark.deep
@pytest.mark.parametrize("seed", quick_and_deep([0], [1, 2]))
def test_a_snapshot_transfer_survives_a_power_loss_at_any_time(seed: int) -> None:
    """The receiver or the sender loses power. All replicas must then agree, and keep every acknowledged write."""

    async def scenario(cluster: Cluster) -> None:
        random = Random(seed)
        load = Load(cluster)
        async with load:
            for _ in range(2):
                away = cluster.followers[0]
                slot = away.up.group.replica.decided_through
                away.kill(power_loss=True)
                await until_truncated(cluster, slot)
                away.start()
                await cluster.sleep(random.uniform(0.0, 0.6))
                victim = random.choice([away, *cluster.alive])
                victim.kill(power_loss=True)
                await cluster.sleep(random.uniform(0.0, 0.2))
                victim.start()
                await cluster.until(lambda: cluster.leader is not None, 10.0)
        await load.check()

    run(scenario, seed=seed, store=FLUSHING, log=SHORT)
