"""One client recovers from the same fault several times, and no more slowly than the first time.

A flag, a backoff or a budget that the first recovery does not reset only shows when the fault returns.
"""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from ostraka import errors
from ostraka._core.state.lifecycle import DENIED_PAUSE_S
from ostraka.aio import Client
from ostraka.errors import Status
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Command
from tests.client.aio.watches.watching import DENIAL, OUTAGE, fail_requests, set_behavior, with_client
from tests.client.core.calls.balanced_nodes import FAULTS as USELESS_NODES
from tests.client.core.calls.balanced_nodes import Balanced
from tests.client.core.calls.faulty_nodes import Faulty
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster, FakeNode
from tests.rigs.transport.locks import Locks
from tests.rigs.transport.replies import failing

ROUNDS = 4
"""With three nodes, the fault of a leader returns to the node that had it first."""

RECOVERY_S_MAX = 4.5
OUTAGE_S = 1.0
CALM_S = 30.0
"""The time between two faults, in which every backoff ends."""

type Fault = Callable[[Faulty, FakeNode], None]
"""Causes a fault, given the cluster and its leader."""


def successor(cluster: FakeCluster, node: FakeNode) -> FakeNode:
    return cluster.nodes[(cluster.nodes.index(node) + 1) % len(cluster.nodes)]


def repair(cluster: Faulty) -> None:
    """Restart the failed nodes. A node that was frozen never answers the calls that it has received."""
    for node in cluster.nodes:
        if node.address in cluster.frozen:
            node.die()
        node.up = True
        node.behaviour = None
        node.greets = True
    cluster.frozen.clear()
    cluster.loses_responses = False


def repair_soon(cluster: Faulty) -> None:
    cluster.clock.call_at(cluster.clock.now() + OUTAGE_S, lambda: repair(cluster))


def leader_dies(cluster: Faulty, leader: FakeNode) -> None:
    leader.die()
    cluster.leader = successor(cluster, leader).name


def leader_freezes(cluster: Faulty, leader: FakeNode) -> None:
    cluster.freeze(leader.name)
    leader.held.clear()
    cluster.leader = successor(cluster, leader).name


def leader_redirects(cluster: Faulty, leader: FakeNode) -> None:
    leader.behaviour = leader.hint
    cluster.leader = successor(cluster, leader).name


def all_nodes_restart(cluster: Faulty, leader: FakeNode) -> None:
    for node in cluster.nodes:
        node.die()
    repair_soon(cluster)


def no_leader_is_known(cluster: Faulty, leader: FakeNode) -> None:
    fail_requests(cluster, OUTAGE)
    repair_soon(cluster)


def nodes_are_overloaded(cluster: Faulty, leader: FakeNode) -> None:
    fail_requests(cluster, failing(Status.RESOURCE_EXHAUSTED, pb.OVERLOADED, retry_after_ms=50))
    repair_soon(cluster)


def responses_are_lost(cluster: Faulty, leader: FakeNode) -> None:
    def break_streams() -> None:
        for node in cluster.nodes:
            node.die()
        repair(cluster)

    cluster.loses_responses = True
    cluster.clock.call_at(cluster.clock.now() + OUTAGE_S, break_streams)


def streams_retire(cluster: Faulty, leader: FakeNode) -> None:
    for node in cluster.nodes:
        for stream in node.streams:
            stream.ask_to_retire()


def sessions_expire(cluster: Faulty, leader: FakeNode) -> None:
    cluster.sessions.clear()


def leader_is_replaced(cluster: Faulty, leader: FakeNode) -> None:
    """Add a node at a new address, and make it the leader in place of one that never returns."""
    added = cluster.add_node(f"n{max(int(node.name[1:]) for node in cluster.nodes) + 1}")
    leader.die()
    cluster.nodes.remove(leader)
    cluster.leader = added.name


FAULTS: tuple[Fault, ...] = (
    leader_dies,
    leader_freezes,
    leader_redirects,
    all_nodes_restart,
    no_leader_is_known,
    nodes_are_overloaded,
    responses_are_lost,
    streams_retire,
    sessions_expire,
    leader_is_replaced,
)


async def duration_of(clock: VirtualClock, work: Awaitable[object]) -> float:
    began = clock.now()
    await work
    return clock.now() - began


async def assert_is_healthy(cluster: Faulty, client: Client) -> None:
    """Check that the client sends reads to every node again, and writes directly to the leader."""
    for _ in range(3):  # Ejected nodes are probed only while there are calls.
        await cluster.clock.sleep(CALM_S / 3)
        await client.get("first")
    await cluster.clock.sleep(1)

    for node in cluster.nodes:
        node.frames.clear()
    for _ in range(30):
        await client.get("healthy")
        await cluster.clock.sleep(0.1)  # The balancer sends a burst of reads to one node.
    await client.put("healthy", "")
    readers = [node for node in cluster.nodes if any(call.command.get.key == b"healthy" for call in node.calls)]
    writers = [node.name for node in cluster.nodes for call in node.calls if call.command.put.key == b"healthy"]
    assert (len(readers), writers) == (len(cluster.nodes), [cluster.leader])


@pytest.mark.deep
@pytest.mark.parametrize("fault", FAULTS)
@virtual_time
async def test_calls_watches_caches_and_locks_survive_each_repetition(clock: VirtualClock, fault: Fault) -> None:
    cluster = Faulty(clock)
    async with (
        await cluster.client() as client,
        client.watch("key") as watch,
        client.cache(prefix="key") as cache,
        client.lock("lock", fence=False),
    ):
        for number in range(1, ROUNDS + 1):
            event = asyncio.ensure_future(anext(watch))
            await clock.sleep(1)
            fault(cluster, cluster.named(cluster.leader))
            value = b"%d" % number
            calls = asyncio.gather(client.put("key", value), *(client.get("first") for _ in range(3)), client.members())
            assert await duration_of(clock, calls) < RECOVERY_S_MAX, f"round {number}"
            assert cluster.data[b"key"].version == number

            await clock.sleep(RECOVERY_S_MAX)
            assert (cache.current, cache.get("key")) == (True, value), f"round {number}"
            assert event.done() and event.result().value == value, f"round {number}"

            repair(cluster)
            await assert_is_healthy(cluster, client)
    assert cluster.locks.owners == []


@pytest.mark.deep
@pytest.mark.parametrize("per_connection", [False, True])
@pytest.mark.parametrize("fault", USELESS_NODES)
@virtual_time
async def test_a_client_behind_a_balancer_leaves_each_useless_node(
    clock: VirtualClock, fault: str, per_connection: bool
) -> None:
    cluster = Balanced(clock, per_connection=per_connection)
    async with await cluster.client() as client:
        for number, (useless, healthy) in enumerate([("n1", "n2"), ("n2", "n1")] * 2, 1):
            cluster.spoil(useless, USELESS_NODES[fault])
            cluster.preferred = healthy
            assert await duration_of(clock, client.put("key", "")) < RECOVERY_S_MAX
            assert cluster.data[b"key"].version == number

            cluster.named(useless).behaviour = None
            cluster.frozen.clear()
            await clock.sleep(CALM_S)


@pytest.mark.deep
@pytest.mark.parametrize("fault", ["outage", "denial", "compaction"])
@with_client
async def test_a_cache_catches_up_after_each_interruption(cluster, client, clock, fault: str) -> None:
    cache = await client.cache(prefix="")
    for number in range(ROUNDS):
        await clock.sleep(CALM_S)
        fail_requests(cluster, DENIAL if fault == "denial" else OUTAGE)
        await clock.sleep(1)
        assert not cache.current

        cluster.apply(Command(put={"key": b"%d" % number}), "n1")
        if fault == "compaction":
            cluster.watches.compacted = cluster.revision
        set_behavior(cluster, None)
        await clock.sleep(DENIED_PAUSE_S + RECOVERY_S_MAX)
        assert (cache.current, len(cache)) == (True, number + 1)


@with_client
async def test_a_lock_is_renewed_again_after_each_loss(cluster, client, clock) -> None:
    cluster.locks = Locks(left_s=10)
    losses = []
    lock = client.lock("lock", timeout=10, on_lost=losses.append)
    for number in range(ROUNDS):
        await lock.acquire()
        await clock.sleep(CALM_S)
        assert len(losses) == number

        cluster.locks.queues.clear()
        await clock.sleep(CALM_S)
        assert len(losses) == number + 1
        with pytest.raises(errors.LockNotOwnedError):
            await lock.release()
