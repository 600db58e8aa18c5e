"""Times what an operator does with one large shard on three nodes.

The rows `idle` and `etcd` measure the time and the CPU time of the operations that both systems have, without a load.
All other rows run under 1,000 puts/s and with a held lock. BENCH_ETCD must name a server with `etcdutl` next to it, as
`bench/etcd/fetch testing` provides.

The keys are loaded once, in random order, and a copy of the data is kept in --directory. The rows run one after another
on that cluster. After a delete, a split, a restart or a failure, the next row starts from the copy.

The figures are saved after each row. If a row fails, the others still run, and repeating the command measures only the
missing rows. Named rows are always measured. The directory is deleted once a run without names has all figures.

The machine must be idle. 10,000,000 keys need about 25 GB of disk space.

    python -m bench.large_shard --keys=200000
    python -m bench.large_shard --keys=10000000 replace split
"""

import asyncio
import os
import random
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import perf_counter

from bench import large_etcd, probe
from bench.clusters import Cluster
from bench.comparison import ETCD, OSTRAKA, Sample
from bench.operations import (
    ROW_SECONDS_MAX,
    SECONDS,
    WARM_UP_S,
    Site,
    command,
    count_leaders,
    measure_alone,
    run_rows,
    settle,
    show,
    with_progress,
)
from bench.steady_load import VALUE_BYTES, SteadyLoad, key, key_range
from ostraka import Position
from ostraka.aio import Client
from ostraka.errors import Retryable
from ostraka.v1.cluster_pb2 import ReplicaStatus

ELECTED = "elected s"
VOTES = "votes s"
REPLAY = "replay s"
SPACE_RETURNED = "space returned s"
KEYS = "keys"
IDLE = "idle"

LARGE_GROUP = 1
REPLAYED_CHANGES = 100_000
DELETED_KEYS = 250_000
FLUSH_INTERVAL_S = 10.0

RETURNED_SHARE, RETURNED_SLACK_BYTES = 1.1, 64 << 20
"""The space of a split counts as returned when the parent's store exceeds the child's by no more than this.

The size before the split is no measure, because the load adds history to both stores meanwhile.
"""


async def fill(cluster: Cluster, keys: int) -> None:
    """Put the keys in random order, and show the progress."""
    began = perf_counter()

    def items() -> Iterator[tuple[str, bytes]]:
        for number in range(keys):
            if number and number % max(1, keys // 20) == 0:
                show(f"loading: {number:,} keys after {perf_counter() - began:.0f} s")
            yield key(number), random.randbytes(VALUE_BYTES)

    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        shared = items()
        await asyncio.gather(*(client.put_many(shared) for _ in range(2)))


async def _check(site: Site, cluster: Cluster) -> Sample:
    return await command(cluster, "check")


async def _check_checksums(site: Site, cluster: Cluster) -> Sample:
    return await command(cluster, "check", "--checksums-only")


async def _backup(site: Site, cluster: Cluster) -> Sample:
    site.backup.unlink(missing_ok=True)
    return await command(cluster, "backup", "create", str(site.backup))


async def _replay(site: Site, cluster: Cluster) -> Sample:
    """Watch all keys from an earlier revision. Nearly every revision is one put."""
    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        revision = (await client.put("replay", b"")).revision
        changes = min(REPLAYED_CHANGES, site.keys)
        received = 0
        began = perf_counter()
        start = Position.at(revision - changes, "", "")
        async with client.watch(prefix="", after=start, until=revision) as watch:
            async for _ in watch:
                received += 1
        if received < 0.99 * changes:
            raise RuntimeError(f"the watch has delivered only {received} of {changes} changes")
        return {REPLAY: perf_counter() - began, KEYS: changes}


def _deleted_range(site: Site, start: float = 0.0) -> tuple[str, str]:
    return key_range(min(1 / 4, DELETED_KEYS / site.keys), start)


async def _delete(site: Site, cluster: Cluster, *, atomic: bool) -> Sample:
    start, end = _deleted_range(site, 0.0 if atomic else 0.5)
    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        began = perf_counter()
        result = await client.delete(start, end=end, atomic=atomic)
        return {SECONDS: perf_counter() - began, KEYS: result.deleted}


async def _delete_and_flush(site: Site, cluster: Cluster, *, atomic: bool) -> Sample:
    """Delete a range, and keep the load running until the delete has been flushed."""
    figures = await _delete(site, cluster, atomic=atomic)
    await asyncio.sleep(FLUSH_INTERVAL_S + WARM_UP_S)
    return figures


async def _replace(site: Site, cluster: Cluster) -> Sample:
    """Replace a follower, so that the waits include no election that its death has caused."""
    _, follower = await asyncio.to_thread(cluster.leader_and_follower)
    name = f"n{cluster.endpoints.split(',').index(follower) + 1}"
    await command(cluster, "dev", f"--data-dir={cluster.data}", f"--replace-node={name}", "--pending")
    return await command(cluster, "node", "replace", name)


async def _rejoin(site: Site, cluster: Cluster) -> Sample:
    """Move the lock to a small shard, and kill a follower. The times include up to 1 s until it is started."""
    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        small = (await client.split("l")).shard
    await asyncio.sleep(FLUSH_INTERVAL_S)

    # Until the small shard has its own store, it depends on the verification of the large one.
    for endpoint in cluster.endpoints.split(","):
        while (child := (await _replicas(endpoint)).get(small)) is None or child.recounting:
            await asyncio.sleep(1.0)
    await asyncio.sleep(FLUSH_INTERVAL_S)

    leader, follower = await asyncio.to_thread(cluster.leader_and_follower)
    began = perf_counter()
    os.kill(cluster.pid_of(follower), signal.SIGKILL)
    goal = await _replicas(leader)

    async def seconds_until(group: int, reached: Callable[[ReplicaStatus], int]) -> float:
        while True:
            replica = (await _replicas(follower)).get(group)
            if replica and replica.leader_node and reached(replica) >= goal[group].decided_through:
                return perf_counter() - began
            await asyncio.sleep(0.1)

    await seconds_until(LARGE_GROUP, lambda replica: replica.decided_through)
    votes_s = await seconds_until(small, lambda replica: replica.applied_slot)
    return {VOTES: votes_s, SECONDS: await seconds_until(LARGE_GROUP, lambda replica: replica.applied_slot)}


async def _replicas(endpoint: str) -> dict[int, ReplicaStatus]:
    """Return the replicas of a node by group, or none if it is down. A new client has no reconnection backoff."""
    with suppress(Retryable):
        async with Client(endpoint) as client:
            return {each.group: each for each in (await client.status(endpoint)).replicas}
    return {}


async def _split(site: Site, cluster: Cluster) -> Sample:
    """Split the shard in the middle, and wait until every node has two stores of about the same size."""
    before = {node: sum(_store_sizes(node)) for node in cluster.data.glob("n[0-9]")}

    def has_returned_space(node: Path) -> bool:
        *others, smaller, larger = _store_sizes(node)
        has_child = smaller > before[node] / 4
        return has_child and larger + sum(others) <= RETURNED_SHARE * smaller + RETURNED_SLACK_BYTES

    began = perf_counter()
    figures = await command(cluster, "split", "k/8", has_default_timeout=True)
    while not all(map(has_returned_space, before)):
        await asyncio.sleep(0.5)
    return {**figures, SPACE_RETURNED: perf_counter() - began}


def _store_sizes(node: Path) -> list[int]:
    """Return the sizes of a node's stores and their temporary copies, without WAL files, in ascending order."""
    sizes = []
    for file in node.rglob("group-*"):
        with suppress(FileNotFoundError):
            if not file.name.endswith(("-wal", "-shm")):
                sizes.append(file.stat().st_size)
    return sorted(sizes)


async def _restart(site: Site, cluster: Cluster) -> Sample:
    """Kill all nodes, and replay changes once all serve. The times include up to 1 s until the nodes are started."""
    await asyncio.sleep(FLUSH_INTERVAL_S)
    logs = {file: file.stat().st_size for file in cluster.data.glob("n[0-9]/node.log")}
    began = perf_counter()
    for pid in cluster.pids:
        os.kill(pid, signal.SIGKILL)

    while not any(count_leaders(file, offset) for file, offset in logs.items()):
        await asyncio.sleep(0.1)
    elected_s = perf_counter() - began

    await probe.until_all_serve(cluster)
    return {ELECTED: elected_s, SECONDS: perf_counter() - began, **await _replay(site, cluster)}


async def _restore(site: Site, cluster: Cluster) -> Sample:
    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        await client.delete(everything=True)  # The check of the cluster's readiness has put keys.
    return await command(cluster, "restore", str(site.backup))


ROWS: dict[str, Callable[[Site, Cluster], Awaitable[Sample]]] = {
    "replay": _replay,
    "check": _check,
    "checksums": _check_checksums,
    "backup": _backup,
    "replace": _replace,
    "paged-delete": partial(_delete_and_flush, atomic=False),
    "delete": partial(_delete_and_flush, atomic=True),
    "rejoin": _rejoin,
    "split": _split,
    "restart": _restart,
}
"""The rows with a load, in the order in which they run."""


def _measure(name: str, site: Site, puts_per_s: int) -> dict[str, Sample]:
    if name == IDLE:
        return _measure_idle(site)
    if name == ETCD:
        site.stop()
        return large_etcd.measure(site, min(REPLAYED_CHANGES, site.keys), _deleted_range(site))
    return {OSTRAKA: _measure_under_load(name, site, puts_per_s)}


def _measure_idle(site: Site) -> dict[str, Sample]:
    """Measure the operations of `large_etcd.measure`, in the same order."""
    cluster = site.loaded_cluster()
    asyncio.run(probe.until_all_serve(cluster))
    settle(cluster)

    samples = {}
    for name in ("replay", "check", "backup", "replace"):
        samples[name] = measure_alone(name, cluster, ROWS[name](site, cluster))
    samples["restart"] = measure_alone("restart", cluster, probe.restart_all(cluster))
    samples["delete"] = measure_alone("delete", cluster, _delete(site, cluster, atomic=True))

    cluster = site.empty_cluster()
    samples["restore"] = measure_alone("restore", cluster, _restore(site, cluster))
    return samples


def _measure_under_load(name: str, site: Site, puts_per_s: int) -> Sample:
    cluster = site.loaded_cluster()
    if name != "restart":  # The background work ends with the processes.
        asyncio.run(probe.until_all_serve(cluster))
        settle(cluster)

    async def under_load() -> Sample:
        async with SteadyLoad.running(cluster.endpoints, site.keys, puts_per_s) as load:
            await asyncio.sleep(WARM_UP_S)
            return {**await ROWS[name](site, cluster), **load.figures()}

    figures = asyncio.run(with_progress(name, under_load()))
    if name in ("delete", "rejoin", "split", "restart"):
        site.stop()
    return figures


def main() -> None:
    run_rows("large_shard", __doc__, 1_000_000, fill, [IDLE, ETCD, *ROWS], _measure)


if __name__ == "__main__":
    main()
