"""A client adds little load to a cluster that is slow or down as a whole, and still leaves a node that has failed."""

import asyncio
from contextlib import suppress

import pytest

from ostraka._core.calls.suspension import SUSPENDED_MAX_S
from ostraka._transport import TransportError
from ostraka.errors import OstrakaError, Status, to_wire
from tests.client.core.calls.faulty_nodes import Faulty
from tests.rigs.clocks import virtual_time

ALL = "n1", "n2", "n3"


class Slow(Faulty):
    """A cluster whose nodes can respond late to queries, or refuse connections."""

    def __init__(self, clock):
        super().__init__(clock)
        self.delays_s = {}
        self.is_down = False

    def slow_down(self, *names, seconds=0.9):
        self.delays_s = {self.named(name).address: seconds for name in names}

    def check_up(self):
        if self.is_down:
            raise TransportError(to_wire(Status.UNAVAILABLE, "failed to connect: Connection refused"))

    async def open(self, address):
        self.check_up()
        return await super().open(address)

    async def unary(self, address, method, request, timeout):
        response = await super().unary(address, method, request, timeout)
        self.check_up()
        if address in self.delays_s:
            await self.clock.sleep(min(self.delays_s[address], timeout))
            if self.delays_s.get(address, 0) > timeout:
                raise TransportError(to_wire(Status.DEADLINE_EXCEEDED, "no response"))
        return response


async def put_for(client, clock, seconds):
    end = clock.now() + seconds
    while clock.now() < end:
        with suppress(OstrakaError):
            await client.put("key", "value", timeout=5)


async def failover_s(cluster, client):
    """Freeze the leader, elect another one, and return the duration of the next put."""
    began = cluster.clock.now()
    cluster.freeze("n1")
    cluster.elect("n2")
    await client.put("key", "value", timeout=600)
    return cluster.clock.now() - began


@pytest.mark.parametrize("latency_s", [0.9, 2.0])
def test_a_slow_cluster_gets_few_queries_and_few_new_streams(latency_s):
    @virtual_time
    async def check(clock):
        cluster = Slow(clock)
        async with await cluster.client() as client:
            cluster.slow_down(*ALL, seconds=latency_s)
            cluster.hold_calls(*ALL)
            await put_for(client, clock, 60)
            assert cluster.queries.total() < 90  # The checks would otherwise send about three per second.
            assert sum(len(node.streams) for node in cluster.nodes) <= 2 * len(ALL)

    check()


@virtual_time
async def test_only_calls_look_for_a_cluster_that_is_down(clock):
    cluster = Slow(clock)
    async with await cluster.client() as client:
        cluster.is_down = True
        cluster.named("n1").streams[0].break_off()
        put = asyncio.create_task(client.put("key", "value", timeout=600))
        await clock.sleep(1)
        cluster.queries.clear()
        await clock.sleep(4)
        assert not cluster.queries

        cluster.is_down = False
        await put
        assert clock.now() < 5.5
        assert await failover_s(cluster, client) <= 2


@virtual_time
async def test_one_slow_node_delays_no_failover(clock):
    cluster = Slow(clock)
    async with await cluster.client() as client:
        cluster.slow_down("n1")
        for _ in ALL:
            await client.members()
        assert clock.now() >= 0.9
        assert await failover_s(cluster, client) <= 2


@virtual_time
async def test_failover_resumes_by_itself_after_the_cluster_was_slow(clock):
    cluster = Slow(clock)
    async with await cluster.client() as client:
        cluster.slow_down(*ALL)
        for _ in ALL:
            await client.members()
        cluster.delays_s.clear()
        assert 2 < await failover_s(cluster, client) <= SUSPENDED_MAX_S + 2


@pytest.mark.parametrize(("still_slow", "is_delayed"), [((), False), (("n1",), True)])
def test_failover_resumes_as_soon_as_all_nodes_have_responded_promptly(still_slow, is_delayed):
    @virtual_time
    async def check(clock):
        cluster = Slow(clock)
        async with await cluster.client() as client:
            for slow_nodes in (ALL, still_slow):
                cluster.slow_down(*slow_nodes)
                for _ in ALL:
                    await client.members()
            cluster.delays_s.clear()
            assert (await failover_s(cluster, client) > 2) == is_delayed

    check()


@virtual_time
async def test_a_refresh_that_a_call_awaits_is_not_suspended(clock):
    cluster = Slow(clock)
    async with await cluster.client() as client:
        cluster.slow_down(*ALL)
        for _ in ALL:
            await client.members()
        assert await client._core.caller.refresh(clock.now() + 1)
