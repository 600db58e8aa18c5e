"""Loads one shard with random keys, and then times what an operator does with a cluster of that size.

The load is repeated on the previous release, whose stores have the inline layout, and on etcd. Both get slower or need
more memory as they grow, so their loads can be shorter. The previous release is then upgraded, which converts its
stores. During each operation, another client sends a put and a get every 50 ms, and reports its longest wait.

The benchmark needs Linux, and an otherwise idle disk for $TMPDIR with space for about ten times the data.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import ostraka
import ostraka.aio
from bench import clusters, cost, large_data_plot, machine
from bench.clusters import Cluster, System
from bench.trial import Trial

OSTRAKA = str(Path(sys.executable).with_name("ostraka"))
PREVIOUS_RELEASE = clusters.ROOT / "tests" / "upgrade" / "level-10"
KEY_BYTES = 18
STAGES = 10
REPLAYED_CHANGES = 100_000
DELETED_KEYS = 250_000
PROBE_INTERVAL_S = 0.05
TIMEOUT_S = 1800
SETTLED_SHARE = 1.1
"""The space of a split counts as returned when the data directory has at most this share of its earlier size."""

MiB = 1 << 20


class Shape(NamedTuple):
    """The number of keys to load, and the size of their values."""

    keys: int
    value_bytes: int

    @property
    def callers(self) -> int:
        return 500 if self.value_bytes < 1000 else 50

    @property
    def row_bytes(self) -> int:
        return KEY_BYTES + self.value_bytes


class Run:
    """The figures of one run, which are printed as they are measured."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self.figures: dict[str, Any] = {"keys": shape.keys, "value bytes": shape.value_bytes}

    def record(self, name: str, value: object) -> None:
        self.figures[name] = value
        print(f"{name}: {value}", file=sys.stderr, flush=True)

    def load(self, name: str, cluster: Cluster, keys: int, put: Callable[[int], int]) -> None:
        """Load a cluster in stages. `put` writes about that many keys, and returns how many it wrote."""
        sizes, rates, loaded = [], [], 0
        cpu_s, before = _cpu_s(cluster), _written_bytes(cluster)
        for stage in range(1, STAGES + 1):
            began = time.perf_counter()
            added = put(keys * stage // STAGES - loaded)
            sizes.append(loaded := loaded + added)
            rates.append(round(added / (time.perf_counter() - began)))
            print(f"{name}: {loaded:,} keys, {rates[-1]:,} puts/s", file=sys.stderr, flush=True)
        written = (_written_bytes(cluster) - before) / clusters.NODES
        self.figures |= {f"{name}, keys": sizes, f"{name}, puts/s": rates}
        self.record(f"{name}, last tenth / first", round(rates[-1] / rates[0], 2))
        self.record(f"{name}, CPU us per put", round(1e6 * (_cpu_s(cluster) - cpu_s) / loaded))
        self.record(f"{name}, written per byte", round(written / (loaded * self.shape.row_bytes), 1))
        self.record(f"{name}, peak MiB", _peak_mib(cluster))

    @contextmanager
    def timed(self, name: str, cluster: Cluster) -> Iterator[None]:
        """Record the duration of the `with` block, and the longest wait of another client meanwhile."""
        stop = threading.Event()
        with _client(cluster) as client, ThreadPoolExecutor() as pool:
            client.get("k/0")
            longest_s, began = pool.submit(_probe, client, stop), time.perf_counter()
            try:
                yield
            finally:
                stop.set()
            self.record(f"{name}, s", round(time.perf_counter() - began, 1))
            self.record(f"{name}, longest wait s", round(longest_s.result(), 2))


def measure_current(run: Run, directory: Path) -> None:
    """Load this checkout, operate on it, and restore its backup into a new cluster."""
    shape, backup = run.shape, directory / "backup.db"
    with clusters.temporary(parent=directory) as cluster, _client(cluster) as client:
        run.load("indexed", cluster, shape.keys, lambda keys: asyncio.run(_put_random(cluster, keys, shape)))
        with run.timed("count", cluster):
            client.count()
        _replay(run, cluster, client)
        with run.timed("check", cluster):
            _ostraka(cluster, "check")
        with run.timed("backup", cluster):
            _ostraka(cluster, "backup", "create", str(backup))
        stores = sum(each.stat().st_size for each in cluster.data.glob("n1/**/group-*.db*"))
        run.record("space amplification", round(stores / (shape.keys * shape.row_bytes), 2))
        keys, peak_mib = client.count(), _peak_mib(cluster)
        _restart(run, cluster, client)
        _split(run, cluster)
        with run.timed("replace", cluster):
            _ostraka(cluster, "dev", f"--data-dir={cluster.data}", "--replace-node=n2")
        with run.timed("delete", cluster):
            share = min(1 / 4, DELETED_KEYS / shape.keys)
            run.record("deleted keys", client.delete("k/1", f"k/{round((1 / 16 + share) * 2**64):016x}").deleted)
        run.record("peak MiB", max(peak_mib, _peak_mib(cluster)))
    with clusters.temporary(parent=directory) as cluster, _client(cluster) as client:
        client.delete(prefix="")
        began = time.perf_counter()
        _ostraka(cluster, "restore", str(backup))
        run.record("restore, s", round(time.perf_counter() - began, 1))
        if client.count() != keys:
            raise SystemExit("the restored cluster has a different number of keys than the source")


def _replay(run: Run, cluster: Cluster, client: ostraka.Client) -> None:
    """Watch all keys from an earlier revision. Each put of the load has its own revision."""
    revision = client.put("k/0", "x").revision
    with (
        run.timed("replay", cluster),
        client.watch(prefix="k/", after=revision - REPLAYED_CHANGES, until=revision) as w,
    ):
        if sum(1 for _ in w) != REPLAYED_CHANGES:
            raise SystemExit("the watch has not delivered every change")


def _restart(run: Run, cluster: Cluster, client: ostraka.Client) -> None:
    """Kill all nodes after some writes. The time includes up to a second until `ostraka dev` restarts them."""
    client.put_many({f"k/0/{number}": b"" for number in range(1000)})
    began = time.perf_counter()
    for pid in cluster.pids:
        os.kill(pid, signal.SIGKILL)
    client.get("k/0")
    run.record("ready after s", round(time.perf_counter() - began, 1))


def _split(run: Run, cluster: Cluster) -> None:
    """Split the shard in the middle, and follow the size of one node's data directory until it has shrunk again."""
    before = peak = size = _directory_bytes(cluster)
    with run.timed("split and cleanup", cluster), ThreadPoolExecutor() as pool:
        began, splitting = time.perf_counter(), pool.submit(_ostraka, cluster, "split", "k/8")
        splitting.add_done_callback(lambda _: run.record("split, s", round(time.perf_counter() - began, 1)))
        while not splitting.done() or peak <= SETTLED_SHARE * before or size > SETTLED_SHARE * before:
            if time.perf_counter() > began + TIMEOUT_S:
                raise SystemExit("the disk space of the split was not returned")
            time.sleep(0.5)
            peak = max(peak, size := _directory_bytes(cluster))
        splitting.result()
    run.record("split, extra space", round(peak / before - 1, 2))


def measure_previous(run: Run, keys: int, directory: Path) -> None:
    """Load the previous release, and then upgrade it to this checkout."""
    with tempfile.TemporaryDirectory(dir=directory) as temporary:
        (wheel,), current = PREVIOUS_RELEASE.glob("*.whl"), clusters.ostraka()
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(f"{temporary}/release")
        with clusters.running(_with_variable(current, f"PYTHONPATH={temporary}/release"), Path(temporary)) as cluster:
            run.load("inline", cluster, keys, lambda keys: asyncio.run(_put_random(cluster, keys, run.shape)))
        with clusters.running(current, Path(temporary)) as cluster, run.timed("conversion", cluster):
            _ostraka(cluster, "upgrade", "--finish")
            time.sleep(2)  # The conversion begins with the next flush.
            while json.loads(_ostraka(cluster, "upgrade", "--json"))["conversions"]:
                time.sleep(2)


def measure_etcd(run: Run, keys: int, directory: Path) -> None:
    """Load etcd through its Go client, in runs whose length follows from the rate of the previous one."""
    rate = inf

    def put(wanted: int) -> int:
        nonlocal rate
        trial = Trial("put", run.shape.callers, max(1.0, wanted / rate), 0, run.shape.value_bytes, keys=1 << 53)
        rate = cluster.run(trial, f"--seed={time.time_ns()}").operations_per_s
        return round(rate * trial.seconds)

    with clusters.temporary(
        _with_variable(clusters.etcd(), f"ETCD_QUOTA_BACKEND_BYTES={8 << 30}"), directory
    ) as cluster:
        run.record("etcd, version", cluster.etcd_version())
        run.load("etcd", cluster, keys, put)


def _with_variable(system: System, setting: str) -> System:
    return replace(system, serve=lambda data, port: ["env", setting, *system.serve(data, port)])


async def _put_random(cluster: Cluster, keys: int, shape: Shape) -> int:
    numbers, random = iter(range(keys)), Random()

    async def call() -> None:
        for _ in numbers:
            await client.put(f"k/{random.getrandbits(64):016x}", random.randbytes(shape.value_bytes))

    async with ostraka.aio.Client(cluster.endpoints.split(","), timeout=TIMEOUT_S) as client:
        await asyncio.gather(*(call() for _ in range(shape.callers)))
    return keys


def _probe(client: ostraka.Client, stop: threading.Event) -> float:
    longest_s = 0.0
    while not stop.wait(PROBE_INTERVAL_S):
        began = time.perf_counter()
        client.put("k/0", "x")
        client.get("k/f")
        longest_s = max(longest_s, time.perf_counter() - began)
    return longest_s


def _client(cluster: Cluster) -> ostraka.Client:
    return ostraka.Client(cluster.endpoints.split(","), timeout=TIMEOUT_S)


def _ostraka(cluster: Cluster, *arguments: str) -> str:
    command = [OSTRAKA, f"--endpoints={cluster.endpoints}", *arguments]
    return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True)


def _directory_bytes(cluster: Cluster) -> int:
    usage = subprocess.run(["du", "-sk", cluster.data / "n1"], capture_output=True, check=False)  # Files may vanish.
    return int(usage.stdout.split()[0]) << 10


def _written_bytes(cluster: Cluster) -> int:
    """Return what the cluster's disk has written, for any process.

    A process's own counter is useless, because it counts a whole folio of up to 2 MiB whenever a part of it changes.
    """
    os.sync()
    device = cluster.data.stat().st_dev
    return 512 * int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6])


def _peak_mib(cluster: Cluster) -> int:
    return max(map(machine.peak_mib, cluster.pids))


def _cpu_s(cluster: Cluster) -> float:
    return sum(map(cost.cpu_s, cluster.pids))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.large_data", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--keys", type=int, default=10_000_000, help="default: %(default)s")
    parser.add_argument("--value-bytes", type=int, default=128, help="default: %(default)s")
    parser.add_argument("--previous-keys", type=int, default=0, help="keys for the previous release (default: none)")
    parser.add_argument("--etcd-keys", type=int, default=0, help="keys for etcd (default: none)")
    parser.add_argument("--plot", type=Path, help="write a plot of the put rates to this file")
    options = parser.parse_args()
    if options.keys < REPLAYED_CHANGES:
        parser.error(f"--keys must be at least {REPLAYED_CHANGES}")
    print(machine.describe(), file=sys.stderr)
    run = Run(Shape(options.keys, options.value_bytes))
    with tempfile.TemporaryDirectory(prefix="ostraka-large-") as directory:
        if options.etcd_keys:
            measure_etcd(run, options.etcd_keys, Path(directory))
        if options.previous_keys:
            measure_previous(run, options.previous_keys, Path(directory))
        measure_current(run, Path(directory))
    if options.plot:
        large_data_plot.write(run.figures, options.plot)
    print(json.dumps(run.figures))


if __name__ == "__main__":
    main()
