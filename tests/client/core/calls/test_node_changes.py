"""Adding, replacing and removing nodes through the SDK, and waiting for the result."""

import threading
from typing import Any

import pytest

from ostraka import Client, errors
from ostraka.errors import Status, to_wire
from ostraka.v1 import cluster_pb2 as pb
from ostraka.v1.common_pb2 import CHANGE_REJECTED, NO_LEADER
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.membership import GROUPS

IN_DOUBT = to_wire(Status.UNAVAILABLE, "the leader was deposed", reason=NO_LEADER)
REJECTED = to_wire(Status.FAILED_PRECONDITION, "n4 is not pending", reason=CHANGE_REJECTED)


@virtual_time
async def test_adding_a_node_waits_until_it_has_every_group(clock: VirtualClock) -> None:
    cluster, copies = FakeCluster(has_membership=True), list[int]()
    async with client_of(cluster, clock) as client:
        change = await client.add_node("n4", progress=lambda report: copies.append(report.nodes[-1].copies))
    assert change.changed
    assert copies == list(range(GROUPS + 1))


@virtual_time
async def test_the_wait_survives_the_removal_of_the_only_configured_node(clock: VirtualClock) -> None:
    cluster = FakeCluster(1, has_membership=True)
    async with client_of(cluster, clock) as client:
        await client.put("key", "value")
        await client.replace_node("n1", "n2")
        assert [node.state for node in (await client.nodes()).nodes] == [pb.Node.REMOVED, pb.Node.ACTIVE]
        assert await client.get("key") is not None


@virtual_time
async def test_a_dry_run_and_a_call_without_wait_return_immediately(clock: VirtualClock) -> None:
    cluster = FakeCluster(5, has_membership=True)
    async with client_of(cluster, clock) as client:
        assert not (await client.remove_nodes("n4", dry_run=True)).changed
        change = await client.remove_nodes(iter(["n4", "n5"]), wait=False)
        assert (clock.now(), cluster.membership.entry("n5").state) == (0, pb.Node.LEAVING)
        report = await client.wait_for_change(change)
    assert [node.node for node in report.nodes if node.state == pb.Node.REMOVED] == ["n4", "n5"]
    assert cluster.membership.requests[0] == pb.RemoveNodesRequest(nodes=["n4"], dry_run=True)


@virtual_time
async def test_a_request_is_repeated_through_a_leader_change(clock: VirtualClock) -> None:
    cluster = FakeCluster(has_membership=True)
    cluster.membership.errors = [IN_DOUBT, IN_DOUBT]
    async with client_of(cluster, clock) as client:
        assert (await client.add_node("n4")).changed
    assert len(cluster.membership.requests) == 3


@virtual_time
async def test_a_rejection_is_definite_only_if_no_earlier_attempt_is_in_doubt(clock: VirtualClock) -> None:
    cluster = FakeCluster(has_membership=True)
    cluster.membership.errors = [REJECTED, IN_DOUBT, REJECTED, *[IN_DOUBT] * 100]
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.ChangeRejected, match="n4 is not pending"):
            await client.add_node("n4")
        with pytest.raises(errors.OutcomeUnknown, match="n4 is not pending"):
            await client.add_node("n4")
        began = clock.now()
        with pytest.raises(errors.OutcomeUnknown, match="deposed"):
            await client.add_node("n4", timeout=1)
        assert clock.now() - began == pytest.approx(1)


@virtual_time
async def test_a_wait_that_times_out_names_what_blocks_the_change(clock: VirtualClock) -> None:
    cluster = FakeCluster(has_membership=True)
    cluster.membership.is_blocked = True
    async with client_of(cluster, clock) as client:
        change = await client.replace_node("n3", "n4", wait=False)
        cluster.membership.report.moves[0].waits_for = "n4 is unreachable"
        with pytest.raises(errors.ChangeIncomplete, match=r"after 60 s: n4 has copied 0 of 2.*n4 is unreachable"):
            await client.wait_for_change(change, wait_timeout=60)
        assert clock.now() == pytest.approx(60)


@virtual_time
async def test_a_report_from_before_the_change_does_not_end_the_wait(clock: VirtualClock) -> None:
    async with client_of(FakeCluster(has_membership=True), clock) as client:
        with pytest.raises(errors.ChangeIncomplete, match="no node has reported the change"):
            await client.wait_for_change(pb.ChangeResponse(version=2, leaving=[3]), wait_timeout=1)


@virtual_time
async def test_the_wait_ends_if_another_request_reverses_the_change(clock: VirtualClock) -> None:
    for name, state, why in (("n3", pb.Node.ACTIVE, "n3 was cancelled"), ("n4", pb.Node.REMOVED, "n4 was removed")):
        cluster = FakeCluster(has_membership=True)
        async with client_of(cluster, clock) as client:
            change = await client.replace_node("n3", "n4", wait=False)
            cluster.membership.entry(name).state = state
            with pytest.raises(errors.ChangeIncomplete, match=why):
                await client.wait_for_change(change)


@virtual_time
async def test_losing_the_cluster_during_the_wait_is_not_reported_as_unchanged(clock: VirtualClock) -> None:
    cluster = FakeCluster(has_membership=True)

    def stop_all(_: pb.NodesResponse) -> None:
        for node in cluster.nodes:
            node.die()

    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.ChangeIncomplete, match=r"recorded.*connection lost"):
            await client.add_node("n4", progress=stop_all)


@pytest.mark.parametrize(
    "arguments", [{"nodes": []}, {"nodes": ""}, {"nodes": b"n1"}, {"wait_timeout": 0}, {"progress": True}]
)
def test_invalid_arguments_change_nothing(arguments: dict[str, Any]) -> None:
    cluster = FakeCluster(has_membership=True)
    with Client("a1:1", _transport=cluster) as client, pytest.raises((TypeError, ValueError)):
        client.remove_nodes(**{"nodes": "n1"} | arguments)
    assert not cluster.membership.requests


@pytest.mark.deep
def test_the_synchronous_client_reports_progress_on_the_calling_thread() -> None:
    cluster, threads = FakeCluster(has_membership=True), set[threading.Thread]()
    with Client("a1:1", _transport=cluster) as client:

        def progress(_: pb.NodesResponse) -> None:
            threads.add(threading.current_thread())
            client.put("key", "value")

        client.add_node("n4", progress=progress)
    assert threads == {threading.current_thread()}
    assert cluster.membership.entry("n4").copies == GROUPS


@virtual_time
async def test_a_node_that_knows_no_groups_does_not_end_the_wait(clock: VirtualClock) -> None:
    """A removed node reports no groups while it lingers, so it cannot know whether a new node has the data."""
    cluster = FakeCluster(has_membership=True)
    cluster.membership.is_blocked = True
    async with client_of(cluster, clock) as client:
        change = await client.add_node("n4", wait=False)
        cluster.membership.report.groups = 0
        with pytest.raises(errors.ChangeIncomplete, match="no node has reported the change"):
            await client.wait_for_change(change, wait_timeout=1)


@virtual_time
async def test_a_change_does_not_wait_for_the_moves_of_others(clock: VirtualClock) -> None:
    cluster = FakeCluster(5, has_membership=True)
    cluster.membership.report.moves.add(shard=0, from_nodes=["n2"], blocked=True, reason=pb.ShardMove.REPAIR)
    async with client_of(cluster, clock) as client:
        await client.move_replica(1, "n3", "n4", wait_timeout=10)
        assert cluster.membership.report.shards[1].voters == ["n1", "n2", "n4"]
        await client.drain_node("n1", 0.0005, wait_timeout=10)
        assert (cluster.membership.entry("n1").leads_system_group, cluster.membership.requests[-1].duration_ms) == (
            False,
            1,
        )
        await client.add_node("n6", wait_timeout=10)
        await client.configure_placement(paused=False, wait_timeout=10)
    assert cluster.membership.requests[-1].HasField("paused") and not cluster.membership.requests[-1].HasField(
        "replication_factor"
    )


@virtual_time
async def test_a_new_replication_factor_waits_for_a_shard_that_cannot_grow_yet(clock: VirtualClock) -> None:
    cluster = FakeCluster(5, has_membership=True)
    cluster.membership.report.shards[1].wanted_voters = 5
    cluster.membership.report.moves.add(shard=1, blocked=True, waits_for="n5 is unreachable")
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.ChangeIncomplete, match="n5 is unreachable"):
            await client.configure_placement(replicas=5, wait_timeout=10)


@virtual_time
async def test_a_move_that_vanishes_is_abandoned_unless_its_result_appears_soon(clock: VirtualClock) -> None:
    cluster = FakeCluster(4, has_membership=True)
    cluster.membership.is_blocked = True
    async with client_of(cluster, clock) as client:
        change = await client.move_replica(1, "n3", "n4", wait=False)
        del cluster.membership.report.moves[:]
        with pytest.raises(errors.ChangeIncomplete, match="abandoned the move of shard 1"):
            await client.wait_for_change(change)
        clock.call_at(clock.now() + 2, lambda: cluster.membership.report.shards[1].voters.append("n4"))
        assert "n4" in (await client.wait_for_change(change)).shards[1].voters


@virtual_time
async def test_the_wait_for_a_drain_ends_with_the_drain(clock: VirtualClock) -> None:
    async with client_of(FakeCluster(has_membership=True), clock) as client:
        change = await client.drain_node("n1", wait=False)
        await client.undrain_node("n1")
        with pytest.raises(errors.ChangeIncomplete, match="the drain of n1 has expired"):
            await client.wait_for_change(change)


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        *(("drain_node", {"node": "n1", "duration": each}) for each in (0, -1, float("nan"), float("inf"))),
        *(("move_replica", {"shard": each, "from_node": "n1", "to_node": "n2"}) for each in (-1, 1 << 32, "1", True)),
        *(("configure_placement", each) for each in ({}, {"replicas": 2}, {"replicas": True}, {"paused": "no"})),
    ],
)
def test_invalid_placement_arguments_change_nothing(method: str, arguments: dict[str, Any]) -> None:
    cluster = FakeCluster(has_membership=True)
    with Client("a1:1", _transport=cluster) as client, pytest.raises((TypeError, ValueError)):
        getattr(client, method)(**arguments)
    assert not cluster.membership.requests
