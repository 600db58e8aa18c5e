"""A node knows whose users it has, so that a client can tell a wrong token from a wrong cluster or an empty node."""

import pytest

from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


def test_only_a_member_names_a_cluster():
    async def scenario(cluster):
        member = cluster.must_lead
        await cluster.client().put("key", "value")
        assert member.up.node.access.cluster == member.up.node.handshake.standing.cluster != 0

        applicant = cluster.join("new")
        await cluster.sleep(0.1)
        assert applicant.up.node.access.cluster == 0

    run(scenario, size=1)
