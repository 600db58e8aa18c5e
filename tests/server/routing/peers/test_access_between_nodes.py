"""With access control on, nodes still serve each other, and no client can act as a node."""

from typing import Any

import pytest

from ostraka._transport import DESCRIBE_CLUSTER, TransportError
from ostraka.backup._replica_checks import check_shards
from ostraka.errors import Status
from ostraka.v1.backup_pb2 import DescribeClusterResponse
from ostraka.v1.exchange_pb2 import Command, ExchangeRequest, ExchangeResponse
from ostraka.v1.recovery_pb2 import RecoverRequest
from ostraka_cli.cluster.recover import RECOVER
from ostraka_server.rules.commands import table
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.services.status.readiness import node_problems
from tests.server.routing.peers.whole_nodes import readyz, scenario, status_page
from tests.simulation.stack.simulator.cluster import Cluster

pytestmark = pytest.mark.simulation

INTERNAL = sorted(spec.name for spec in vars(table).values() if isinstance(spec, CommandSpec) and spec.internal)


async def set_mode(cluster: Cluster, mode: Any) -> str:
    """Make all new clients admins, as well as a certificate with the name of node n1. Return their token."""
    access = cluster.client().access
    await access.grant("admins", "admin")
    await access.add_user("root", roles=["admins"], certificates=["n1"])
    cluster.token = (await access.create_token("root")).token
    await cluster.client().access.set_mode(mode)
    return cluster.token


@pytest.mark.deep
@scenario
async def test_requests_that_involve_other_nodes_work_through_every_node(cluster: Cluster) -> None:
    token = await set_mode(cluster, "on")
    for number, host in enumerate(cluster.nodes):
        client = cluster.client_through(host)
        await client.configure_placement(paused=number == 1)
        await client.split(f"key {number}")
        described = await client.wire.unary(host.address, DESCRIBE_CLUSTER.path, b"", 2.0, token)
        assert DescribeClusterResponse.FromString(described).name == "simulated"
    await cluster.until(lambda: len({cluster.leader_of(each) for each in cluster.group_numbers[1:]} - {None}) == 3, 10)
    await cluster.sleep(2.0)
    assert [check.is_complete for check in await check_shards(cluster.client())] == [True] * 5
    for host in cluster.nodes:
        assert (await status_page(host))["problems"] == []
        assert not host.up.node.audit.failed_authentications
        assert not host.up.node.audit.denials


@pytest.mark.deep
@scenario
async def test_a_new_node_that_demands_credentials_counts_as_reachable(cluster: Cluster) -> None:
    await set_mode(cluster, "on")
    new = cluster.join()
    await cluster.until(lambda: "`ostraka node add n4`" in readyz(new), 5.0)
    await cluster.sleep(2.0)
    new.up.node.access.policy, new.up.node.access.rejection = cluster.nodes[0].up.node.access.policy, None
    response = await cluster.client().add_node("n4", dry_run=True)
    assert new.up.node.audit.failed_authentications[True] == 1
    assert not [warning for warning in response.warnings if "cannot reach" in warning]


@pytest.mark.deep
@scenario
async def test_a_running_node_without_replica_connections_cannot_be_declared_lost(cluster: Cluster) -> None:
    token = await set_mode(cluster, "on")
    survivor, *others = cluster.nodes
    for host in others:
        host.process.start(host.up.node.peers.close())
    await cluster.sleep(2.0)
    request = RecoverRequest(lost=["n2", "n3"]).SerializeToString()
    with pytest.raises(TransportError, match="node n2 is still running"):
        await cluster.client().wire.unary(survivor.address, RECOVER.path, request, 10.0, token)


@pytest.mark.deep
@scenario
async def test_a_node_that_is_too_stale_says_why_it_is_not_ready(cluster: Cluster) -> None:
    await set_mode(cluster, "on")
    host = cluster.followers[0]
    node = host.up.node
    cluster.cut_off([host], 65.0)
    await cluster.until(lambda: node.access.rejection is not None, 65.0)
    assert node.access.rejection.error.message in node_problems(node.gateway, node.status.problems)
    assert not node.status.is_healthy()
    await cluster.until(lambda: node.status.ready and node.status.is_healthy(), 30.0)


@pytest.mark.scaled
@pytest.mark.parametrize("mode", ["off", "audit", "on"])
def test_the_client_port_rejects_internal_commands(mode: str) -> None:
    @scenario
    async def send(cluster: Cluster) -> None:
        await set_mode(cluster, mode)
        commands = [Command(**{name: {}}) for name in INTERNAL]
        commands += [Command(batch={"commands": [command]}) for command in commands]
        stream = await cluster.client(certificate=["n1"]).wire.open(cluster.must_lead.address)
        for number, command in enumerate(commands * 2, 1):
            call = {"id": number, "command": command, "forwarded": number > len(commands)}
            await stream.send(ExchangeRequest(calls=[call]).SerializeToString())
            (reply,) = ExchangeResponse.FromString(await stream.receive()).replies
            assert reply.error.code in (Status.INVALID_ARGUMENT, Status.PERMISSION_DENIED), command
            assert reply.error.detail.surely_not_done
            assert command.HasField("batch") or "internal" in reply.error.message

    assert "resolve" in INTERNAL
    send()
