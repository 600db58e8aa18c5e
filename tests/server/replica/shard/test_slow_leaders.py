"""Leaders that are running, but have a long backlog of work."""

import pytest

from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


def put_behind(node, seconds):
    """Delay every event of the node by `seconds` more. Its heartbeats are late, but none is lost."""
    process, happen = node.process, node.process.happen
    process.happen = lambda *event: process._timeline.after(seconds, lambda: happen(*event))


async def fall_behind(cluster, node):
    for _ in range(4):  # Add the delay gradually, because a sudden gap would cause an election.
        await cluster.sleep(2.0)
        put_behind(node, 0.09)


@pytest.mark.deep
@pytest.mark.parametrize("size", [3, 5])
def test_a_leader_with_a_long_backlog_transfers_its_leadership(size):
    async def scenario(cluster: Cluster) -> None:
        slow, client = cluster.must_lead, cluster.client()
        await client.put("k", "before")
        await fall_behind(cluster, slow)
        await cluster.until(lambda: cluster.leader not in (None, slow), 6.0)
        await client.put("k", "finds the leader")
        await client.put("k", "connects to it")  # This may still take a detour through the open connection.
        began = cluster.now
        await client.put("k", "after")
        assert cluster.now - began < 0.1

    run(scenario, size=size)


@pytest.mark.scaled
@pytest.mark.parametrize("may_lead", [True, False])
def test_the_quickest_follower_takes_over_if_it_can(may_lead):
    async def scenario(cluster: Cluster) -> None:
        slow = cluster.must_lead
        quick, other = (node for node in cluster.nodes if node is not slow)
        quick.up.group.replica.may_lead = may_lead
        put_behind(other, 0.04)
        await fall_behind(cluster, slow)
        await cluster.until(lambda: cluster.leader not in (None, slow), 10.0)
        assert cluster.leader is (quick if may_lead else other)

    run(scenario)


@pytest.mark.deep
def test_a_node_that_stays_behind_is_given_no_shards():
    async def scenario(cluster: Cluster) -> None:
        slow, client = cluster.must_lead, cluster.client()
        for key in "bcdef":
            await client.split(key)
        await fall_behind(cluster, slow)
        await cluster.sleep(6.0)
        for _ in range(30):
            assert not any(group.leads for group in slow.up.replicas.groups.values())
            await cluster.sleep(0.5)

    run(scenario)


@pytest.mark.deep
def test_a_leader_that_is_only_occasionally_late_keeps_its_leadership():
    async def scenario(cluster: Cluster) -> None:
        leader = cluster.must_lead
        ballot = leader.up.group.replica.ballot
        for number in range(30):
            leader.process.pause()
            await cluster.sleep(0.45)
            leader.process.resume()
            await cluster.sleep(2.1 + number / 30)
        assert leader.up.group.replica.ballot == ballot

    run(scenario)


@pytest.mark.deep
def test_nodes_that_are_all_slow_keep_their_leaderships(caplog):
    async def scenario(cluster: Cluster) -> None:
        for node in cluster.nodes:
            node.seem_too_slow_to_lead()
        ballot = cluster.must_lead.up.group.replica.ballot
        await cluster.sleep(30.0)
        assert cluster.must_lead.up.group.replica.ballot == ballot

    run(scenario)
    assert "too slow to lead" not in caplog.text


@pytest.mark.deep
def test_a_load_that_overwhelms_every_leader_does_not_keep_circling():
    async def scenario(cluster: Cluster) -> None:
        leaders = [cluster.must_lead]
        for _ in range(500):
            for node in cluster.nodes:
                node.up.serving.control.balancer._election_timeout_s = -1.0 if node.up.group.leads else 0.7
            await cluster.sleep(0.1)
            if cluster.leader not in (None, leaders[-1]):
                leaders.append(cluster.leader)
        assert len(leaders) == len(set(leaders)) == 3

    run(scenario)
