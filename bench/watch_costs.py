"""Compares the CPU time that watches cost the nodes of Ostraka's etcd API and of etcd.

The same client calls one follower of either system. Each figure is the CPU time of all three nodes together, so it
includes what an idle cluster uses meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import grpc

from bench import clusters, comparison
from bench.clusters import Cluster
from bench.comparison import ETCD, OSTRAKA, Sample
from ostraka_server.wire import etcd_pb2 as etcd

CPU = "CPU ms"
WATCHES = 2000
STREAMS = 3000
WATCHERS = 1000
PUTS = 50
NOTIFY_S = 5
REPETITIONS = 300
"""The number of puts and of progress requests whose time is averaged. The kernel counts CPU time in steps of 10 ms."""
STREAMS_PER_CONNECTION = 100
TIMEOUT_S = 600
VALUE = bytes(128)

PUT = "A put"
PROGRESS = f"A progress request with {WATCHES:,} watches"
IDLE = f"{STREAMS:,} idle streams with notifications every {NOTIFY_S} s, per second"
CREATION = f"Creating {WATCHES:,} watches"
FAN_OUT = f"{PUTS} puts to {WATCHERS:,} watchers"

NOTIFY_VARIABLES = (
    f"OSTRAKA_ETCD_PROGRESS_NOTIFY_MS={NOTIFY_S * 1000}",
    f"ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL={NOTIFY_S}s",
    f"ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL={NOTIFY_S}s",  # This is its name before etcd 3.6.
)


class Connection:
    """A connection to one node."""

    def __init__(self, endpoint: str) -> None:
        self.channel = grpc.aio.insecure_channel(endpoint, [("grpc.use_local_subchannel_pool", 1)])
        self._put: Any = self.channel.unary_unary("/etcdserverpb.KV/Put", etcd.PutRequest.SerializeToString)
        self._watch: Any = self.channel.stream_stream(
            "/etcdserverpb.Watch/Watch", etcd.WatchRequest.SerializeToString, etcd.WatchResponse.FromString
        )

    async def put(self, key: bytes) -> None:
        await self._put(etcd.PutRequest(key=key, value=VALUE), timeout=TIMEOUT_S)

    async def watch(self, keys: list[bytes], *, progress_notify: bool = False) -> Any:
        """Open a stream, and create its watches one after another, as etcd's Go client does."""
        stream = self._watch(timeout=TIMEOUT_S)
        for key in keys:
            options = etcd.WatchCreateRequest(key=key, progress_notify=progress_notify)
            await stream.write(etcd.WatchRequest(create_request=options))
            response = await stream.read()
            if not response.created or response.canceled:
                raise RuntimeError(f"a watch was not created: {response}")
        return stream


Load = Callable[[Cluster, str], Awaitable[float]]
"""Runs a load at an endpoint, and returns its CPU time in seconds."""


@asynccontextmanager
async def connected(endpoint: str, count: int = 1) -> AsyncIterator[list[Connection]]:
    connections = [Connection(endpoint) for _ in range(count)]
    try:
        yield connections
    finally:
        await asyncio.gather(*(each.channel.close() for each in connections))


def idle_keys(count: int) -> list[bytes]:
    return [b"/idle/%04d" % number for number in range(count)]


async def put(cluster: Cluster, endpoint: str) -> float:
    async with connected(endpoint) as (connection,):
        before = cluster.cpu_s()
        for _ in range(REPETITIONS):
            await connection.put(b"/other")
        return (cluster.cpu_s() - before) / REPETITIONS


async def progress(cluster: Cluster, endpoint: str) -> float:
    """Each request follows a put of a key that is not watched. The time of that put is included."""
    async with connected(endpoint) as (connection,):
        stream = await connection.watch(idle_keys(WATCHES))
        before = cluster.cpu_s()
        for _ in range(REPETITIONS):
            await connection.put(b"/other")
            await stream.write(etcd.WatchRequest(progress_request=etcd.Empty()))
            await stream.read()
        return (cluster.cpu_s() - before) / REPETITIONS


async def idle(cluster: Cluster, endpoint: str) -> float:
    """A key that is not watched is put once per second, so each notification has a new revision."""
    async with connected(endpoint, STREAMS // STREAMS_PER_CONNECTION) as connections:

        async def follow(number: int, key: bytes) -> None:
            stream = await connections[number % len(connections)].watch([key], progress_notify=True)
            while await stream.read():
                notified.add(number)

        notified = set[int]()
        tasks = [asyncio.create_task(follow(*each)) for each in enumerate(idle_keys(STREAMS))]
        async with asyncio.timeout(TIMEOUT_S):
            while len(notified) < STREAMS:
                await asyncio.sleep(0.1)

        before = cluster.cpu_s()
        seconds = 2 * NOTIFY_S
        for _ in range(seconds):
            await asyncio.gather(connections[0].put(b"/other"), asyncio.sleep(1))
        used_s = cluster.cpu_s() - before
        for task in tasks:
            task.cancel()
        return used_s / seconds


async def creation(cluster: Cluster, endpoint: str) -> float:
    async with connected(endpoint) as (connection,):
        before = cluster.cpu_s()
        await connection.watch(idle_keys(WATCHES))
        return cluster.cpu_s() - before


async def fan_out(cluster: Cluster, endpoint: str) -> float:
    """Each put waits for its events, so that no system can combine several in one response."""
    async with connected(endpoint) as (connection,):
        stream = await connection.watch([b"/shared"] * WATCHERS)
        before = cluster.cpu_s()
        for _ in range(PUTS):
            await connection.put(b"/shared")
            for _ in range(WATCHERS):
                await stream.read()
        return cluster.cpu_s() - before


LOADS: dict[str, Load] = {PUT: put, PROGRESS: progress, IDLE: idle, CREATION: creation, FAN_OUT: fan_out}


def measure(load: Load, cluster: Cluster) -> Sample:
    async def run() -> float:
        used_s = await load(cluster, endpoint)
        await asyncio.sleep(1)  # The next load must not pay for ending these watches.
        return used_s

    endpoint = _follower(cluster)
    return {CPU: 1000 * asyncio.run(run())}


def _follower(cluster: Cluster) -> str:
    """Return the endpoint of a node that does not lead etcd's keys."""
    for endpoint in cluster.endpoints.split(","):
        with grpc.insecure_channel(endpoint) as channel:
            call: Any = channel.unary_unary("/etcdserverpb.Maintenance/Status")
            status = etcd.StatusResponse.FromString(call(b"", timeout=TIMEOUT_S))
        if status.leader != status.header.member_id:
            return endpoint
    raise RuntimeError("every node reports that it is the leader")


def main() -> None:
    options = comparison.parser("watch_costs", __doc__, rounds=3).parse_args()
    peer = clusters.etcd()
    own = clusters.etcd_api(peer.load)
    for variable in NOTIFY_VARIABLES:
        own = clusters.with_variable(own, variable)
        peer = clusters.with_variable(peer, variable)

    with clusters.temporary(own) as ostraka, clusters.temporary(peer) as other:
        sides = {OSTRAKA: ostraka, ETCD: other}
        loads = {
            name: comparison.alternate(name, sides, partial(measure, load), options.rounds)
            for name, load in LOADS.items()
        }
        comparison.publish(options, loads, {ETCD: other.etcd_version()})


if __name__ == "__main__":
    main()
