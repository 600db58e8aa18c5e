"""The stored access policy in whole nodes: changes, confirmations, staleness, recoveries and restores."""

from __future__ import annotations

import pytest

from ostraka import PermissionDenied, Unauthenticated, tokens
from ostraka.v1.access_pb2 import ACCESS_ON, ADMIN, READ, WRITE, PolicyChange
from tests.simulation.stack.cluster import Cluster, SimulatedClient, run

pytestmark = pytest.mark.simulation

ROOT, SHOP = tokens.PREFIX + "r" * 43, tokens.PREFIX + "s" * 43

SETUP = [
    PolicyChange(grant={"name": "admins", "grants": [{"permission": ADMIN}]}),
    PolicyChange(
        grant={"name": "shop", "grants": [{"permission": p, "start": b"a", "end": b"b"} for p in (READ, WRITE)]}
    ),
    PolicyChange(edit_user={"name": "root", "add_roles": ["admins"]}),
    PolicyChange(edit_user={"name": "shop", "add_roles": ["shop"]}),
    PolicyChange(add_token={"user": "root", "hash": tokens.hash_of(ROOT)}),
    PolicyChange(add_token={"user": "shop", "hash": tokens.hash_of(SHOP)}),
]
TURN_ON = PolicyChange(set_mode=ACCESS_ON)


async def turn_on(cluster: Cluster) -> SimulatedClient:
    """Create the users and turn access control on in one request. Return the admin's client."""
    root = cluster.client(token=ROOT, timeout=20)
    await root.access.change(*SETUP, TURN_ON)
    return root


def test_a_change_through_any_node_is_enforced_everywhere_when_it_returns() -> None:
    async def scenario(cluster: Cluster) -> None:
        await turn_on(cluster)
        for version, host in enumerate(cluster.nodes, 2):
            began = cluster.now
            result = await cluster.client_through(host, token=ROOT).access.add_user(host.name)
            assert (result.version, result.changed, result.enforced) == (version, True, True)
            assert {each.up.node.access.policy.version for each in cluster.nodes} == {version}
            assert cluster.now - began < 0.14, "no node waits for a heartbeat or a periodic report"
        await cluster.client(token=SHOP).put("a", "1")
        with pytest.raises(PermissionDenied):
            await cluster.client(token=SHOP).put("b", "1")
        with pytest.raises(Unauthenticated):
            await cluster.client().get("a")

    run(scenario, size=5)
