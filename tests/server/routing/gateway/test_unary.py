"""The long polls of locks, on whole nodes. A follower must give the same results as the leader."""

import asyncio

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lock_pb2 import AcquireRequest, AcquireResponse, LocksRequest
from ostraka_server.routing.gateway.unary import acquire, execute, observe
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation

HOLDER, WAITER = 1, 2
RELEASE = Command(release={"name": b"l", "owner": HOLDER})


def start(host, work):
    """Run `work(gateway, clock)` in the process of a node."""
    started = asyncio.get_running_loop().create_future()

    def begin():
        started.set_result(asyncio.ensure_future(work(host.up.node.gateway, host.process.clock)))

    host.process.happen("unary", begin)
    return started


async def call(host, work):
    return await (await start(host, work))


def acquiring(owner, timeout_s):
    request = AcquireRequest(name=b"l", owner=owner, ttl_ms=600_000)
    return lambda gateway, clock: acquire(gateway, request, timeout_s, clock)


def executing(command):
    return lambda gateway, _: execute(gateway, command, None)


async def held(cluster):
    await cluster.client().put("ready", "")
    await cluster.sleep(3.0)
    assert (await call(cluster.must_lead, acquiring(HOLDER, 5.0))).token


async def waiters(cluster):
    reply = await call(cluster.must_lead, executing(Command(locks={"name": b"l"})))
    return [each.owner for each in reply.locks.locks[0].waiters]


@pytest.mark.deep
def test_a_contended_acquire_returns_token_0_before_its_deadline_on_every_node():
    async def scenario(cluster):
        await held(cluster)
        for host in cluster.nodes:
            for timeout_s in (0.4, 3.0, 10.0):
                began = cluster.now
                response = await call(host, acquiring(WAITER, timeout_s))
                assert isinstance(response, AcquireResponse), response
                assert (response.token, response.position) == (0, 0)
                assert 0.45 * timeout_s < response.waited_ms / 1000 <= 1.01 * (cluster.now - began) < timeout_s
                assert await waiters(cluster) == []

    run(scenario)


@pytest.mark.deep
def test_an_acquire_without_a_deadline_waits_until_the_lock_is_free_and_reports_the_whole_wait():
    async def scenario(cluster):
        await held(cluster)
        waiting = await start(cluster.followers[0], acquiring(WAITER, None))
        await cluster.sleep(23.0)
        await call(cluster.must_lead, executing(RELEASE))
        response = await waiting
        assert response.token and 22_000 < response.waited_ms < 24_000

    run(scenario)


@pytest.mark.deep
def test_a_cancelled_acquire_leaves_the_queue():
    async def scenario(cluster):
        await held(cluster)
        waiting = await start(cluster.followers[0], acquiring(WAITER, None))
        await cluster.sleep(1.0)
        assert await waiters(cluster) == [WAITER]
        waiting.cancel()
        await cluster.sleep(0.5)
        assert await waiters(cluster) == []

    run(scenario)


@pytest.mark.deep
def test_an_observer_on_a_follower_outlasts_quiet_periods():
    async def first_two(gateway, _):
        states = observe(gateway, LocksRequest(name=b"l"))
        return [await anext(states), await anext(states)]

    async def scenario(cluster):
        await held(cluster)
        observing = await start(cluster.followers[0], first_two)
        await cluster.sleep(23.0)
        await call(cluster.must_lead, executing(RELEASE))
        assert [state.locks[0].holder.owner for state in await observing] == [HOLDER, 0]

    run(scenario)
