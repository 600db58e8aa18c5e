"""Runs `ostraka verify` while other clients stall, flood and overwrite at the same time.

The stalled clients use every node. The flood shares one shard with the verifier, and the overwritten value the other.
The verifier starts only once the competitors have exhausted the memory for responses, the limit on requests and the
disk space for history, so the check does not depend on their speed.
"""

import asyncio
import json
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import CompletedProcess

import grpc

from ostraka._protocol.etcd_prefix import DEFAULT_PREFIX
from ostraka.errors import OstrakaError
from ostraka.v1.exchange_pb2 import ExchangeRequest
from ostraka.v1.watch_pb2 import WatchRequest
from ostraka_cli.common.exits import Exit
from ostraka_server.wire import etcd_pb2
from tests.e2e.commands import OSTRAKA, run
from tests.e2e.harness import Cluster, configured, until
from tests.e2e.member import Member
from tests.e2e.tools.file_systems import small_file_system
from tests.e2e.workloads.flood import EXCHANGE, FRAMES, Offer, burst, flood

MiB = 1 << 20
DISK_BYTES = 300 * MiB
SETTINGS = """
[log]
segment_bytes = "9MiB"
[store]
flush_interval_ms = 1000
[limits]
disk_reserve_bytes = "160MiB"
unsent_bytes_per_stream_max = "8MiB"
unsent_bytes_max = "16MiB"
"""

KEY = b"overwritten"
VALUE = bytes(500_000)
OVERWRITE_PAUSE_S = 0.1

STALLED_STREAMS, UNREAD_GETS = 16, 32
STALL_INTERVAL_S, STALLED_ROUNDS = 5.0, 3
"""Every node gets new stalled connections at this interval. Those of the latest rounds stay open."""

SMALL_WINDOWS = (("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0))
"""With these options, a channel has its own connection, and buffers little of a stream that is not read."""

FLOOD, FLOOD_ROUND_S = Offer(100_000, 128, frame_calls=200), 5.0

PRESSURE_SECONDS_MAX = VERIFY_SECONDS_MAX = 180
EFFECTS = "ostraka_stalled_clients_total", "ostraka_history_discards_total"


async def verifies_despite_competitors(directory: Path, seconds: int, *, paced: bool = False) -> dict[str, object]:
    """Verify a cluster for `seconds`, and return figures. Raises AssertionError if the result is not "passed".

    With `paced`, the flood comes in bursts. Otherwise it uses all CPU time that it can get.
    """
    with ExitStack() as mounts, configured(directory, settings=SETTINGS, etcd=True) as cluster:
        for member in cluster:
            mounts.enter_context(small_file_system(member.node.data, DISK_BYTES))
        cluster.start()
        async with cluster.client(timeout=30.0) as client:
            await cluster.until_ready(client)
            await client.split("ostraka-verify/m")
            await client.enable_etcd()
            await client.put(KEY, VALUE)
            leader = await cluster.leader(client)

        counts = Counter[str]()
        async with asyncio.TaskGroup() as tasks:
            competitors = [
                tasks.create_task(_overwrite(cluster, counts)),
                tasks.create_task(_flood(leader, counts, paced=paced)),
                *(tasks.create_task(_stall(member)) for member in cluster),
            ]
            await _await_pressure(cluster, counts)
            verified = await _verify(cluster, seconds, directory / "history.jsonl")
            for each in competitors:
                each.cancel()

        assert verified.returncode == 0, f"{verified.stdout}{verified.stderr}"
        assert not [member.name for member in cluster if member.has_exited]
        effects = {name: _total(cluster, name) for name in EFFECTS}
        return {**counts, **effects, "guarantees": json.loads(verified.stdout)["guarantees"]}


async def _verify(cluster: Cluster, seconds: int, history: Path) -> CompletedProcess[str]:
    """Run `ostraka verify`. A slow machine may complete too few operations, so it is then repeated for longer."""
    while True:
        options = "--endpoints", ",".join(cluster.endpoints), "--duration", str(seconds), "--history", str(history)
        verified = await asyncio.to_thread(run, OSTRAKA, "verify", "--json", *options)
        if verified.returncode != Exit.INCONCLUSIVE or 3 * seconds > VERIFY_SECONDS_MAX:
            return verified
        seconds *= 3


def _total(cluster: Cluster, metric: str) -> float:
    return sum(member.metric(metric) for member in cluster)


async def _await_pressure(cluster: Cluster, counts: Counter[str]) -> None:
    async def has_effects() -> bool:
        await asyncio.sleep(1.0)  # Rendering the metrics is too expensive for the usual interval.
        totals = [await asyncio.to_thread(_total, cluster, name) for name in EFFECTS]
        return all(totals) and counts["flood: rejected"] > 0

    await until(has_effects, "all competitors have reached a limit", PRESSURE_SECONDS_MAX)


async def _overwrite(cluster: Cluster, counts: Counter[str]) -> None:
    """Keep replacing one large value in the first shard, and another in the keyspace of etcd's API."""
    async with cluster.client() as client:
        while True:
            for key in (KEY, DEFAULT_PREFIX + KEY):
                try:
                    await client.put(key, VALUE)
                    counts["overwrites"] += 1
                except OstrakaError:
                    counts["overwrites: failed"] += 1
                await asyncio.sleep(OVERWRITE_PAUSE_S)


async def _flood(member: Member, counts: Counter[str], *, paced: bool) -> None:
    while True:
        with suppress(TimeoutError):  # The client that causes an overload may lose its own requests.
            if paced:
                await asyncio.sleep(FLOOD_ROUND_S)
                outcome = await burst(member.endpoint, FLOOD, FRAMES)
            else:
                outcome = await flood(member.endpoint, FLOOD, FLOOD_ROUND_S)
            counts["flood: offered"] += outcome.offered
            counts["flood: done"] += outcome.done.count
            counts["flood: rejected"] += outcome.refused


async def _stall(member: Member) -> None:
    """Keep opening watches on both ports, and requesting large values, without reading any response."""
    gets = ExchangeRequest()
    for number in range(UNREAD_GETS):
        gets.calls.add(id=number, timeout_ms=60_000).command.range.key = KEY
    watch = WatchRequest(key=KEY)
    etcd_watch = etcd_pb2.WatchRequest(create_request={"key": KEY})
    assert member.node.etcd_address is not None
    targets: Sequence[tuple[str, str, bytes, int]] = (
        (member.endpoint, EXCHANGE, gets.SerializeToString(), 1),
        (member.endpoint, "/ostraka.v1.Watch/Watch", watch.SerializeToString(), STALLED_STREAMS),
        (member.node.etcd_address, "/etcdserverpb.Watch/Watch", etcd_watch.SerializeToString(), STALLED_STREAMS),
    )

    # The calls are kept with their channel, because grpcio cancels a call that nothing references. The channels
    # are blocking ones, because closing an asyncio channel can leave an unread call open, and grpcio then never exits.
    stalled: deque[tuple[grpc.Channel, list[object]]] = deque()
    try:
        while True:
            for address, method, request, streams in targets:
                channel = grpc.insecure_channel(address, options=SMALL_WINDOWS)
                stalled.append((channel, [channel.stream_stream(method)(iter([request])) for _ in range(streams)]))
            while len(stalled) > STALLED_ROUNDS * len(targets):
                stalled.popleft()[0].close()
            await asyncio.sleep(STALL_INTERVAL_S)
    finally:
        for channel, _ in stalled:
            channel.close()
