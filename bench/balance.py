"""Measures the read latency of each balancer while one follower of three nodes runs for only 10% of the time.

Ten callers send linearizable gets. With round robin, one read in three waits for the slow follower.
"""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from functools import partial
from time import sleep

from bench import clusters, comparison
from bench.comparison import Sample
from ostraka._core.routing.policies import Name
from ostraka.aio import Client

BALANCERS: tuple[Name, ...] = ("round_robin", "weighted", "least_loaded")
CALLERS = 10
WARM_UP_S = 2.0
"""The time in which a new client learns the latencies of the nodes."""
RUN_S = 0.002
STOP_S = 0.018


@contextlib.contextmanager
def throttled(pid: int) -> Iterator[None]:
    """Let a process run for only 10% of the time, in slices of 2 ms, until the block ends."""
    done = threading.Event()

    def throttle() -> None:
        while not done.is_set():
            with clusters.frozen(pid):
                sleep(STOP_S)
            sleep(RUN_S)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def measure(endpoints: str, seconds: float, balancer: Name) -> Sample:
    async def run() -> Sample:
        async with Client(endpoints, balancer=balancer) as client:
            return await comparison.closed_loop(lambda caller: client.get(f"key {caller}"), CALLERS, seconds, WARM_UP_S)

    return asyncio.run(run())


def main() -> None:
    options = comparison.parser("balance", __doc__, rounds=5, seconds=4.0).parse_args()
    load = "Slow follower"
    sides = dict[str, Name]({name: name for name in BALANCERS})
    with clusters.temporary() as cluster, throttled(cluster.pid_of(cluster.leader_and_follower()[1])):
        rounds = comparison.alternate(load, sides, partial(measure, cluster.endpoints, options.seconds), options.rounds)
    comparison.publish(options, {load: rounds})


if __name__ == "__main__":
    main()
