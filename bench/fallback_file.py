"""Measures what a fallback file costs the processes that share it, next to the same caches without a file.

In each round, all processes start a typed cache at the same time, and then read it while one key after another changes.
The last round starts them during an outage.
"""

import argparse
import logging
import multiprocessing
import statistics
import time
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory

from ostraka import Client
from ostraka.testing import Cluster

PREFIX = "settings/"
TIMEOUT_S = 60
READ_INTERVAL_S = 0.02


def follow(endpoints: str, file: Path | None, parent: Connection) -> None:
    """Report the time until the first read, and later the CPU time and the durations of reads during the changes."""
    logging.disable()
    with Client(endpoints, timeout=TIMEOUT_S) as client:
        settings = client.typed(int, prefix=PREFIX)
        parent.send(None)
        parent.recv()

        began = time.monotonic()
        cache = settings.cache(fallback_file=file)
        cache.get("0")
        parent.send(time.monotonic() - began)
        parent.recv()

        cpu_before = time.process_time()
        reads = []
        while not parent.poll(READ_INTERVAL_S):
            began = time.monotonic()
            cache.get("0")
            reads.append(time.monotonic() - began)
        parent.send((time.process_time() - cpu_before, reads))


def change_keys(client: Client, file: Path | None, options: argparse.Namespace) -> int:
    """Change keys at a fixed rate, and return the number of versions of the file that were seen meanwhile."""
    versions = set()
    began = time.monotonic()
    for number in range(options.seconds * options.rate):
        client.put(f"{PREFIX}{number % options.keys}", str(number))
        if file is not None:
            versions.add(file.stat().st_mtime_ns)
        time.sleep(max(0.0, began + (number + 1) / options.rate - time.monotonic()))
    return len(versions)


def run_round(name: str, cluster: Cluster, file: Path | None, options: argparse.Namespace, *, changes: bool) -> None:
    context = multiprocessing.get_context("fork")
    pipes = [context.Pipe() for _ in range(options.processes)]
    processes = [context.Process(target=follow, args=(cluster.endpoints, file, theirs)) for _, theirs in pipes]
    children = [ours for ours, _ in pipes]

    def signal_all() -> None:
        for child in children:
            child.send(None)

    for process in processes:
        process.start()
    for child in children:
        child.recv()
    signal_all()
    starts = [child.recv() for child in children]
    line = f"{name}: first read after {statistics.median(starts):.2f} s (slowest {max(starts):.2f} s)"

    if changes:
        time.sleep(options.settle)  # The first writes belong to the start.
    signal_all()
    versions = 0
    if changes:
        with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
            versions = change_keys(client, file, options)
    signal_all()
    results = [child.recv() for child in children]
    for process in processes:
        process.join()

    if changes:
        cpu_ms = 1000 * statistics.mean(cpu_s for cpu_s, _ in results) / options.seconds
        p99_s = statistics.quantiles([read for _, reads in results for read in reads], n=100)[-1]
        line += f", {cpu_ms:.1f} ms of CPU time per second and process, p99 of a read {1e6 * p99_s:.0f} us"
    if changes and file is not None:
        line += f", {versions} versions of a file of {file.stat().st_size:,} bytes"
    print(line, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--processes", type=int, default=32)
    parser.add_argument("--rate", type=int, default=10, help="changes per second")
    parser.add_argument("--seconds", type=int, default=15, help="duration of the changes in each round")
    parser.add_argument("--settle", type=float, default=3, help="seconds between the start and the changes")
    options = parser.parse_args()

    with Cluster(1) as cluster, TemporaryDirectory(dir=".") as directory:
        with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
            client.typed(int, prefix=PREFIX).put_many({str(number): number for number in range(options.keys)})

        file = Path(directory, "settings.cache")
        run_round("without a file", cluster, None, options, changes=True)
        run_round("with a file", cluster, file, options, changes=True)
        cluster.nodes[0].kill()
        run_round("during an outage", cluster, file, options, changes=False)


if __name__ == "__main__":
    main()
