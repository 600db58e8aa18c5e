"""Counts the round trips of gets that overlap, as they do on a shared cluster. Each node has a site of its own."""

import asyncio
from random import Random
from statistics import mean

import pytest

from ostraka_server.replica.shard.reads.read_index import REQUESTS_PER_ROUND_TRIP
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.sites import Distance
from tests.simulation.stack.tiers.links import SETTINGS

pytestmark = pytest.mark.simulation

ROUND_TRIP_S = 0.04


def host_of(cluster, site):
    return cluster.must_lead if site == "leader" else cluster.followers[0]


def requests_of(host):
    return host.up.replicas.groups[FIRST_GROUP].read_index.pending._next_number


def picks_at(host, client):
    return sum(each.picks for each in client.balancer.snapshot() if each.node == host.name)


async def warm_client(cluster, host, policy):
    options = {"balancer": "weighted"} if policy == "weighted" else {"zone": host.config.zone, "stay_in_zone": True}
    client = cluster.client(near=host, **options)
    for _ in range(15):
        await client.get("key")
        await cluster.sleep(0.2)
    return client


async def gets_at_random_times(cluster, clients, per_s, count):
    """Return the average duration of the gets, in round trips."""

    async def get(client):
        began = cluster.now
        await client.get("key")
        return cluster.now - began

    random = Random(1)
    gets = []
    for _ in range(count):
        gets.append(asyncio.ensure_future(get(random.choice(clients))))
        await cluster.sleep(random.expovariate(per_s))
    return mean(await asyncio.gather(*gets)) / cluster.sites.usual.round_trip_s


@pytest.mark.scaled
@pytest.mark.parametrize("site", ["leader", "follower"])
@pytest.mark.parametrize("policy", ["weighted", "stay_in_zone"])
@pytest.mark.parametrize(("per_s", "count"), [(50, 150), (5, 80), (2000, 800)])
def test_a_get_takes_about_one_round_trip_at_any_rate(site, policy, per_s, count):
    async def scenario(cluster):
        host = host_of(cluster, site)
        clients = await asyncio.gather(*(warm_client(cluster, host, policy) for _ in range(3)))
        began = cluster.now
        requests = requests_of(host)
        round_trips = await gets_at_random_times(cluster, clients, per_s, count)
        assert 1 <= round_trips <= 1.15
        assert requests_of(host) - requests <= REQUESTS_PER_ROUND_TRIP * (cluster.now - began) / ROUND_TRIP_S

    run(scenario, distance=Distance(ROUND_TRIP_S), zones=3, **SETTINGS)


@pytest.mark.scaled
@pytest.mark.parametrize("site", ["leader", "follower"])
def test_requests_do_not_overlap_on_a_fast_network(site):
    async def scenario(cluster):
        host = host_of(cluster, site)
        client = await warm_client(cluster, host, "stay_in_zone")
        began = cluster.now
        requests = requests_of(host)
        await gets_at_random_times(cluster, [client], 4000, 100)
        assert 0 < requests_of(host) - requests <= (cluster.now - began) / 0.002

    run(scenario, distance=Distance(0.002), zones=3)


@pytest.mark.deep
@pytest.mark.parametrize("site", ["leader", "follower"])
def test_busy_and_quiet_clients_both_read_at_the_near_node(site):
    async def scenario(cluster):
        host = host_of(cluster, site)

        async def near_share(per_s, count):
            client = await warm_client(cluster, host, "weighted")
            before = picks_at(host, client)
            await gets_at_random_times(cluster, [client], per_s, count)
            return (picks_at(host, client) - before) / count

        shares = await asyncio.gather(near_share(30, 1200), near_share(2, 80), near_share(0.5, 20))
        assert min(shares) >= 0.9

    run(scenario, distance=Distance(ROUND_TRIP_S), zones=3, **SETTINGS)
