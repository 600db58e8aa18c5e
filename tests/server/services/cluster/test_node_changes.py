"""The RPCs that change nodes, on simulated clusters: their outcomes are truthful, also when leaders fail."""

import asyncio
from collections.abc import Callable

import pytest

from ostraka._transport import ADD_NODE, TransportError
from ostraka.v1.cluster_pb2 import AddNodeRequest, ChangeResponse
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.base.config.sections import Placement
from ostraka_server.replica.shard.group import Group
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.membership.directory import Directory
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation


def system(host: Host) -> Group:
    return host.up.replicas.groups[0]


def directory(host: Host) -> Directory:
    return host.up.node.roster.directory


async def system_leader(cluster: Cluster) -> Host:
    """Return the leader of the system group once every node has the first directory."""
    await cluster.until(lambda: all(directory(host).version for host in cluster.nodes), 10.0)
    return next(host for host in cluster.nodes if system(host).replica.serving)


async def start_pending(cluster: Cluster, leader: Host) -> Host:
    host = cluster.join()
    applicants = leader.up.node.roster.applicants
    await cluster.until(lambda: host.name in applicants and not applicants[host.name].problem, 10.0)
    return host


async def add(cluster: Cluster, at: Host, name: str, *, dry_run: bool = False) -> ChangeResponse | Error:
    """Send AddNode to one node, without the SDK's retries."""
    try:
        return await ADD_NODE.call(cluster.client().wire, at.address, AddNodeRequest(node=name, dry_run=dry_run), 4.0)
    except TransportError as failed:
        return failed.error


@pytest.mark.deep
def test_any_node_accepts_a_request_and_neither_a_dry_run_nor_a_repetition_changes_anything() -> None:
    async def scenario(cluster: Cluster) -> None:
        leader = await system_leader(cluster)
        follower = next(host for host in cluster.nodes if host is not leader)
        new = await start_pending(cluster, leader)
        for dry_run, expected in (True, (False, 1)), (False, (True, 2)), (False, (False, 2)):
            response = await add(cluster, follower, new.name, dry_run=dry_run)
            assert isinstance(response, ChangeResponse), response
            assert (response.changed, response.version) == expected
            assert (list(response.joining), directory(leader).version) == ([new.up.node.roster.own.id], expected[1])

    run(scenario)


@pytest.mark.deep
def test_concurrent_requests_are_each_recorded_exactly_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        leader = await system_leader(cluster)
        names = [(await start_pending(cluster, leader)).name for _ in range(2)]
        responses = await asyncio.gather(*(add(cluster, leader, name) for name in names * 2))
        assert all(isinstance(response, ChangeResponse) for response in responses), responses
        assert sorted(each.version for each in responses if isinstance(each, ChangeResponse) and each.changed) == [2, 3]
        assert len(directory(leader).admitted) == 5

    run(scenario)


@pytest.mark.deep
def test_a_request_waits_for_a_node_that_has_just_been_started() -> None:
    async def scenario(cluster: Cluster) -> None:
        leader = await system_leader(cluster)
        assert isinstance(await add(cluster, leader, cluster.join().name), ChangeResponse)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("is_proposed", [False, True])
def test_a_leader_that_is_cut_off_says_whether_the_change_may_have_been_recorded(is_proposed: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        leader = await system_leader(cluster)
        new = await start_pending(cluster, leader)
        proposer, add_write = system(leader).proposer, system(leader).proposer.add

        def cut_off_and_add(*args: object, **kwargs: object) -> None:
            cluster.cut_off([leader], 6.0)
            add_write(*args, **kwargs)

        if is_proposed:
            proposer.add = cut_off_and_add
        else:
            cluster.cut_off([leader], 6.0)
        error = await add(cluster, leader, new.name)
        proposer.add = add_write
        assert isinstance(error, Error)
        assert (error.detail.reason, error.detail.surely_not_done) == (Reason.NO_LEADER, not is_proposed)
        assert "repeat the request" in error.message
        await cluster.sleep(8.0)
        assert is_proposed or {directory(host).version for host in cluster.nodes[:3]} == {1}
        await cluster.client().add_node(new.name)
        assert directory(leader).version == 2

    run(scenario)


@pytest.mark.deep
def test_without_a_quorum_the_error_names_the_unreachable_nodes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await system_leader(cluster)
        first, *others = cluster.nodes
        for host in others:
            host.kill()
        await cluster.sleep(5.0)
        error = await add(cluster, first, "n4")
        assert isinstance(error, Error)
        assert error.detail.surely_not_done
        assert "cannot reach n2, n3" in error.message

    run(scenario)


@pytest.mark.deep
def test_automatic_admission_adds_a_new_node_and_replaces_a_wiped_one() -> None:
    def has_copies(host: Host) -> Callable[[], bool]:
        return lambda: host.serves and finish(host.up.node.status.nodes()).settled

    async def scenario(cluster: Cluster) -> None:
        await system_leader(cluster)
        for host in cluster.nodes:
            host.kill()
            object.__setattr__(host.config, "placement", Placement(admit="auto"))  # The simulator has no TLS.
            host.start()
        await cluster.until(has_copies(cluster.join(placement=Placement())), 20.0)
        reborn = cluster.wipe(cluster.nodes[1], placement=Placement())
        await cluster.until(has_copies(reborn), 30.0)
        assert [node.name for node in directory(reborn).admitted] == ["n1", "n3", "n4", "n2"]
        assert all(group.replica.is_voter for group in reborn.up.replicas.groups.values())

    run(scenario)
