"""A cluster works with the documented firewall rules, which admit the nodes only to each other's replica ports."""

import logging

import pytest

from ostraka._transport import TransportError
from ostraka.backup._replica_checks import check_shards
from ostraka.errors import Status, to_wire
from ostraka.txn import Put
from ostraka_cli.cluster.node_changes import Change
from ostraka_server.base.config import Placement
from tests.simulation.stack.helpers.placement import settled, sharded
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator import host as hosts
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.streams import ClientWire

pytestmark = [pytest.mark.simulation, pytest.mark.deep]


class BlockedWire(ClientWire):
    """A node's transport to the client ports, on which a firewall drops every packet."""

    async def open(self, address, token=None):
        raise AssertionError(f"a node has opened a stream to the client port {address}")

    async def unary(self, address, method, request, timeout, token=None):
        await self._process.clock.sleep(timeout)
        raise TransportError(to_wire(Status.DEADLINE_EXCEEDED, "no response in time"))


@pytest.fixture(autouse=True)
def firewall(monkeypatch):
    monkeypatch.setattr(hosts, "ClientWire", BlockedWire)


def test_balancing_node_changes_and_checks_work_without_a_warning(caplog):
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, "bc")
        await cluster.until(
            lambda: len({cluster.leader_of(shard) for shard in cluster.group_numbers[1:]} - {None}) == 3, 10.0
        )
        for host in cluster.nodes:
            await cluster.client_through(host).txn(then=[Put("a", host.name), Put("c", host.name)])
        change = await Change.adding(cluster.join().name, cluster.join().name).request(client, False)
        assert len(change.joining) == 2 and "client address" not in str(change.warnings)
        await client.wait_for_change(change, wait_timeout=20.0)
        await settled(cluster, client)
        await client.drain_node("n1", wait_timeout=5.0)
        assert not [each.message for each in caplog.records if each.levelno >= logging.WARNING]
        assert "client address" not in str((await client.replace_node("n1", cluster.join().name)).warnings)
        assert all(each.is_complete and not each.has_diverged for each in await check_shards(client))

    run(scenario)


def test_a_recovery_works():
    async def scenario(cluster: Cluster) -> None:
        await cluster.client().put("key", "value")
        await cluster.until_caught_up()
        recovery.lose(cluster, *(lost := cluster.nodes[2:]))
        await recovery.recover(cluster, lost)
        assert (await cluster.client(timeout=20.0).get("key")).value == b"value"

    recovery.run(scenario, size=5, placement=Placement(replicas=5))
