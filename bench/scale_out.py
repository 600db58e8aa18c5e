"""Measures how the work and the data of one node shrink as a cluster grows from 3 to 6 and 9 nodes.

All nodes share one machine, so this benchmark does not measure throughput. Every cluster has the same shards and
receives the same light load, and the benchmark counts what each node does for it. It then fills a cluster of three
nodes and one of six, in which each node has a disk of the same size.
"""

from __future__ import annotations

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count, islice
from pathlib import Path

from bench import comparison, machine, scale_out_plot
from bench.clusters import ROOT
from bench.cost import cpu_s
from bench.placed_cluster import REPLICAS, RunningNode, endpoints, key, placed, wait_until
from bench.processes import LoadFailed
from ostraka import Client

MiB = 2**20
SIZES = (3, 6, 9)
SHARDS = 24
RATE_PER_S = 120
PRELOADED_KEYS_PER_SHARD = 250
PRELOAD_RATE_PER_S = 1500
COUNTERS = ("ostraka_group_applied_slot", "ostraka_log_sync_bytes_sum")
WORK = ("entries applied", "bytes logged", "bytes stored")

DISK_BYTES = 112 * MiB
RESERVE_BYTES = 16 * MiB
FILL_VALUE_BYTES = 10_000
FILL_KEYS_PER_SHARD = 4
"""The number of keys that each step of the fill adds to each shard."""
SMALL_DISK = f"""
[paxos]
window_bytes = "4MiB"
[log]
segment_bytes = "8MiB"
retain_bytes = "512KiB"
[store]
flush_interval_ms = 500
[limits]
disk_reserve_bytes = {RESERVE_BYTES - 8 * MiB}
"""
"""Scales the log and the reserve down along with the disk."""

Send = Callable[[str, float, list[str]], None]
"""Sends an operation at a rate to each of the keys, and waits for the responses."""


def measure_work(size: int, shards: int, rounds: int, seconds: float) -> dict[str, float]:
    """Return the work per put of the busiest node and the CPU use under each load, as medians of the rounds."""
    keys = (key(number, shards) for number in count())
    requests = round(RATE_PER_S * seconds)
    with (
        placed(size, shards) as nodes,
        _paced_client(nodes) as send,
        _previous_release() as release,
        _paced_client(nodes, release) as send_old,
    ):
        preloaded = list(islice(keys, shards * PRELOADED_KEYS_PER_SHARD))
        send("put", PRELOAD_RATE_PER_S, preloaded)
        read = preloaded[:requests]
        for client in (send, send_old):
            client("get", PRELOAD_RATE_PER_S, read)
        _wait_until_flushed(nodes)
        measured = []
        for _ in range(rounds):
            figures = _cpu_use("idle", nodes, partial(time.sleep, seconds))
            before = [node.metrics(*COUNTERS) for node in nodes]
            figures |= _cpu_use("puts", nodes, partial(send, "put", RATE_PER_S, list(islice(keys, requests))))
            after = [node.metrics(*COUNTERS) for node in nodes]
            for index, name in enumerate(WORK[: len(COUNTERS)]):
                figures[name] = max(new[index] - old[index] for old, new in zip(before, after, strict=True)) / requests
            figures |= _cpu_use("gets", nodes, partial(send, "get", RATE_PER_S, read))
            figures |= _cpu_use("old gets", nodes, partial(send_old, "get", RATE_PER_S, read))
            measured.append(figures)
        _wait_until_flushed(nodes)
        stored = max(map(_stop_and_measure_stores, nodes)) / (len(preloaded) + rounds * requests)
    medians = {name: statistics.median(each[name] for each in measured) for name in measured[0]}
    return medians | {"bytes stored": stored}


def measure_capacity(size: int, shards: int) -> float:
    """Return the MiB of values that a cluster has accepted when the first of its disks is full up to the reserve."""
    value, written = os.urandom(FILL_VALUE_BYTES), 0
    with placed(size, shards, SMALL_DISK, DISK_BYTES) as nodes, Client(endpoints(nodes), timeout=30) as client:
        while min(shutil.disk_usage(node.data).free for node in nodes) > RESERVE_BYTES:
            numbers = range(written, written + shards * FILL_KEYS_PER_SHARD)
            client.put_many({key(number, shards): value for number in numbers})
            written = numbers.stop
    return written * FILL_VALUE_BYTES / MiB


def _cpu_use(name: str, nodes: Sequence[RunningNode], load: Callable[[], None]) -> dict[str, float]:
    """Return the CPU use of the busiest node and of all nodes during `load`, as shares of one core."""
    before, began = [cpu_s(node.process.pid) for node in nodes], time.perf_counter()
    load()
    took_s = time.perf_counter() - began
    shares = [(cpu_s(node.process.pid) - earlier) / took_s for node, earlier in zip(nodes, before, strict=True)]
    return {f"{name}, busiest": max(shares), f"{name}, total": sum(shares)}


def _wait_until_flushed(nodes: Sequence[RunningNode]) -> None:
    def is_flushed() -> bool:
        return not any(node.metrics("ostraka_group_unflushed_bytes")[0] for node in nodes)

    wait_until(is_flushed, "every write is in a store")


def _stop_and_measure_stores(node: RunningNode) -> int:
    """Return the size of a node's stores. Stopping the node merges their write-ahead files into them."""
    node.process.terminate()
    node.process.wait()
    return sum(file.stat().st_size for file in node.plan.data.glob("group-*.db*"))


@contextmanager
def _previous_release() -> Iterator[str]:
    """Yield a directory that contains release 0.2, whose SDK does not know where replicas are."""
    (wheel,) = (ROOT / "tests" / "upgrade" / "level-9").glob("*.whl")
    with tempfile.TemporaryDirectory(prefix="ostraka-release-") as directory, zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory)
        yield directory


@contextmanager
def _paced_client(nodes: Sequence[RunningNode], release: str = "") -> Iterator[Send]:
    command = [sys.executable, "-m", "bench.paced_client", ",".join(endpoints(nodes))]
    environment = os.environ | {"PYTHONPATH": release} if release else None
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdin=pipe, stdout=pipe, text=True) as process:

        def send(operation: str, rate_per_s: float, keys: list[str]) -> None:
            assert process.stdout is not None
            print(json.dumps([operation, rate_per_s, keys]), file=process.stdin, flush=True)
            if not process.stdout.readline():
                raise LoadFailed(f"a {operation} has failed")

        yield send


def main() -> None:
    parser = comparison.parser("scale_out", __doc__, rounds=5, seconds=2.0)
    parser.add_argument("--plot", type=Path, help="the image file to write: .svg or .png")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    results = []
    for size in SIZES:
        results.append(measure_work(size, SHARDS, options.rounds, options.seconds))
        print(f"{size} nodes: {results[-1]}", file=sys.stderr)
    figures = {name: [round(each[name], 3) for each in results] for name in results[0]}
    for name in (*WORK, "puts, busiest"):
        figures[f"{name}, relative"] = [round(each[name] / results[0][name], 3) for each in results]
    figures["ideal"] = [round(REPLICAS / size, 3) for size in SIZES]
    three, six = (measure_capacity(size, SHARDS) for size in SIZES[:2])
    figures["capacity MiB"] = [round(three), round(six)]
    figures["capacity, relative"] = [1.0, round(six / three, 2)]
    if options.plot:
        scale_out_plot.write(SIZES, WORK, figures, options.plot)
    load = {"shards": SHARDS, "requests/s": RATE_PER_S, "rounds": options.rounds, "seconds": options.seconds}
    print(json.dumps(load | {"disk MiB": DISK_BYTES // MiB} | figures))


if __name__ == "__main__":
    main()
