"""Placement on simulated clusters: growth, drains, requested moves and pauses, as each node reports them."""

import pytest

from ostraka.errors import OstrakaError
from ostraka.v1.cluster_pb2 import Node, NodesResponse
from ostraka_server.base.config.sections import Placement
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.placement import history
from ostraka_server.services.cluster import placer
from ostraka_server.services.hosting.mover import Mover
from tests.simulation.stack.helpers.placement import epochs, outsiders, settled, sharded
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation


def report(host: Host) -> NodesResponse:
    return finish(host.up.node.status.nodes())


def entry(at: Host, of: Host) -> Node:
    return next(node for node in report(at).nodes if node.node == of.name)


def system_leader(cluster: Cluster) -> Host:
    leader = cluster.leader_of(0)
    assert leader is not None
    return leader


@pytest.mark.deep
def test_new_nodes_get_replicas_without_delay_and_then_leaders() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, "bcdefghij")
        for host in [cluster.join() for _ in range(2)]:
            await client.add_node(host.name, wait=False)
        assert {node.replicas for node in (await settled(cluster, client, 10.0)).nodes} == {6}
        await cluster.sleep(8.0)
        first, *others = (report(host) for host in cluster.nodes)
        assert all(1 <= node.leaders <= 3 for node in first.nodes)
        assert all([s.voters for s in each.shards] == [s.voters for s in first.shards] for each in others)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("keys", ["", "bcd"])
def test_a_drained_node_leads_nothing_and_is_not_repaired_until_the_drain_expires(keys: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, keys)
        drained = system_leader(cluster)
        other, before = next(host for host in cluster.nodes if host is not drained), epochs(cluster)
        await client.drain_node(drained.name, 12.0, wait_timeout=3.0)
        assert not any(group.leads for group in drained.up.replicas.groups.values())
        with pytest.raises(OstrakaError, match="is drained"):
            await client.transfer_leader(0, drained.name)
        drained.kill()
        await cluster.sleep(6.0)
        node = entry(other, drained)
        assert (node.drained, node.dead, epochs(cluster)) == (True, False, before)
        assert 2000 < node.drain_left_ms < 8000
        await cluster.until(lambda: entry(other, drained).votes == 0, 12.0)
        assert (entry(other, drained).drained, entry(other, drained).dead) == (False, True)

    run(scenario, size=4, placement=Placement(replicas=3, dead_after_ms=2000))


@pytest.mark.deep
def test_a_pause_outlasts_the_leader_and_every_node_reports_the_blocked_repair() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, "m", paused=True)
        before = epochs(cluster)
        system_leader(cluster).kill()
        await cluster.sleep(7.0)
        assert epochs(cluster) == before
        for host in cluster.alive:
            assert report(host).paused
            assert "--resume" in report(host).shards[0].blocked
        await client.configure_placement(paused=False, wait_timeout=10.0)
        assert {len(shard.live_voters) for shard in report(cluster.alive[0]).shards} == {3}

    run(scenario, size=4, placement=Placement(replicas=3, dead_after_ms=2000))


@pytest.mark.deep
@pytest.mark.parametrize("end", ["stuck", "target dies", "done"])
def test_a_requested_move_is_cancelled_when_it_fails_and_forgotten_when_it_expires(
    end: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(history, "STUCK_S", 4.0 if end == "stuck" else 60.0)
    monkeypatch.setattr(placer, "PIN_S", 3.0 if end == "done" else 60.0)

    def reports_the_obstacle(host) -> bool:
        return any("never" in move.waits_for for move in report(host).moves)

    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        source, (target,) = next(iter(cluster.voters(1))), outsiders(cluster, 1)
        if end != "done":
            monkeypatch.setattr(Mover, "_uncopied_child", lambda *_: "something that never happens")
        await client.move_replica(1, source.name, target.name, wait=False)
        if end != "done":
            await cluster.until(lambda: all(map(reports_the_obstacle, cluster.nodes)), 12.0)
            for host in cluster.nodes:
                (move,) = report(host).moves
                assert (move.running, move.reason, move.to_nodes) == (True, move.REQUESTED, [target.name])
                assert "something that never happens" in move.waits_for
        if end == "target dies":
            target.kill()
            await cluster.sleep(1.0)
            assert [move.blocked for move in report(source).moves] == [True]
        await cluster.sleep(6.0)
        assert (target in cluster.voters(1)) == (end == "done")
        epochs = [each.epoch for each in source.up.node.roster.directory.requested_moves]
        assert epochs == ([] if end == "done" else [0]), "a failed request only pins its shard"
        assert all(move.reason == move.REPAIR and end == "target dies" for move in report(source).moves)

    run(scenario, size=4, placement=Placement(replicas=3, dead_after_ms=3000))
    assert caplog.messages.count("cancelled a requested move") == (end != "done")


@pytest.mark.deep
@pytest.mark.parametrize("absent", ["target", "system leader", "quorum"])
def test_a_requested_move_continues_after_a_short_outage(
    absent: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        (source, *others), (target,) = cluster.voters(1), outsiders(cluster, 1)
        with monkeypatch.context() as patch:
            patch.setattr(Mover, "_uncopied_child", lambda *_: "the test")
            await client.move_replica(1, source.name, target.name, wait=False)
            await cluster.sleep(1.0)
            cluster.cut_off(
                {"target": [target], "system leader": [system_leader(cluster)], "quorum": others}[absent], 6
            )
            await cluster.sleep(6.0)
        await cluster.until(lambda: target in cluster.voters(1), 15.0)

    run(scenario, size=4, placement=Placement(replicas=3))
    assert "cancelled a requested move" not in caplog.messages


@pytest.mark.deep
def test_a_rolling_restart_prolongs_neither_the_repair_delay_nor_a_drain() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        (dead, *_), (drained, _) = cluster.voters(1), outsiders(cluster, 1)
        await client.drain_node(drained.name, 14.0, wait=False)
        dead.kill()
        began = cluster.now
        await cluster.sleep(5.0)
        for host in cluster.alive:
            await host.stop()
            host.start()
            await cluster.until_serves(host)
            await cluster.sleep(2.0)
        await cluster.until(lambda: dead not in cluster.voters(1), began + 19.0 - cluster.now)
        await cluster.until(lambda: not entry(drained, drained).drained, began + 19.0 - cluster.now)

    run(scenario, size=5, placement=Placement(replicas=3, dead_after_ms=14_000, stable_after_ms=0))


@pytest.mark.deep
@pytest.mark.parametrize(("size", "replicas", "voters"), [(4, 0, 3), (5, 0, 5), (6, 0, 3), (5, 3, 3)])
def test_a_new_cluster_has_three_replicas_unless_it_has_five_founders(size: int, replicas: int, voters: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await sharded(cluster)
        assert (report(cluster.nodes[0]).replication_factor, len(cluster.voters(1))) == (voters, voters)

    run(scenario, size=size, placement=Placement(replicas=replicas))
