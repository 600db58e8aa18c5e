"""A node is ready only if its links work in both directions, and a failed node does not make the others unready."""

import pytest

from ostraka_server.routing.peers.links import GRACE_S, REPORT_EXPIRY_S
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

SETTLED_S = GRACE_S + REPORT_EXPIRY_S + 2.0


def is_ready(node: Host) -> bool:
    return node.serves and node.up.node.status.ready


async def all_ready(cluster: Cluster) -> None:
    """Wait until all nodes are ready, with both groups led by one node."""
    await cluster.until(lambda: all(map(is_ready, cluster.nodes)), 5.0)
    await cluster.client().transfer_leader(0, cluster.must_lead.name)
    await cluster.sleep(1.5)


async def holds(cluster: Cluster, expected: dict[Host, bool], seconds: float) -> None:
    for _ in range(int(seconds / 0.05)):
        assert {node: is_ready(node) for node in expected} == expected
        await cluster.sleep(0.05)


@pytest.mark.deep
def test_a_leader_transfer_makes_no_node_unready():
    async def scenario(cluster: Cluster) -> None:
        await all_ready(cluster)
        for target in (*cluster.followers, cluster.must_lead):
            assert cluster.must_lead.up.group.transfer(target.up.group.replica.id)
            for _ in range(500):
                assert [node.up.node.status.problems() for node in cluster.nodes] == [[]] * 3
                await cluster.sleep(0.0002)
            await cluster.sleep(3.0)
            assert cluster.leader is target

    run(scenario)


def block_connections(source: Host, target: Host) -> set[str]:
    """Make the connections from one node to another fail, until the returned set is cleared."""
    blocked, sockets = {target.name}, source.up.node.peers._sockets
    connect = sockets.connect

    async def unless_blocked(make, address):
        if address.host in blocked:
            raise ConnectionRefusedError("blocked")
        return await connect(make, address)

    sockets.connect = unless_blocked
    if link := source.up.node.peers._links.get(target.name):
        source.process.call(link.close)
    return blocked


@pytest.mark.deep
@pytest.mark.parametrize("direction", ["inbound", "outbound", "both"])
def test_a_restarted_node_is_ready_only_when_the_next_one_can_be_stopped(direction):
    async def scenario(cluster: Cluster) -> None:
        await all_ready(cluster)
        leader, (restarted, other) = cluster.must_lead, cluster.followers
        await restarted.stop()
        blocks = [] if direction == "outbound" else [block_connections(other, restarted)]
        restarted.start()
        blocks += [] if direction == "inbound" else [block_connections(restarted, other)]
        await holds(cluster, {restarted: False, leader: True, other: True}, SETTLED_S)
        assert restarted.up.group.leader_node == leader.name
        (problem,) = restarted.up.node.links.problems()
        assert other.name in problem
        for blocked in blocks:
            blocked.clear()
        await cluster.until(lambda: is_ready(restarted), 2.0)
        await leader.stop()
        assert (await cluster.client().put("key", "value", timeout=3.0)).revision

    run(scenario)


@pytest.mark.deep
def test_a_node_that_receives_but_cannot_send_is_the_only_unready_one():
    async def scenario(cluster: Cluster) -> None:
        await all_ready(cluster)
        leader, (mute, other) = cluster.must_lead, cluster.followers
        blocks = [block_connections(mute, leader), block_connections(mute, other)]
        await holds(cluster, {leader: True, other: True}, SETTLED_S)
        assert mute.up.group.leader_node == leader.name
        assert not is_ready(mute)
        for blocked in blocks:
            blocked.clear()

    run(scenario)


@pytest.mark.deep
def test_a_link_that_breaks_later_makes_both_of_its_ends_unready_until_it_is_restored():
    async def scenario(cluster: Cluster) -> None:
        await all_ready(cluster)
        leader, (one, other) = cluster.must_lead, cluster.followers
        blocked = block_connections(one, other)
        await holds(cluster, {leader: True}, SETTLED_S)
        assert not is_ready(one)
        assert not is_ready(other)
        blocked.clear()
        await cluster.until(lambda: all(map(is_ready, cluster.nodes)), 3.0)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("fault", ["killed", "partitioned", "frozen"])
def test_the_survivors_stay_ready_and_can_restart_while_a_node_is_down(fault):
    async def scenario(cluster: Cluster) -> None:
        await all_ready(cluster)
        leader, (down, other) = cluster.must_lead, cluster.followers
        if fault == "killed":
            down.kill()
        elif fault == "partitioned":
            cluster.cut_off([down], 1000.0)
        else:  # Its connections stay open, but it sends nothing.
            down.up.node.peers.send = down.up.node.peers.send_report = lambda *_: ()
        await holds(cluster, {leader: True, other: True}, SETTLED_S)
        await other.stop()
        other.start()
        await cluster.until(lambda: is_ready(leader) and is_ready(other), 6.0)
        if fault == "frozen":
            down.kill()  # I1 cannot see the patch, and would wait for this node's votes.

    run(scenario)


@pytest.mark.deep
def test_one_broken_link_is_tolerated_among_five_nodes():
    async def scenario(cluster: Cluster) -> None:
        await all_ready(cluster)
        block_connections(*cluster.followers[:2])
        await holds(cluster, dict.fromkeys(cluster.nodes, True), SETTLED_S)

    run(scenario, size=5)


@pytest.mark.deep
def test_a_connection_to_the_wrong_node_is_rejected_and_retried():
    async def scenario(cluster: Cluster) -> None:
        await all_ready(cluster)
        leader, (moved, other) = cluster.must_lead, cluster.followers
        await moved.stop()
        cluster.wires.hosts[moved.name] = leader  # A stale DNS record points to an address that was reused.
        await cluster.sleep(2.0)
        cluster.wires.hosts[moved.name] = moved
        moved.start()
        await cluster.until(lambda: is_ready(moved), 3.0)
        assert other.up.node.peers.is_reachable(moved.name)

    run(scenario)
