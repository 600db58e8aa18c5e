"""Nodes with real stores whose thread takes virtual time, and steady loads for them.

A real node writes about `REAL_BYTES_PER_S` at saturation. The loads are far smaller, so `scale_to` reduces the sizes in
the upkeep's policy by the same factor.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import NamedTuple

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.disk.store import MemoryFactory, history_sizes, past, sweeping, versions
from ostraka_server.replica.disk.store.layout import Thresholds
from ostraka_server.replica.shard.checkpoint import backlog, compaction
from tests.rigs.node.base import CONFIG as DEFAULTS
from tests.server.rules.machine.commands import batch, delete, put, puts, txn

REAL_BYTES_PER_S = 20 << 20
REQUESTS_PER_S = 4
TIMEOUT_MS = 30_000
"""A request is a large part of its load, so one of 16 throttled shards needs many seconds to pay for it."""


class Load(NamedTuple):
    """A writer that sends `REQUESTS_PER_S` requests, unless it has to wait."""

    request: Callable[[int, Random], list[Command]]
    """Returns the commands of the request with this number."""
    bytes_per_s: int
    history_revisions: int
    shards: int = 1


def overwrites(*, keys: int, rows: int, value_bytes: int, history_s: int, shards: int = 1) -> Load:
    def request(number: int, random: Random) -> list[Command]:
        chosen = random.sample(range(keys), rows)
        return [puts(*((b"%02d/%d" % (number % shards, key), bytes(value_bytes)) for key in chosen))]

    rows_per_s = rows * REQUESTS_PER_S
    return Load(request, rows_per_s * value_bytes, rows_per_s * history_s // shards, shards)


def _put_with_ttl(key: bytes, value: bytes, *, ttl_ms: int) -> Command:
    return Command(update={"key": key, "value": value, "expiry": "SET", "ttl_ms": ttl_ms})


def _expiring_keys(number: int, random: Random) -> list[Command]:
    names = (b"%d/%d" % (number, row) for row in range(10))
    return [batch(*(_put_with_ttl(name, bytes(1000), ttl_ms=2000) for name in names))]


def _queue(number: int, random: Random) -> list[Command]:
    """Add ten jobs, claim those of the previous request, and acknowledge those before them."""
    added, claimed, done = ([b"%09d/%d" % (number + 2 - age, row) for row in range(10)] for age in range(3))
    return [
        batch(*(put(b"jobs/" + name, bytes(1000)) for name in added)),
        batch(*(_put_with_ttl(b"claims/" + name, b"me", ttl_ms=60_000) for name in claimed)),
        txn(then=[delete(kind + name) for kind in (b"jobs/", b"claims/") for name in done]),
    ]


LOADS = {
    "small values": overwrites(keys=2000, rows=50, value_bytes=128, history_s=40),
    "overwrites": overwrites(keys=100, rows=10, value_bytes=1000, history_s=15),
    "large values": overwrites(keys=10, rows=1, value_bytes=64_000, history_s=20),
    "expiring keys": Load(_expiring_keys, bytes_per_s=40_000, history_revisions=1200),
    "queue": Load(_queue, bytes_per_s=40_000, history_revisions=1600),
    "16 shards": overwrites(keys=40, rows=40, value_bytes=1000, history_s=30, shards=16),
}


def _size_without_copying(factory: MemoryFactory) -> int:
    connection = factory._connection
    return 0 if connection is None else connection.pragma("page_count") * factory.page_bytes


def scale_to(load: Load, monkeypatch) -> None:
    scale = load.bytes_per_s / REAL_BYTES_PER_S
    for module, name in (compaction, "BUSY_HISTORY_BYTES"), (past, "MERGED_BYTES_MAX"):
        monkeypatch.setattr(module, name, scale * getattr(module, name) / load.shards)
    for name in "ALLOWED_BYTES_MIN", "FREED_BYTES_PER_S_MIN":
        monkeypatch.setattr(backlog, name, scale * getattr(backlog, name))
    for module in history_sizes, sweeping, versions:
        monkeypatch.setattr(module, "BUCKET_BITS", 3)
    monkeypatch.setattr(MemoryFactory, "size", property(_size_without_copying))
    monkeypatch.setattr(backlog, "FULL", backlog.FULL._replace(blocks_min=1))
    monkeypatch.setattr(MemoryFactory, "thresholds", Thresholds(step_bytes=4 * int(scale * Thresholds().step_bytes)))


def config_for(load: Load, node: str = "n1"):
    config = replace(
        DEFAULTS,
        log=replace(DEFAULTS.log, segment_bytes=16 << 20),
        store=replace(DEFAULTS.store, flush_interval_ms=1000),
        history=replace(DEFAULTS.history, revisions=load.history_revisions),
    )
    object.__setattr__(config, "node", node)  # Only the name matters here, not the addresses.
    return config


class StoreThread:
    """Takes the place of a node's thread for its stores. A job's duration follows from the space that it has freed."""

    def __init__(self, node, *, job_s: float, freed_bytes_per_s: float) -> None:
        self.job_s = job_s
        """The time of any job. On a busy node, most of it is the wait for the GIL."""
        self.freed_bytes_per_s = freed_bytes_per_s
        self._node = node
        self._busy = asyncio.Lock()
        node.disk.runners["store"].run = self.run

    async def run(self, work):
        async with self._busy:
            before = used_bytes(self._node)
            result = work()
            freed_bytes = max(0, before - used_bytes(self._node))
            await self._node.clock.sleep(self.job_s + freed_bytes / self.freed_bytes_per_s)
            return result


def used_bytes(node) -> int:
    return sum(hosted.store.used_bytes for number, hosted in node.replicas.hosted.items() if number)


def file_bytes(node) -> int:
    return sum(factory.size for number, factory in node.disk.factories.items() if number)


class Writer:
    """Sends a load to a node until `stop`, and records how long each request has taken."""

    def __init__(self, node, load: Load) -> None:
        self.latencies: list[float] = []
        self._is_stopped = False
        self._task = asyncio.create_task(self._write(node, load))

    async def _write(self, node, load: Load) -> None:
        random = Random(1)
        while not self._is_stopped:
            began = node.clock.now()
            for command in load.request(len(self.latencies), random):
                reply = asyncio.get_running_loop().create_future()
                node.gateway.submit(command.SerializeToString(), TIMEOUT_MS, reply.set_result)
                assert not (await reply).HasField("error"), reply.result()
            self.latencies.append(node.clock.now() - began)
            await node.clock.sleep(1 / REQUESTS_PER_S - self.latencies[-1])

    async def stop(self) -> None:
        """Stop writing, and fail if a request has failed."""
        self._is_stopped = True
        await self._task
