"""With the default settings, a heavy load is slowed down instead of rejected, and others do not wait behind it."""

import asyncio
from dataclasses import replace

import pytest

from ostraka.errors import Overloaded, Status
from ostraka.v1.common_pb2 import OVERLOADED
from ostraka.v1.exchange_pb2 import Error
from ostraka.v1.kv_pb2 import PutRequest
from ostraka_server.replica.shard.applier import Applier
from ostraka_server.routing.gateway import pacing
from tests.simulation.stack.helpers import etcd_rpcs, rpcs
from tests.simulation.stack.simulator.cluster import DEFAULTS, LIMITS, run
from tests.simulation.stack.simulator.sites import MBIT, Distance
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

FAR = Distance(0.12)
FAR_AND_SLOW = Distance(0.12, 100 * MBIT)


async def connected(cluster, client):
    """Return the client once it has a session, and the nodes have measured their round trips."""
    await client.put("first", "")
    await cluster.sleep(3.0)
    return client


async def load(put, callers, size, rounds=1):
    async def caller(number):
        for _ in range(rounds):
            await put(b"key %d" % number, bytes(size))

    await asyncio.gather(*map(caller, range(callers)))


async def duration_s(cluster, awaitable):
    began = cluster.now
    await awaitable
    return cluster.now - began


def rejections(cluster):
    return sum(node.up.gateway.tally.errors[OVERLOADED] for node in cluster.nodes)


async def by_sdk(cluster):
    return (await connected(cluster, cluster.client(near=cluster.must_lead))).put


async def by_forwarding(cluster):
    follower = cluster.followers[0]
    return (await connected(cluster, cluster.client_through(follower, near=follower))).put


async def by_unary_rpcs(cluster):
    client = await connected(cluster, cluster.client())
    return rpc_put(lambda: cluster.must_lead, "/ostraka.v1.KV/Put", client.number)


async def by_etcd(cluster):
    client, shard = await etcd_rpcs.enable(cluster)
    return rpc_put(lambda: cluster.leader_of(shard), "/etcdserverpb.KV/Put", client.number)


def rpc_put(leader, path, port):
    async def put(key, value):
        request = PutRequest(key=key, value=value)  # Both APIs have the same numbers for these fields.
        response = await rpcs.call(leader(), path, request, Credentials(port=port))
        assert not isinstance(response, Error)

    return put


@pytest.mark.deep
@pytest.mark.parametrize(("callers", "size"), [(3000, 128), (100, 50_000)])
def test_a_steady_load_needs_one_round_trip_for_each_call(callers, size):
    async def scenario(cluster):
        put = await by_sdk(cluster)
        await load(put, callers, size, rounds=3)

        assert await duration_s(cluster, load(put, callers, size)) < 1.5 * FAR.round_trip_s
        assert not rejections(cluster)

    run(scenario, distance=FAR, **DEFAULTS)


@pytest.mark.deep
@pytest.mark.parametrize("connect", [by_sdk, by_forwarding, by_unary_rpcs, by_etcd])
def test_a_writer_that_saturates_the_link_is_not_rejected_and_delays_others_briefly(connect):
    async def scenario(cluster):
        large, small = await connect(cluster), await connect(cluster)
        idle_s = await duration_s(cluster, small(b"small", b""))

        # The send window of an idle link needs two more round trips for the first megabyte.
        slow_start_s = 2 * idle_s
        writing = asyncio.create_task(duration_s(cluster, load(large, 20, 500_000)))
        await cluster.sleep(0.01)
        assert await duration_s(cluster, small(b"small", b"")) < 2 * idle_s + 0.2 + slow_start_s
        while not writing.done():
            assert await duration_s(cluster, small(b"small", b"")) < 2 * idle_s + 0.2

        assert await writing < 20 * 500_000 / FAR_AND_SLOW.bytes_per_s + 5 * idle_s
        assert not rejections(cluster)

    run(scenario, distance=FAR_AND_SLOW, etcd=connect is by_etcd, **DEFAULTS)


@pytest.mark.deep
def test_a_client_that_saturates_its_own_link_keeps_its_lease():
    async def scenario(cluster):
        client = await connected(cluster, cluster.client())
        async with client.lease(1.2) as lease:
            await load(client.put, 40, 500_000)
            assert not lease.lost

    run(scenario, size=1, distance=FAR_AND_SLOW, **DEFAULTS)


@pytest.mark.deep
def test_a_call_that_waits_too_long_is_definitely_not_applied(monkeypatch):
    async def scenario(cluster):
        client = await connected(cluster, cluster.client(timeout=20))
        with monkeypatch.context() as held_back:
            held_back.setattr(Applier, "is_near_limit", True)
            writing = asyncio.create_task(load(client.put, 4, 500_000))
            await cluster.sleep(0.5)

            for timeout_s in (1.0, 2.0, 5.0):
                with pytest.raises(Overloaded):
                    await client.put("late", "", timeout=timeout_s)
            assert rejections(cluster) <= 6
            assert await client.get("first", timeout=1.0), "reads do not wait behind writes"

        await writing
        assert await client.get("late") is None

    run(scenario, distance=FAR, **DEFAULTS)


@pytest.mark.deep
def test_a_flood_of_small_unary_puts_shares_no_batch_with_another_client(monkeypatch):
    async def scenario(cluster):
        flooder, other = await by_unary_rpcs(cluster), await by_unary_rpcs(cluster)
        with monkeypatch.context() as held_back:
            held_back.setattr(Applier, "is_near_limit", True)
            puts = []
            while not rejections(cluster):
                puts += (asyncio.create_task(flooder(b"key", b"")) for _ in range(10))
                await cluster.sleep(0.06)

            puts += (asyncio.create_task(flooder(b"key", b"")) for _ in range(10))
            innocent = asyncio.create_task(other(b"other", b""))
            await cluster.sleep(0.06)
            assert cluster.must_lead.up.gateway.tally.operations["unread", Status.RESOURCE_EXHAUSTED] == 10

        await innocent
        await asyncio.gather(*puts, return_exceptions=True)

    monkeypatch.setattr(pacing, "WINDOW_BYTES_MIN", 1)
    run(scenario, size=1, limits=replace(LIMITS, calls_in_flight_max=100))


@pytest.mark.deep
def test_a_lease_survives_waiting_calls_that_fill_its_stream(monkeypatch):
    async def scenario(cluster):
        client = cluster.client(timeout=20)
        async with client.lease(1.0) as lease:
            with monkeypatch.context() as held_back:
                held_back.setattr(Applier, "is_near_limit", True)
                writing = asyncio.create_task(load(client.put, 5, 5000))
                await cluster.sleep(3.0)
                assert cluster.must_lead.up.gateway.waiting
                assert not lease.lost
            await writing

    monkeypatch.setattr(pacing, "WINDOW_BYTES_MIN", 1)
    run(scenario, size=1, limits=replace(LIMITS, calls_per_stream_max=5))
