"""A batch waits for the previous one only while batches queue, however distant and however divided the cluster is."""

import asyncio
from functools import partial
from itertools import accumulate
from random import Random
from statistics import median

import pytest

from ostraka._core.calls.queueing import LINGER_FACTOR, PERIOD_S, SAMPLES, VARIATION_SHARE, Queueing
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport
from tests.simulation.stack.helpers.membership import ready
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.sites import Distance

ROUND_TRIP_S = 0.04
SYNC_S = 0.001
"""About the median of a simulated disk."""
MEDIANS_S_MAX = {"put": 1.03 * (ROUND_TRIP_S + SYNC_S), "get": 1.1 * ROUND_TRIP_S}
"""Some gets go to distant replicas. If each batch waited for the previous one, both would take 1.5 round trips."""
OPERATIONS = {"put": lambda client: client.put("key", "value"), "get": lambda client: client.get("key")}
MANY_CALLS = 100


async def latencies(clock, call, *, rate_per_s, calls):
    """Return the duration of each call, if they arrive as a Poisson process."""
    random = Random(1)

    async def timed(delay_s):
        await clock.sleep(delay_s)
        began = clock.now()
        await call()
        return clock.now() - began

    return await asyncio.gather(*map(timed, accumulate(random.expovariate(rate_per_s) for _ in range(calls))))


@pytest.mark.deep
@pytest.mark.simulation
@pytest.mark.parametrize("splits", [(), ("m", "t")], ids=["one shard", "three shards"])
def test_concurrent_calls_between_regions_take_one_round_trip(splits):
    async def scenario(cluster):
        operator = await ready(cluster)
        for key in splits:
            await operator.split(key)
        await operator.configure_placement(paused=True)
        client = cluster.client(near=cluster.must_lead)

        for operation, median_s_max in MEDIANS_S_MAX.items():
            call = partial(OPERATIONS[operation], client)
            await latencies(client.process.clock, call, rate_per_s=50, calls=50)  # The client finds the nearest node.
            durations_s = await latencies(client.process.clock, call, rate_per_s=200, calls=150)
            assert ROUND_TRIP_S < median(durations_s) <= median_s_max

    run(scenario, distance=Distance(ROUND_TRIP_S))


class BusyNode(NodeTransport):
    """A node that needs the same time for each command, and serves one at a time."""

    COMMAND_S = 0.002

    def __init__(self, clock):
        super().__init__(clock)
        self._timers = clock
        self._free_at = 0.0

    def receive(self, stream, frame):
        self._free_at = max(self._free_at, self._timers.now()) + self.COMMAND_S * len(frame.calls)
        self._timers.call_at(self._free_at, partial(super().receive, stream, frame))


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("splits", [(), (b"m", b"t")], ids=["one shard", "three shards"])
@virtual_time
async def test_calls_that_arrive_faster_than_a_node_serves_commands_form_no_growing_queue(clock, splits, operation):
    node = BusyNode(clock)
    node.node.split(*splits)
    async with client_of(node, clock) as client:
        call = partial(OPERATIONS[operation], client)
        await call()
        durations_s = await latencies(clock, call, rate_per_s=3 / BusyNode.COMMAND_S, calls=600)

    # With one command for each call, the last calls would wait for about 400 commands.
    assert median(durations_s[100:]) < 5 * BusyNode.COMMAND_S


class CrowdedNode(NodeTransport):
    """A node at which each command waits for the same time, behind those of other clients."""

    def __init__(self, clock):
        super().__init__(clock)
        self._timers = clock
        self.wait_s = 0.0

    def receive(self, stream, frame):
        self._timers.call_at(self._timers.now() + self.wait_s, partial(super().receive, stream, frame))


@pytest.mark.parametrize("operation", OPERATIONS)
@virtual_time
async def test_a_few_calls_wait_only_once_in_a_queue_that_other_clients_have_caused(clock, operation):
    node = CrowdedNode(clock)
    async with client_of(node, clock) as client:
        call = partial(OPERATIONS[operation], client)
        await call()
        await call()
        node.wait_s = 0.02
        for _ in range(SAMPLES):
            await call()

        # All three calls begin before the first has its response.
        durations_s = await latencies(clock, call, rate_per_s=10 / node.wait_s, calls=3)

    assert durations_s == pytest.approx([node.wait_s] * 3, rel=0.05)


def record(queueing, destination, *, at, took_s, batches=SAMPLES):
    for _ in range(batches):
        queueing.record(destination, sent_at=at - took_s, now=at)


def test_only_the_time_beyond_the_fastest_batch_of_the_same_destination_counts():
    queueing = Queueing[str]()
    record(queueing, "near", at=0, took_s=0.001)
    record(queueing, "far", at=0, took_s=0.120)
    record(queueing, "near", at=0, took_s=0.003)

    assert queueing.linger_s("far", MANY_CALLS) == queueing.linger_s("unused", MANY_CALLS) == 0
    assert queueing.linger_s("near", MANY_CALLS) == pytest.approx(LINGER_FACTOR * 0.002)


@pytest.mark.parametrize("fastest_s", [0.001, 0.120])
def test_a_small_share_beyond_the_fastest_batch_is_no_queue_at_any_distance(fastest_s):
    queueing = Queueing[str]()
    record(queueing, "shard", at=0, took_s=fastest_s)

    record(queueing, "shard", at=0, took_s=(1 + VARIATION_SHARE / 2) * fastest_s)
    assert queueing.linger_s("shard", MANY_CALLS) == 0

    record(queueing, "shard", at=0, took_s=(1 + 2 * VARIATION_SHARE) * fastest_s)
    assert queueing.linger_s("shard", MANY_CALLS) > 0


@pytest.mark.parametrize(("usual_s", "rare_s"), [(0.04, 0.08), (0.08, 0.04)])
def test_a_single_batch_neither_starts_nor_ends_the_waiting(usual_s, rare_s):
    queueing = Queueing[str]()
    record(queueing, "shard", at=0, took_s=0.04)
    record(queueing, "shard", at=0, took_s=usual_s)
    before_s = queueing.linger_s("shard", MANY_CALLS)

    record(queueing, "shard", at=0, took_s=rare_s, batches=1)
    assert queueing.linger_s("shard", MANY_CALLS) == before_s


def test_a_leader_that_has_moved_far_away_stops_counting_as_a_queue():
    queueing = Queueing[str]()
    record(queueing, "shard", at=0, took_s=0.001)

    record(queueing, "shard", at=PERIOD_S, took_s=0.125)
    assert queueing.linger_s("shard", MANY_CALLS) > 0.1

    record(queueing, "shard", at=2 * PERIOD_S, took_s=0.125)
    assert queueing.linger_s("shard", MANY_CALLS) == 0


def test_a_destination_that_is_no_longer_used_is_forgotten():
    queueing = Queueing[str]()
    record(queueing, "old", at=0, took_s=0.001)
    record(queueing, "old", at=0, took_s=0.002)
    assert queueing.linger_s("old", MANY_CALLS) > 0

    for period in (1, 2):
        record(queueing, "new", at=period * PERIOD_S, took_s=0.001)
    assert queueing.linger_s("old", MANY_CALLS) == 0
