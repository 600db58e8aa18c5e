"""Measures the costs of watches that depend on no machine: lags in virtual time, requests, bytecodes and events.

It prints them as JSON. `bench.watch_costs` also runs this file with the packages and the simulator of another checkout.
"""

import asyncio
import json
import statistics
import sys
from collections import Counter
from contextlib import AbstractContextManager
from unittest.mock import patch

from bench.bytecodes import Meter
from ostraka.txn import Put
from ostraka.v1.exchange_pb2 import ExchangeRequest, ExchangeResponse
from tests.simulation.stack.helpers.upgrades import until_upgraded
from tests.simulation.stack.injectors.messages import Withholder
from tests.simulation.stack.simulator.cluster import DEFAULTS, Cluster, run
from tests.simulation.stack.simulator.sites import Distance
from tests.simulation.stack.simulator.streams import Connection

ROUND_TRIP_S = 0.001
SHARDS = "w/0/", "w/1/", "w/2/", "w/3/"
"""The last one stays idle."""
WRITES = 60
METERED_PUTS = 31
STUCK_EVENTS = 30_000
VALUE = bytes(128)


class _Costs:
    """A writer and a reader of a cluster with four watched shards, whose leaders are on all nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._writer = cluster.client(timeout=30)
        self._reader = cluster.client(timeout=30)
        self._traffic = Counter[str]()

    async def measure(self) -> dict[str, float]:
        cluster, writer = self._cluster, self._writer
        await until_upgraded(cluster)
        for key in SHARDS:
            await writer.split(key)
        for index, number in enumerate(cluster.group_numbers[1:]):
            await writer.transfer_leader(cluster.groups(number)[0].shard, cluster.nodes[index % 3].name)
        await asyncio.gather(*(writer.put(key, VALUE) for key in ("a", *SHARDS)))
        await cluster.sleep(1.0)

        with self._counting_traffic():
            return {
                **await self._work("One key", key="w/0/key"),
                **await self._work("One shard", prefix="w/0/"),
                "Lone puts: lag ms": await self._lag_ms(rate=10, shards=1),
                "Lone transactions: lag ms": await self._lag_ms(rate=10, shards=2),
                "200 puts/s: lag ms": await self._lag_ms(rate=200, shards=1),
                "200 transactions/s: lag ms": await self._lag_ms(rate=200, shards=2),
                "Behind a stuck transaction: events held": await self._held_events(),
            }

    def _counting_traffic(self) -> AbstractContextManager[object]:
        """Count the reader's requests, and the events that it receives."""
        send, receive = Connection.send, Connection.receive

        async def counted_send(connection: Connection, frame: bytes) -> None:
            if connection._process is self._reader.process:
                self._traffic["requests"] += len(ExchangeRequest.FromString(frame).calls)
            await send(connection, frame)

        async def counted_receive(connection: Connection) -> bytes:
            frame = await receive(connection)
            replies = ExchangeResponse.FromString(frame).replies
            self._traffic["events"] += sum(len(reply.changes.events) for reply in replies)
            return frame

        return patch.multiple(Connection, send=counted_send, receive=counted_receive)

    async def _work(self, name: str, **keys: str) -> dict[str, float]:
        """Return the watcher's requests, and the bytecodes of all clients and nodes, for a put and its event.

        The medians leave out periodic work, such as heartbeats.
        """
        meter, requests, bytecodes = Meter(), [], []
        async with self._reader.watch(**keys) as watch:
            meter.install()
            for _ in range(METERED_PUTS):
                self._traffic.clear()
                meter.take()
                await asyncio.gather(self._writer.put("w/0/key", VALUE), watch.poll())
                by_function = meter.take().bytecodes
                bytecodes.append(sum(by_function[each] for each in by_function if each.startswith("ostraka")))
                requests.append(self._traffic["requests"])
            sys.settrace(None)
        return {f"{name}: requests": statistics.median(requests), f"{name}: bytecodes": statistics.median(bytecodes)}

    async def _lag_ms(self, *, rate: float, shards: int) -> float:
        """Return the median time from the response to a write until a watch of all shards has its last event."""
        cluster = self._cluster
        responded, arrived = {}, {}

        async def write(number: int) -> None:
            await cluster.sleep(0.2 + number / rate)
            first, *others = (Put(f"{SHARDS[(number + n) % 3]}{number}", str(number)) for n in range(shards))
            await (self._writer.txn(then=[first, *others]) if others else self._writer.put(first.key, first.value))
            responded[number] = cluster.now

        async def follow() -> None:
            for _ in range(WRITES * shards):
                event = await watch.poll()
                arrived[int(event.value)] = cluster.now

        async with self._reader.watch(prefix="w/") as watch:
            await asyncio.gather(follow(), *map(write, range(WRITES)))
        return 1000 * statistics.median(arrived[number] - responded[number] for number in arrived)

    async def _held_events(self) -> int:
        """Return the events that a watch has received but not delivered, while a part stays unresolved."""
        withholder = Withholder(self._cluster)
        async with self._reader.watch(prefix="w/") as watch:
            self._traffic.clear()
            rule = withholder.withhold("resolve", b"w/0/stuck")
            await self._writer.txn(then=[Put("a", VALUE), Put("w/0/stuck", VALUE)])

            delivered = 0
            for first in range(0, STUCK_EVENTS, 100):
                await self._writer.txn(then=[Put(f"w/{first % 3}/held{n}", "") for n in range(100)])
                while events := await watch.poll_revision(0.001):
                    delivered += len(events)
            held = self._traffic["events"] - delivered
            withholder.release(rule)
        return held


def measure() -> dict[str, float]:
    """Return the costs in a cluster with the default settings, by their names."""
    costs = {}

    async def scenario(cluster: Cluster) -> None:
        costs.update(await _Costs(cluster).measure())

    run(scenario, distance=Distance(ROUND_TRIP_S), **DEFAULTS)
    return costs


if __name__ == "__main__":
    sys.stdout.write(json.dumps(measure()) + "\n")
