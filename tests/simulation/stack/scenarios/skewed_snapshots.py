"""Takes snapshots of busy shards whose leaders' clocks are hours apart and jump."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from random import Random
from unittest.mock import patch

from ostraka.checking._snapshots import VersionedCall
from ostraka.errors import Compacted
from ostraka.txn import Get, Put
from ostraka_server.replica.shard.running_clock import RunningClock
from ostraka_server.routing.coordination import snapshots
from ostraka_server.routing.peers.clock_offsets import ClockOffsets
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run
from tests.simulation.stack.workloads.snapshots import Snapshots, check

KEYS = "a", "b", "i", "j", "q", "r"
"""There are two in each shard."""
HOUR_S = 3600
TIMEOUT_S = 20.0
STEPS = 40


def read_snapshots(seed: int, skew_s: float = HOUR_S) -> Snapshots:
    """Run writers and readers, and check their history."""
    random = Random(seed)
    loads = []

    async def scenario(cluster: Cluster) -> None:
        await _lead_three_shards_apart(cluster)
        load = Snapshots(cluster, KEYS)
        loads.append(load)

        async def work(client: SimulatedClient, kinds) -> None:
            for _ in range(STEPS):
                with suppress(Compacted):  # A read of the past fails if the clocks disagree.
                    await random.choice(kinds)(client, random, TIMEOUT_S)
                await cluster.sleep(random.choice((0, 0, 0.005, 0.05)))
                if random.random() < 0.3:  # The logical clocks soon catch up with each other, so the jumps continue.
                    wall = random.choice(cluster.nodes).wall
                    lag_s = (max(node.wall.unix_ms() for node in cluster.nodes) - wall.unix_ms()) / 1000
                    wall.put(random.choice((lag_s + skew_s, lag_s + skew_s, -skew_s)))

        writers = [work(cluster.client(), (load.write, load.write, load.get)) for _ in range(4)]
        readers = [work(cluster.client(), (load.read, load.read, load.read, load.follow)) for _ in range(3)]
        await asyncio.gather(*writers, *readers)
        load.check()

    with with_separate_clocks():
        run(scenario, seed=seed)
    return loads[0]


type Write = Callable[[SimulatedClient], Awaitable[object]]


def write_what_was_read_during_a_read(seed: int) -> None:
    """Like `write_in_order_during_a_read`, but the second write is another client's, and reads the first."""
    write_in_order_during_a_read(seed, lambda client: client.txn(then=[Put("b", ""), Get("z")]), is_by_reader=True)


def write_in_order_during_a_read(
    seed: int, second: Write = lambda client: client.put("b", ""), *, is_by_reader: bool = False
) -> None:
    """Put a key in a shard whose clock is ahead, and then write to the first shard, while a read is between the two."""

    async def scenario(cluster: Cluster) -> None:
        await _lead_three_shards_apart(cluster)
        cluster.nodes[-1].wall.put(HOUR_S)
        await cluster.client().put("z", "old")
        before = await cluster.client().count(b"\0", "h")
        has_written = asyncio.Event()
        ask = snapshots._ask

        async def ask_first_shard_late(scatter, request):
            if request.start < b"h":
                await has_written.wait()
            return await ask(scatter, request)

        async def read() -> list:
            return [row async for row in cluster.client().range(b"\0", "zz")]

        with patch.object(snapshots, "_ask", ask_first_shard_late):
            reading = asyncio.create_task(read())
            await cluster.sleep(0.3)
            writer = cluster.client()
            await writer.put("z", "new")
            await second(cluster.client() if is_by_reader else writer)
            has_written.set()
            *earlier, last = await reading

        seen = {"second": int(len(earlier) > before), "z": last.version}
        check(
            [
                VersionedCall(1, 1, 2, read={}, written={"z": 2}),
                VersionedCall(2 if is_by_reader else 1, 3, 4, {"z": 2} if is_by_reader else {}, {"second": 1}),
                VersionedCall(3, 0, 5, seen, written={}, is_snapshot=True),
            ]
        )

    with with_separate_clocks():
        run(scenario, seed=seed)


async def _lead_three_shards_apart(cluster: Cluster) -> None:
    operator = cluster.client()
    for key in ("h", "p"):
        await operator.split(key)
    for number, host in zip(cluster.group_numbers[1:], cluster.nodes, strict=True):
        await operator.transfer_leader(cluster.groups(number)[0].shard, host.name)
    await cluster.sleep(1.5)


@contextmanager
def with_separate_clocks() -> Iterator[None]:
    """Make each leader use its own clock, because the median and the running clocks would hide the differences."""
    with (
        patch.object(ClockOffsets, "unix_ms", lambda offsets: offsets._wall.unix_ms()),
        patch.object(RunningClock, "receive", lambda *_: None),
        patch.object(RunningClock, "_time_of_replicas", lambda *_: 0),
    ):
        yield
