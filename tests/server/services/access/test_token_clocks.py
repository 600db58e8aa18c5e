"""A wall clock that was wrong once neither extends nor ends the life of a token."""

import pytest

from ostraka.errors import Unauthenticated
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from tests.simulation.stack.helpers.access_setup import turn_on
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation

YEAR_S = 365 * 24 * 3600


def test_a_token_from_a_clock_that_was_ahead_ends_after_its_ttl() -> None:
    async def scenario(cluster: Cluster) -> None:
        await turn_on(cluster)
        (host,) = cluster.nodes
        host.wall.put(YEAR_S)
        client = cluster.client(token=(await cluster.client().access.create_token("root", ttl=5)).token)
        host.wall.put(-YEAR_S)
        await cluster.sleep(4.9)
        await client.put("a", "1")
        await cluster.sleep(2.2)
        with pytest.raises(Unauthenticated):
            await client.put("a", "1")

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("error_s", [YEAR_S, -YEAR_S])
def test_a_token_survives_a_time_with_a_wrong_clock(error_s: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await turn_on(cluster)
        (host,) = cluster.nodes
        client = cluster.client(token=(await cluster.client().access.create_token("root", ttl=60)).token)
        await client.put("a", "1")
        host.wall.put(error_s)
        await cluster.sleep(5.0)
        host.wall.put(-error_s)
        await client.put("a", "1")

    run(scenario, size=1)


@pytest.mark.scaled
@pytest.mark.parametrize("error_s", [YEAR_S, -YEAR_S])
def test_one_wrong_clock_of_three_affects_neither_the_creation_nor_the_expiry_of_a_token(error_s: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await turn_on(cluster)
        await cluster.sleep(1.5)
        leader = cluster.leader_of(SYSTEM_GROUP)
        leader.wall.put(error_s)
        token = (await cluster.client().access.create_token("root", ttl=3)).token
        clients = [cluster.client_through(host, token=token) for host in cluster.nodes]
        for client in clients:
            await client.get("a")
        await cluster.sleep(3.0)
        for client in clients:
            with pytest.raises(Unauthenticated, match="expired"):
                await client.get("a")

    run(scenario)
