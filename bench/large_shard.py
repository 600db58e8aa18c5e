"""Times what an operator does with one large shard on three nodes, under 1,000 puts/s and with a held lock.

The keys are loaded once, in random order, and a copy of the data is kept in --directory. The rows run one after another
on that cluster. After a split, a restart or a failure, the next row starts from the copy.

The figures are saved after each row. If a row fails, the others still run, and repeating the command measures only the
missing rows. Named rows are always measured. The directory is deleted once a run without names has all figures.

The machine must be idle. 10,000,000 keys need about 25 GB of disk space.

    python -m bench.large_shard --keys=200000
    python -m bench.large_shard --keys=1000000 restart split
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shutil
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from time import perf_counter, sleep

from bench import clusters, comparison, probe
from bench.backup import COMMAND
from bench.clusters import Cluster
from bench.comparison import OSTRAKA, Rounds, Sample
from bench.options import count
from bench.steady_load import VALUE_BYTES, SteadyLoad, key
from ostraka.aio import Client

SECONDS, ELECTED, REPLAY, SPACE_RETURNED, KEYS = "s", "elected s", "replay s", "space returned s", "keys"

REPLAYED_CHANGES = 100_000
DELETED_KEYS = 250_000
ROW_SECONDS_MAX = 1800
REQUEST_SECONDS_MAX = 120
WARM_UP_S = 3.0
FLUSH_INTERVAL_S = 10.0
PROGRESS_INTERVAL_S = 15.0

IDLE_CORES = 0.5
SETTLING_SECONDS_MAX = 600
"""A row starts when all nodes together use less than `IDLE_CORES`, so that it does not pay for the previous one."""

RETURNED_SHARE, RETURNED_SLACK_BYTES = 1.1, 64 << 20
"""The space of a split counts as returned when a node's stores exceed their earlier size by no more than this."""


class Site:
    """The files of a run, and the cluster on which the next row runs."""

    def __init__(self, directory: Path, keys: int) -> None:
        self.keys = keys
        self.backup = directory / "backup.db"
        self._loaded = directory / "loaded"
        self._current = directory / "current"
        self._stack = ExitStack()
        self._cluster: Cluster | None = None

    def load(self) -> None:
        """Put the keys into a new cluster, unless an earlier run has kept a copy of them."""
        if not self._loaded.exists():
            self._cluster = self.empty_cluster()
            asyncio.run(_fill(self._cluster, self.keys))
            self._keep_copy(self._cluster)

    def loaded_cluster(self) -> Cluster:
        """Return a cluster that has all keys in one shard."""
        if self._cluster is None:
            self.stop()
            shutil.copytree(self._loaded, self._current / "data")
            os.sync()
            self._cluster = self._stack.enter_context(clusters.running(clusters.ostraka(), self._current))
        return self._cluster

    def empty_cluster(self) -> Cluster:
        """Replace the running cluster with a new one."""
        self.stop()
        return self._stack.enter_context(clusters.running(clusters.ostraka(), self._current))

    def stop(self) -> None:
        """Stop the running cluster, and delete its data."""
        self._stack.close()
        self._cluster = None
        shutil.rmtree(self._current, ignore_errors=True)

    def keep_logs(self, target: Path) -> None:
        """Copy the nodes' logs into a directory."""
        target.mkdir(exist_ok=True)
        for log in self._current.glob("data/*/node.log"):
            shutil.copy(log, target / f"{log.parent.name}.log")

    def _keep_copy(self, cluster: Cluster) -> None:
        """Copy the data of suspended nodes. Stopping them instead would make each verify its store again."""
        partial = self._loaded.with_suffix(".partial")
        shutil.rmtree(partial, ignore_errors=True)
        _settle(cluster)
        with clusters.frozen(*cluster.pids):
            shutil.copytree(cluster.data, partial, ignore=shutil.ignore_patterns("*.pipe"))
        partial.rename(self._loaded)
        os.sync()  # A row must not compete with writing the copy.


async def _fill(cluster: Cluster, keys: int) -> None:
    began = perf_counter()

    def items() -> Iterator[tuple[str, bytes]]:
        for number in range(keys):
            if number and number % max(1, keys // 20) == 0:
                _show(f"loading: {number:,} keys after {perf_counter() - began:.0f} s")
            yield key(number), random.randbytes(VALUE_BYTES)

    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        shared = items()
        await asyncio.gather(*(client.put_many(shared) for _ in range(2)))


def _settle(cluster: Cluster) -> None:
    began = perf_counter()
    while perf_counter() < began + SETTLING_SECONDS_MAX:
        before_s = cluster.cpu_s()
        sleep(WARM_UP_S)
        if (cores := (cluster.cpu_s() - before_s) / WARM_UP_S) < IDLE_CORES:
            return
        _show(f"waiting for the nodes' background work, which uses {cores:.1f} cores")


async def _command(cluster: Cluster, *arguments: str) -> Sample:
    """Run a command of `ostraka`, and return its duration. Raises RuntimeError if it fails."""
    began = perf_counter()
    command = COMMAND, f"--endpoints={cluster.endpoints}", f"--timeout={REQUEST_SECONDS_MAX}", *arguments
    process = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.DEVNULL, stdout=sys.stderr)
    try:
        if status := await process.wait():
            raise RuntimeError(f"`ostraka {' '.join(arguments)}` exited with {status}")
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    return {SECONDS: perf_counter() - began}


async def _check(site: Site, cluster: Cluster) -> Sample:
    return await _command(cluster, "check")


async def _backup(site: Site, cluster: Cluster) -> Sample:
    site.backup.unlink(missing_ok=True)
    return await _command(cluster, "backup", "create", str(site.backup))


async def _replay(site: Site, cluster: Cluster) -> Sample:
    """Watch all keys from an earlier revision. Nearly every revision is one put."""
    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        revision = (await client.put("replay", b"")).revision
        changes = min(REPLAYED_CHANGES, site.keys)
        received = 0
        began = perf_counter()
        async with client.watch(prefix="", after=revision - changes, until=revision) as watch:
            async for _ in watch:
                received += 1
        if received < 0.99 * changes:
            raise RuntimeError(f"the watch has delivered only {received} of {changes} changes")
        return {REPLAY: perf_counter() - began, KEYS: changes}


async def _delete(site: Site, cluster: Cluster) -> Sample:
    """Delete a range, and keep the load running until the delete has been flushed."""
    end = int(min(1 / 4, DELETED_KEYS / site.keys) * 2**64)
    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        began = perf_counter()
        result = await client.delete("k/", end=f"k/{end:016x}")
        took_s = perf_counter() - began
    await asyncio.sleep(FLUSH_INTERVAL_S + WARM_UP_S)
    return {SECONDS: took_s, KEYS: result.deleted}


async def _replace(site: Site, cluster: Cluster) -> Sample:
    """Replace a follower, so that the waits include no election that its death has caused."""
    _, follower = await asyncio.to_thread(cluster.leader_and_follower)
    name = f"n{cluster.endpoints.split(',').index(follower) + 1}"
    await _command(cluster, "dev", f"--data-dir={cluster.data}", f"--replace-node={name}", "--pending")
    return await _command(cluster, "node", "replace", name)


async def _split(site: Site, cluster: Cluster) -> Sample:
    """Split the shard in the middle, and wait until every node has two stores that are as large as the one before."""
    before = {node: sum(_store_sizes(node)) for node in cluster.data.glob("n[0-9]")}

    def has_returned_space(node: Path) -> bool:
        sizes = _store_sizes(node)
        has_child = sizes[-2] > before[node] / 4
        return has_child and sum(sizes) <= RETURNED_SHARE * before[node] + RETURNED_SLACK_BYTES

    began = perf_counter()
    figures = await _command(cluster, "split", "k/8")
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

    while not any(_names_a_leader(file, offset) for file, offset in logs.items()):
        await asyncio.sleep(0.1)
    elected_s = perf_counter() - began

    await probe.until_all_serve(cluster)
    return {ELECTED: elected_s, SECONDS: perf_counter() - began, **await _replay(site, cluster)}


def _names_a_leader(log: Path, offset: int) -> bool:
    with log.open("rb") as file:
        file.seek(offset)
        return any(b" leader " in line and b"group=1 node=n" in line for line in file)


async def _restore(site: Site, cluster: Cluster) -> Sample:
    """Restore the backup. There is no load, because the cluster would reject it."""
    if not site.backup.exists():
        raise RuntimeError("the row `backup` must run first")
    async with Client(cluster.endpoints, timeout=ROW_SECONDS_MAX) as client:
        await client.delete(prefix="")  # The check of the cluster's readiness has put keys.
    return await _command(cluster, "restore", str(site.backup))


ROWS: dict[str, Callable[[Site, Cluster], Awaitable[Sample]]] = {
    "replay": _replay,
    "check": _check,
    "backup": _backup,
    "delete": _delete,
    "replace": _replace,
    "split": _split,
    "restart": _restart,
    "restore": _restore,
}
"""The rows in the order in which they run."""


def _measure(name: str, site: Site, puts_per_s: int) -> Sample:
    if name == "restore":
        return asyncio.run(_with_progress(name, _restore(site, site.empty_cluster())))

    cluster = site.loaded_cluster()
    if name != "restart":  # The background work ends with the processes.
        _settle(cluster)

    async def under_load() -> Sample:
        async with SteadyLoad.running(cluster.endpoints, site.keys, puts_per_s) as load:
            await asyncio.sleep(WARM_UP_S)
            return {**await ROWS[name](site, cluster), **load.figures()}

    figures = asyncio.run(_with_progress(name, under_load()))
    if name in ("split", "restart"):
        site.stop()
    return figures


async def _with_progress(name: str, work: Awaitable[Sample]) -> Sample:
    """Return the result of `work`. Raises TimeoutError after `ROW_SECONDS_MAX`."""
    began = perf_counter()
    task = asyncio.ensure_future(asyncio.wait_for(work, ROW_SECONDS_MAX))
    while not task.done():
        _show(f"{name}: running for {perf_counter() - began:.0f} s")
        await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S)
    return task.result()


def _show(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.large_shard", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--keys", type=count, default=10_000_000, help="number of keys (default: %(default)s)")
    parser.add_argument("--puts-per-s", type=count, default=1000, help="the steady load (default: %(default)s)")
    parser.add_argument("--directory", type=Path, default=clusters.BUILD, help="for the data (default: build)")
    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"no such row: {', '.join(unknown)}. Choose from: {', '.join(ROWS)}")
    return options


def main() -> None:
    options = _parse()
    directory = options.directory.resolve() / f"large-shard-{options.keys}"
    directory.mkdir(parents=True, exist_ok=True)
    saved = directory / f"figures-{options.puts_per_s}.json"
    loads: dict[str, Rounds] = json.loads(saved.read_text()) if saved.exists() else {}

    site = Site(directory, options.keys)
    try:
        site.load()
        for name in [name for name in ROWS if (name in options.rows if options.rows else name not in loads)]:
            loads.pop(name, None)
            try:
                figures = _measure(name, site, options.puts_per_s)
            except Exception:
                _show(f"{name} failed:\n{traceback.format_exc()}")
                site.keep_logs(directory / f"{name}-logs")
                site.stop()
            else:
                comparison.record(loads.setdefault(name, {}), OSTRAKA, figures)
                _show(f"{name}: " + ", ".join(f"{value:,.2f} {figure}" for figure, value in figures.items()))
            saved.write_text(json.dumps(loads))
    finally:
        site.stop()

    if missing := [name for name in ROWS if name not in loads]:
        _show(f"Not measured: {', '.join(missing)}. The data and the other figures remain in {directory}.")
    elif not options.rows:
        shutil.rmtree(directory)
    comparison.publish(argparse.Namespace(keys=options.keys, puts_per_s=options.puts_per_s), loads)


if __name__ == "__main__":
    main()
