"""The RPCs between nodes, with whole nodes on virtual time: their routes, outcomes, deadlines and cancellation."""

import asyncio
from typing import Any

import pytest

from ostraka._transport import CONFIGURE_PLACEMENT
from ostraka.errors import Status
from ostraka.v1.cluster_pb2 import ConfigurePlacementRequest
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.routing.peers.unary import HEALTH_CHECK
from tests.server.routing.peers.whole_nodes import responder, scenario, send
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation


def record_client_port_calls(cluster: Cluster) -> list[str]:
    """Return a live list of the RPCs that nodes send to client ports, except for health checks."""
    methods: list[str] = []
    for host in cluster.nodes:
        wire: Any = host.up.node.surroundings.clients

        async def unary(address: str, method: str, *rest: Any, send: Any = wire.unary) -> Any:
            methods.extend({method} - {HEALTH_CHECK})
            return await send(address, method, *rest)

        wire.unary = unary
    return methods


def block(host: Host) -> list[str]:
    """Make the node's ConfigurePlacement wait forever. Return a live list of what happens to those RPCs."""
    events: list[str] = []

    async def wait(request: object, timeout_s: float) -> None:
        events.append("started" if 1.5 < timeout_s < 2.0 else f"started with {timeout_s} s")
        try:
            await asyncio.Event().wait()
        finally:
            events.append("cancelled")

    admin: Any = host.up.serving.control.admin
    admin.group_to_change_nodes, admin.change_nodes = lambda: None, wait
    return events


@pytest.mark.deep
@scenario
async def test_admin_requests_and_checks_do_not_use_client_ports(cluster: Cluster) -> None:
    methods = record_client_port_calls(cluster)
    for number, host in enumerate(cluster.nodes):
        client = cluster.client_through(host)
        await client.configure_placement(paused=number == 1)
        await client.split(f"key {number}")
        assert [await responder(host, other) for other in cluster.nodes] == ["n1", "n2", "n3"]
    await cluster.until(
        lambda: len({cluster.leader_of(each) for each in cluster.group_numbers[1:]} - {None}) == 3, 10.0
    )
    assert methods == []


@pytest.mark.deep
@scenario
async def test_a_third_node_relays_around_a_broken_link(cluster: Cluster) -> None:
    leader = cluster.leader_of(0)
    assert leader is not None
    cut_off = next(host for host in cluster.nodes if host is not leader)
    cluster.wires.isolate([leader.number], [cut_off.number], 60.0)
    await cluster.sleep(6.0)
    methods = record_client_port_calls(cluster)
    assert (await responder(cut_off, leader), await responder(leader, cut_off)) == (leader.name, cut_off.name)
    assert methods == []


@pytest.mark.deep
@scenario
async def test_errors_arrive_with_their_details(cluster: Cluster) -> None:
    one, two, _ = cluster.nodes
    invalid = ConfigurePlacementRequest(replication_factor=1000).SerializeToString()
    for method, request, code in (
        (CONFIGURE_PLACEMENT.path, invalid, Status.INVALID_ARGUMENT),
        (CONFIGURE_PLACEMENT.path, b"\xff", Status.INVALID_ARGUMENT),
        ("/ostraka.v1.Cluster/Unknown", b"", Status.UNIMPLEMENTED),
        ("/ostraka.v1.Watch/Watch", b"", Status.UNIMPLEMENTED),
    ):
        error = await send(one, two, method, request)
        assert isinstance(error, Error)
        assert (error.code, error.detail.surely_not_done) == (code, True)


@pytest.mark.deep
@scenario
async def test_a_deadline_or_a_cancellation_ends_the_rpc_on_both_nodes(cluster: Cluster) -> None:
    one, two, _ = cluster.nodes
    events = block(two)
    error = await send(one, two, CONFIGURE_PLACEMENT.path)
    assert isinstance(error, Error)
    assert (error.code, error.detail.surely_not_done) == (Status.DEADLINE_EXCEEDED, False)
    task = send(one, two, CONFIGURE_PLACEMENT.path)
    await cluster.sleep(0.2)
    task.cancel()
    await cluster.sleep(0.2)
    assert events == ["started", "cancelled"] * 2


@pytest.mark.deep
@scenario
async def test_the_outcome_is_unknown_if_the_receiver_dies(cluster: Cluster) -> None:
    one, two, _ = cluster.nodes
    events, task = block(two), send(one, two, CONFIGURE_PLACEMENT.path)
    await cluster.until(lambda: events == ["started"], 1.0)
    two.kill()
    error = await task
    assert isinstance(error, Error)
    assert (error.detail.reason, error.detail.surely_not_done) == (Reason.NO_LEADER, False)
