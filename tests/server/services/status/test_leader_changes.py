"""The metric behind OstrakaLeaderUnstable counts new leaders, and not the loss of contact with the same one."""

import pytest

from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_a_follower_counts_a_leader_only_if_it_is_another_one() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.until_caught_up()
        leader = cluster.must_lead
        follower = cluster.followers[0]
        group = follower.up.group
        await cluster.until(lambda: group.leader_node == leader.name, 5.0)
        before = group.stats.leaders

        cluster.cut_off([follower], 60.0)
        await cluster.until(lambda: group.leader_node is None, 5.0)
        cluster.wires.calm()
        await cluster.until(lambda: group.leader_node == leader.name, 10.0)
        assert group.stats.leaders == before

        leader.kill()
        await cluster.until(lambda: group.stats.leaders == before + 1, 10.0)

    run(scenario)
