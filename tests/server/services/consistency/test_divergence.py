"""Nodes compare state digests, and report exactly the replicas that have diverged."""

import asyncio
import logging

import pytest

from ostraka.v1.check_pb2 import ComparedReplica
from ostraka_server.base.config import Log
from ostraka_server.replica.shard import divergence
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.services.consistency.repair import Repairer
from ostraka_server.services.status import reporter
from ostraka_server.services.status.overview import Overview
from tests.simulation.stack.simulator.cluster import ROUGH, Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

ROUND_S = 2.0
DETECTED_WITHIN_S = ROUND_S + 4.0


@pytest.fixture(autouse=True)
def frequent_comparisons(monkeypatch):
    monkeypatch.setattr(reporter, "COMPARE_INTERVAL_S", ROUND_S)
    monkeypatch.setattr(divergence, "MAJORITY_WAIT_S", 1.5)


@pytest.fixture(autouse=True)
def without_repairs(monkeypatch):
    """`test_consistency_checks.py` tests the repairs."""
    monkeypatch.setattr(Repairer, "policy", lambda repairer, hosted: ComparedReplica.TURNED_OFF)


def diverge(cluster: Cluster, node: Host, digest: bytes = b"!" * 16) -> None:
    """Give a replica the digest that it would have after executing an entry differently."""
    cluster.watch._check_state = lambda group, machine: None  # The simulator's own checker would end the run.
    cluster.watch.expects_divergence = True
    node.corrupt_digest(digest)


def reported(node: Host, group: int = 1) -> dict[str, bool]:
    """Return the diverged replicas in a node's status, and whether each is outvoted."""
    (replica,) = (each for each in finish(node.up.node.status.report_in_steps()).replicas if each.group == group)
    return {mismatch.node: mismatch.outvoted for mismatch in replica.mismatches}


async def until_reported(cluster: Cluster, expected: dict[str, bool], within_s: float = DETECTED_WITHIN_S) -> None:
    await cluster.until(lambda: all(n.serves and reported(n) == expected for n in cluster.alive), within_s)


def start_writes(cluster: Cluster) -> list[asyncio.Task[None]]:
    """Keep several entries in flight, so that the replicas are rarely at the same slot."""

    async def write(client, key: str) -> None:
        while True:
            await client.put(key, "value", timeout=30.0)
            await cluster.sleep(0.03)

    return [asyncio.create_task(write(cluster.client(), key)) for key in "anz"]


@pytest.mark.deep
@pytest.mark.parametrize("is_loaded", [False, True], ids=["idle", "loaded"])
@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
def test_every_node_names_the_replica_that_has_diverged(is_leader, is_loaded, caplog):
    async def scenario(cluster: Cluster) -> None:
        writes = start_writes(cluster) if is_loaded else []
        await cluster.sleep(0.5)
        diverged = cluster.must_lead if is_leader else cluster.followers[0]
        diverge(cluster, diverged)
        await until_reported(cluster, {diverged.name: True})
        await cluster.sleep(2 * ROUND_S)
        assert [reported(node, 0) for node in cluster.nodes] == [{}] * 3
        assert not any(task.done() for task in writes)
        for task in writes:
            task.cancel()

    with caplog.at_level(logging.ERROR, "ostraka.group"):
        run(scenario)
    assert caplog.messages.count("replica diverged") == 3, "each node logs it once"


@pytest.mark.deep
def test_the_report_survives_a_leader_change_and_restarts_and_clears_after_a_rebuild():
    async def scenario(cluster: Cluster) -> None:
        client, first, (diverged, second) = cluster.client(), cluster.must_lead, cluster.followers
        diverge(cluster, diverged)
        await client.put("key", "value")
        await until_reported(cluster, {diverged.name: True})
        await client.transfer_leader(1, second.name)
        assert reported(second) == {diverged.name: True}
        await first.stop()
        await cluster.sleep(DETECTED_WITHIN_S)
        assert reported(second) == {diverged.name: True}, "the two replicas that remain differ, for a known reason"
        first.start()
        await until_reported(cluster, {diverged.name: True})
        await diverged.stop()
        await cluster.sleep(DETECTED_WITHIN_S)
        assert reported(second) == {diverged.name: True}, "stopping a node does not repair it"
        diverged.lose_store(1)
        diverged.start()
        await until_reported(cluster, {})
        assert diverged.up.replicas.digest_checks[1].verified_slot == diverged.up.group.machine.applied_slot

    run(scenario)


@pytest.mark.deep
def test_no_replica_is_blamed_until_a_majority_agrees():
    async def scenario(cluster: Cluster) -> None:
        leader, (diverged, down) = cluster.must_lead, cluster.followers
        down.kill()
        await cluster.sleep(0.5)
        diverge(cluster, diverged)
        await until_reported(cluster, {leader.name: False, diverged.name: False}, DETECTED_WITHIN_S + 2.0)
        down.start()
        await until_reported(cluster, {diverged.name: True})

    run(scenario)


@pytest.mark.deep
def test_the_status_page_names_the_replica():
    async def scenario(cluster: Cluster) -> None:
        diverged, host = cluster.followers
        await cluster.sleep(0.5)
        diverge(cluster, diverged)
        await until_reported(cluster, {diverged.name: True})
        node = host.up.node
        overview = Overview(node.status, node.rpcs, host.process.clock)
        (problem,) = (await host.process.start(overview.document()))["problems"]
        assert problem.startswith(f"The replica of shard 1 on {diverged.name} has diverged from the majority.")

    run(scenario)


@pytest.mark.deep
def test_restarts_snapshots_splits_and_leader_changes_cause_no_false_alarm(caplog):
    async def scenario(cluster: Cluster) -> None:
        client, writes = cluster.client(), start_writes(cluster)
        await client.finish_upgrade()
        cluster.wires.frames.conditions = ROUGH
        away = cluster.followers[0]
        away.kill()
        await client.split("m", timeout=20.0)
        await cluster.sleep(5.0)
        away.start()
        await cluster.sleep(3.0)
        crashed = cluster.must_lead
        crashed.kill(power_loss=True)
        await cluster.sleep(3.0)
        crashed.start()
        await cluster.sleep(3.0)
        for task in writes:
            task.cancel()
        await cluster.until_caught_up()
        await cluster.sleep(2 * DETECTED_WITHIN_S)
        for node in cluster.nodes:
            checks, groups = node.up.replicas.digest_checks, node.up.replicas.groups
            assert [checks[n].verified_slot for n in range(3)] == [groups[n].machine.applied_slot for n in range(3)]

    trace = run(scenario, log=Log(segment_bytes=512 * 1024, retain_entries=20))
    assert trace.counts["snapshot installed"]
    assert "replica diverged" not in caplog.messages


@pytest.mark.deep
def test_comparisons_do_not_wake_idle_shards():
    async def scenario(cluster: Cluster) -> None:
        await cluster.client().split("m")
        await cluster.sleep(8.0)
        steps = []
        for node in cluster.nodes:
            for number, group in node.up.replicas.groups.items():
                node.up.replicas.digest_checks[number].verified_slot = 0
                group.stepper.step = lambda now, step=group.stepper.step: steps.append(now) or step(now)
        await cluster.sleep(DETECTED_WITHIN_S)
        assert all(check.verified_slot for n in cluster.nodes for check in n.up.replicas.digest_checks.values())
        assert steps == []

    run(scenario)
