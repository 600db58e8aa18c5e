"""Measures how long writes pause when the leader of Ostraka or of etcd is killed, or freezes.

Both clusters have three nodes and default settings. The same client sends a put to a follower every 10 ms, without
waiting for earlier ones, so its timeouts and retries do not affect the result. The pause is the longest time between
two acknowledgements. The old leader returns only after the pause has ended.
"""

import asyncio
import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from itertools import pairwise
from time import perf_counter

from bench import clusters, comparison, probe
from bench.clusters import Cluster
from bench.comparison import ETCD, OSTRAKA, Sample

PAUSE = "pause s"
INTERVAL_S = 0.01
BEFORE_FAULT_S = (0.7, 1.0)
"""The bounds of a random delay, so that the faults fall on all phases of the heartbeat."""
PUTS_AFTER_FAULT = 20
PAUSE_S_MAX = 60

type Fault = Callable[[Cluster, int], AbstractContextManager[None]]
"""Takes the process with this ID out of a cluster until the end of a `with` block."""


FAULTS: dict[str, Fault] = {"Leader is killed": clusters.killed, "Leader freezes": lambda _, pid: clusters.frozen(pid)}


async def pause_s(cluster: Cluster, fault: Fault) -> float:
    """Inject a fault into the leader, and return the longest time without an acknowledged put."""
    leader, follower = cluster.leader_and_follower()
    acknowledged: list[tuple[float, float]] = []  # When each put was sent, and when its response arrived.

    async def put() -> None:
        sent = perf_counter()
        if await probe.succeeds(cluster, channel, "put"):
            acknowledged.append((sent, perf_counter()))

    async def put_until(is_done: Callable[[], bool]) -> None:
        while not is_done():
            puts.append(tasks.create_task(put()))
            await asyncio.sleep(INTERVAL_S)

    async with asyncio.timeout(PAUSE_S_MAX), probe.connect(follower) as channel, asyncio.TaskGroup() as tasks:
        puts = list[asyncio.Task[None]]()
        due = perf_counter() + random.uniform(*BEFORE_FAULT_S)
        await put_until(lambda: bool(acknowledged) and perf_counter() > due)
        with fault(cluster, cluster.pid_of(leader)):
            first = len(acknowledged) - 1
            failed = perf_counter()
            await put_until(lambda: sum(sent > failed for sent, _ in acknowledged) >= PUTS_AFTER_FAULT)
            for task in puts:
                task.cancel()
    await probe.until_all_serve(cluster)
    return max(later - earlier for (_, earlier), (_, later) in pairwise(acknowledged[first:]))


def _measure(fault: Fault, cluster: Cluster) -> Sample:
    return {PAUSE: asyncio.run(pause_s(cluster, fault))}


def main() -> None:
    options = comparison.parser("failover", __doc__, rounds=6).parse_args()
    with clusters.temporary() as ostraka, clusters.temporary(clusters.etcd()) as etcd:
        loads = {
            name: comparison.alternate(name, {OSTRAKA: ostraka, ETCD: etcd}, partial(_measure, fault), options.rounds)
            for name, fault in FAULTS.items()
        }
        comparison.publish(options, loads, {ETCD: etcd.etcd_version()})


if __name__ == "__main__":
    main()
