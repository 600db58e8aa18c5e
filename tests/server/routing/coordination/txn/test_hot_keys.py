"""The writers of a key outside the anchor form a queue, in which each stage follows the previous resolve (rule X19)."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

from ostraka.errors import NotACounter
from ostraka.txn import Increment, absent
from ostraka_server.replica.shard.proposals import Proposer
from ostraka_server.rules.commands.table import RESOLVE, STAGE
from tests.simulation.stack.helpers.transactions import nothing_is_left, three_shards
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run
from tests.simulation.stack.simulator.sites import Distance

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

ROUND_TRIP_S = 0.04
CALLERS = 16


async def callers_near_the_leaders(cluster: Cluster, count: int = CALLERS) -> list[SimulatedClient]:
    """Create three shards whose leaders are on one node, so that a round of consensus takes one round trip."""
    operator = await three_shards(cluster)
    await operator.prefer_leaders(cluster.nodes[0].config.zone, wait_timeout=60)
    callers = [cluster.client(near=cluster.nodes[0], timeout=30) for _ in range(count)]
    await asyncio.gather(*(caller.put("a", "") for caller in callers))
    return callers


def entries(cluster: Cluster) -> int:
    return sum(cluster.groups(number)[0].replica.decided_through for number in cluster.group_numbers[1:])


@pytest.mark.parametrize(
    ("keys", "rounds", "entries_each"),
    [
        # A resolve and the next stage share an entry, and the commit has one.
        pytest.param(["a{}", "z"], 2, 2, id="two shards"),
        # The other participant adds a round, a stage and a resolve. Writers that yielded would add many more entries.
        pytest.param(["a{}", "i{}", "z"], 3, 4, id="in the last of three shards"),
        pytest.param(["a{}", "i", "z{}"], 3, 4, id="in the middle of three shards"),
    ],
)
def test_the_cost_of_each_writer(keys: Sequence[str], rounds: int, entries_each: int) -> None:
    repetitions = 3

    async def scenario(cluster: Cluster) -> None:
        async def write(number: int, caller: SimulatedClient) -> None:
            for _ in range(repetitions):
                await caller.txn(then=[Increment(key.format(number)) for key in keys])

        callers = await callers_near_the_leaders(cluster)
        began, entries_before = cluster.now, entries(cluster)
        await asyncio.gather(*(write(number, caller) for number, caller in enumerate(callers)))

        count = repetitions * CALLERS
        assert (cluster.now - began) / ROUND_TRIP_S / count < rounds + 0.5
        # A first attempt that fails stages and aborts its part in the other participant.
        assert (entries(cluster) - entries_before) / count < entries_each + 0.5 + (len(keys) - 2)

    run(scenario, zones=3, distance=Distance(ROUND_TRIP_S))


async def seconds_of(cluster: Cluster, call: Awaitable[object]) -> float:
    began = cluster.now
    await call
    return cluster.now - began


@asynccontextmanager
async def queue_of_writers(cluster: Cluster) -> AsyncIterator[SimulatedClient]:
    """Keep a long queue of transactions waiting for the key "z", and yield another client."""

    async def write(number: int, caller: SimulatedClient) -> None:
        while True:
            await caller.txn(then=[Increment(f"a{number}"), Increment("z")])

    other, *callers = await callers_near_the_leaders(cluster, 1 + CALLERS)
    await other.put("zz", "")
    async with asyncio.TaskGroup() as tasks:
        writers = [tasks.create_task(write(number, caller)) for number, caller in enumerate(callers)]
        await other.process.clock.sleep(CALLERS * ROUND_TRIP_S)
        yield other
        for writer in writers:
            writer.cancel()


READS = {
    "get": lambda client: client.get("z"),
    "get_many": lambda client: client.get_many(["z", "zz"]),
    "range": lambda client: client.range(prefix="z").page(),
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_a_read_of_a_hot_key_does_not_wait_for_the_queued_writers(read) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with queue_of_writers(cluster) as reader:
            waits = [await seconds_of(cluster, read(reader)) for _ in range(5)]
        # The queue takes two rounds for each of its writers.
        assert max(waits) / ROUND_TRIP_S < 6, "a read index, and the rest of one transaction"

    run(scenario, zones=3, distance=Distance(ROUND_TRIP_S))


def test_a_position_behind_a_hot_key_ends_and_does_not_stop_the_writer_of_another_key() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with queue_of_writers(cluster) as other:
            position = asyncio.create_task(seconds_of(cluster, other.position()))
            waits = []
            while not position.done():
                waits.append(await seconds_of(cluster, other.put("zz", "")))
        assert max(waits) / ROUND_TRIP_S < 10, "one transaction, and the position itself"
        assert position.result() / ROUND_TRIP_S < 2 * CALLERS + 15, "one pass through the queue"

    run(scenario, zones=3, distance=Distance(ROUND_TRIP_S))


def test_writers_that_fail_at_an_unbounded_increment_do_not_wait_for_each_other() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def fail(caller: SimulatedClient) -> None:
            with pytest.raises(NotACounter):
                await caller.txn([absent("b")], then=[Increment("z")])

        callers = await callers_near_the_leaders(cluster)
        await callers[0].put("z", "text")
        began = cluster.now
        await asyncio.gather(*map(fail, callers))
        assert (cluster.now - began) / ROUND_TRIP_S < 3, "a stage and a commit"

    run(scenario, zones=3, distance=Distance(ROUND_TRIP_S))


def cancel_the_stage(cluster: Cluster, resolve, stage) -> None:
    cluster.nodes[0].up.gateway.cancel(stage)


def lose_the_resolve(cluster: Cluster, resolve, stage) -> None:
    cluster.nodes[0].up.gateway.cancel(resolve)


def split_at(key: str) -> Callable[..., None]:
    def split(cluster: Cluster, resolve, stage) -> None:
        operator = cluster.client(near=cluster.nodes[0])
        cluster.after(0, lambda: operator.process.start(operator.split(key)))

    return split


def transfer_the_leadership(cluster: Cluster, resolve, stage) -> None:
    group = cluster.nodes[0].up.replicas.groups[cluster.group_numbers[-1]]
    assert group.transfer(group.successors()[0])


def cut_the_leader_off(cluster: Cluster, resolve, stage) -> None:
    cluster.cut_off(cluster.nodes[:1], 3.0)


FAULTS = {
    "the stage is cancelled": cancel_the_stage,
    "the resolve is lost": lose_the_resolve,
    "the key moves to a new shard": split_at("y"),
    "other keys move to a new shard": split_at("zz"),
    "the leadership is transferred": transfer_the_leadership,
    "the leader is cut off": cut_the_leader_off,
}


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
def test_the_queue_continues_after_a_fault_between_the_release_of_a_stage_and_its_proposal(fault) -> None:
    async def scenario(cluster: Cluster) -> None:
        callers = await callers_near_the_leaders(cluster, 8)
        add = Proposer.add
        faults = [fault]

        def add_and_inject(proposer: Proposer, call, *arguments) -> None:
            add(proposer, call, *arguments)
            resolves = [queued for queued in proposer.writes.waiting() if queued.spec is RESOLVE]
            if call.spec is STAGE and call.parsed.stage.waits and resolves and faults:
                faults.pop()(cluster, resolves[0], call)

        async def write(caller: SimulatedClient) -> None:
            await caller.txn(then=[Increment("b"), Increment("z")], timeout=10)

        with patch.object(Proposer, "add", add_and_inject):
            await asyncio.gather(*map(write, callers))
        assert not faults
        assert [int(row.value) for row in await callers[0].get_many(["b", "z"])] == [len(callers)] * 2
        await nothing_is_left(cluster)

    run(scenario, zones=3, distance=Distance(ROUND_TRIP_S))
