"""Measures how long writes pause while a large shard is split.

One caller puts continuously, alternating between the two halves of the shard. The benchmark reports the longest time
between two successful puts, during a split and during an equally long period without one. Each round starts from the
same files and splits the shard in the middle.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import statistics
import sys
import tempfile
from collections.abc import Coroutine
from itertools import cycle, pairwise
from pathlib import Path

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.requests import key_name
from ostraka.aio import Client
from ostraka.clock import BootClock

BEFORE_S, AFTER_S = 1.0, 6.0
"""How long the caller puts before a split begins, and after it ends, while the nodes copy the store."""


async def measure(cluster: Cluster, keys: int) -> tuple[float, float, float]:
    """Return the longest pause without a split, the longest with one, and the split's duration, in milliseconds."""
    middle = keys // 2

    async def split() -> None:
        await client.split(key_name(middle))

    async with Client(cluster.endpoints, timeout=30.0) as client:
        steady = SteadyCaller(client, (key_name(middle - 1), key_name(middle)))
        without, _ = await steady.pause_over(asyncio.sleep(0))
        with_split, took = await steady.pause_over(split())
    return 1000 * without, 1000 * with_split, 1000 * took


class SteadyCaller:
    """Sends one put at a time, cycling through its keys."""

    def __init__(self, client: Client, keys: tuple[str, ...]) -> None:
        self._now = BootClock().now
        self._client = client
        self._keys = cycle(keys)

    async def pause_over(self, event: Coroutine[object, object, None]) -> tuple[float, float]:
        """Return the longest time between two responses around `event`, and the duration of the event."""
        await self._put()  # The first put registers the client's session.
        ends = asyncio.create_task(self._time(event))
        completed = [self._now()]
        while not ends.done():
            await self._put()
            completed.append(self._now())
        return max(later - earlier for earlier, later in pairwise(completed)), await ends

    async def _put(self) -> None:
        await self._client.put(next(self._keys), b"value")

    async def _time(self, event: Coroutine[object, object, None]) -> float:
        await asyncio.sleep(BEFORE_S)
        began = self._now()
        await event
        took = self._now() - began
        await asyncio.sleep(AFTER_S)
        return took


def main() -> None:
    parser = comparison.parser("split_pause", __doc__, rounds=10)
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys (default: %(default)s)")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    rounds = []
    with tempfile.TemporaryDirectory(prefix="ostraka-split-") as temporary, asyncio.Runner() as runner:
        filled, copy = Path(temporary) / "filled", Path(temporary) / "copy"
        with clusters.running(clusters.ostraka(), filled) as cluster:
            cluster.fill(options.keys)
        for _ in range(options.rounds):
            shutil.copytree(filled, copy)
            with clusters.running(clusters.ostraka(), copy) as cluster:
                rounds.append(runner.run(measure(cluster, options.keys)))
            shutil.rmtree(copy)
            print("without {:.0f} ms, with a split {:.0f} ms; it took {:.0f} ms".format(*rounds[-1]), file=sys.stderr)
    without, with_split, took = ([round(ms) for ms in each] for each in zip(*rounds, strict=True))
    median = statistics.median(with_split)
    figures = {
        "keys": options.keys,
        "median ms": median,
        "ms": with_split,
        "without ms": without,
        "splits took ms": took,
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
