"""The frame of the benchmarks that time single operations, called rows, on a cluster that takes long to load."""

import argparse
import asyncio
import json
import os
import shutil
import sys
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from time import perf_counter, sleep

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.comparison import Rounds, Sample
from bench.options import count

COMMAND = str(Path(sys.executable).with_name("ostraka"))

SECONDS = "s"
CPU = "CPU s"

ROW_SECONDS_MAX = 1800
REQUEST_SECONDS_MAX = 120
WARM_UP_S = 3.0
PROGRESS_INTERVAL_S = 15.0

IDLE_CORES = 0.5
SETTLING_SECONDS_MAX = 600
"""A row starts when all nodes together use less than `IDLE_CORES`, so that it does not pay for the previous one."""

type Fill = Callable[[Cluster, int], Coroutine[None, None, None]]
"""Puts a number of keys into a new cluster."""


class Site:
    """The files of a run, and the cluster on which the next row runs."""

    def __init__(self, directory: Path, keys: int) -> None:
        self.keys = keys
        self.directory = directory
        self.versions: dict[str, str] = {}
        """The versions of the other programs that have taken part."""
        self.backup = directory / "backup.db"
        self._loaded = directory / "loaded"
        self._current = directory / "current"
        # The daily comparison would begin five minutes after the start, and slow down whichever rows run then.
        self._system = clusters.with_variable(clusters.ostraka(), "OSTRAKA_CHECK_INTERVAL_MS=0")
        self._stack = ExitStack()
        self._cluster: Cluster | None = None

    def load(self, fill: Fill) -> None:
        """Put the keys into a new cluster, unless an earlier run has kept a copy of them."""
        if not self._loaded.exists():
            self._cluster = self.empty_cluster()
            asyncio.run(fill(self._cluster, self.keys))
            self._keep_copy(self._cluster)

    def loaded_cluster(self) -> Cluster:
        """Return a cluster that has all keys in one shard."""
        if self._cluster is None:
            self.stop()
            shutil.copytree(self._loaded, self._current / "data")
            os.sync()
            self._cluster = self._stack.enter_context(clusters.running(self._system, self._current))
        return self._cluster

    def empty_cluster(self) -> Cluster:
        """Replace the running cluster with a new one."""
        self.stop()
        return self._stack.enter_context(clusters.running(self._system, self._current))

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
        settle(cluster)
        with clusters.frozen(*cluster.pids):
            shutil.copytree(cluster.data, partial, ignore=shutil.ignore_patterns("*.pipe"))
        partial.rename(self._loaded)
        os.sync()  # A row must not compete with writing the copy.


def settle(cluster: Cluster) -> None:
    """Wait until the nodes have finished their background work."""
    began = perf_counter()
    while perf_counter() < began + SETTLING_SECONDS_MAX:
        before_s = machine.tree_cpu_s(cluster.supervisor_pid)
        sleep(WARM_UP_S)
        cores = (machine.tree_cpu_s(cluster.supervisor_pid) - before_s) / WARM_UP_S
        if cores < IDLE_CORES:
            return
        show(f"waiting for the nodes' background work, which uses {cores:.1f} cores")


def measure_alone(name: str, cluster: Cluster, work: Awaitable[object]) -> Sample:
    """Return the duration of `work` on a cluster without load, and the CPU time of all nodes and clients.

    The CPU time includes the background work that follows, until the cluster has settled.
    """

    async def timed() -> Sample:
        began = perf_counter()
        await work
        return {SECONDS: perf_counter() - began}

    before_s = machine.tree_cpu_s(os.getpid())
    figures = asyncio.run(with_progress(name, timed()))
    settle(cluster)
    return {**figures, CPU: machine.tree_cpu_s(os.getpid()) - before_s}


async def command(cluster: Cluster, *arguments: str, has_default_timeout: bool = False) -> Sample:
    """Run a command of `ostraka`, and return its duration. Raises RuntimeError if it fails."""
    began = perf_counter()
    timeout = () if has_default_timeout else (f"--timeout={REQUEST_SECONDS_MAX}",)
    words = COMMAND, f"--endpoints={cluster.endpoints}", *timeout, *arguments
    process = await asyncio.create_subprocess_exec(*words, stdin=asyncio.subprocess.DEVNULL, stdout=sys.stderr)
    try:
        if status := await process.wait():
            raise RuntimeError(f"`ostraka {' '.join(arguments)}` exited with {status}")
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    return {SECONDS: perf_counter() - began}


async def with_progress(name: str, work: Awaitable[Sample]) -> Sample:
    """Return the result of `work`. Raises TimeoutError after `ROW_SECONDS_MAX`."""
    began = perf_counter()
    task = asyncio.ensure_future(asyncio.wait_for(work, ROW_SECONDS_MAX))
    while not task.done():
        show(f"{name}: running for {perf_counter() - began:.0f} s")
        await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S)
    return task.result()


def count_leaders(log: Path, offset: int = 0) -> int:
    """Return how often a node's log names a new leader of the first shard, from a byte offset on."""
    with log.open("rb") as file:
        file.seek(offset)
        return sum(b" leader " in line and b"group=1 node=n" in line for line in file)


def show(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def run_rows(
    module: str,
    description: str | None,
    keys: int,
    fill: Fill,
    rows: Sequence[str],
    measure: Callable[[str, Site, int], Mapping[str, Sample]],
) -> None:
    """Run the command line of the benchmark `module`, whose default size is `keys`.

    `measure` gets the name of a row, the site and the rate of the steady load. It returns samples by name.
    """
    options = _parse(module, description, keys, rows)
    directory = options.directory.resolve() / f"{module.replace('_', '-')}-{options.keys}"
    directory.mkdir(parents=True, exist_ok=True)
    saved = directory / f"figures-{options.puts_per_s}.json"
    earlier = json.loads(saved.read_text()) if saved.exists() else {}
    loads: dict[str, Rounds] = earlier.get("loads", {})

    site = Site(directory, options.keys)
    site.versions.update(earlier.get("versions", {}))
    try:
        site.load(fill)
        for name in [name for name in rows if (name in options.rows if options.rows else name not in loads)]:
            loads.pop(name, None)
            try:
                samples = measure(name, site, options.puts_per_s)
            except Exception:
                show(f"{name} failed:\n{traceback.format_exc()}")
                site.keep_logs(directory / f"{name}-logs")
                site.stop()
            else:
                for title, figures in samples.items():
                    comparison.record(loads.setdefault(name, {}), title, figures)
                    summary = ", ".join(f"{value:,.2f} {figure}" for figure, value in figures.items())
                    show(f"{name}, {title}: {summary}")
            saved.write_text(json.dumps({"loads": loads, "versions": site.versions}))
    finally:
        site.stop()

    if missing := [name for name in rows if name not in loads]:
        show(f"Not measured: {', '.join(missing)}. The data and the other figures remain in {directory}.")
    elif not options.rows:
        shutil.rmtree(directory)
    comparison.publish(argparse.Namespace(keys=options.keys, puts_per_s=options.puts_per_s), loads, site.versions)


def _parse(module: str, description: str | None, keys: int, rows: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=f"python -m bench.{module}", description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(rows))
    parser.add_argument("--keys", type=count, default=keys, help="number of keys (default: %(default)s)")
    parser.add_argument("--puts-per-s", type=count, default=1000, help="the steady load (default: %(default)s)")
    parser.add_argument("--directory", type=Path, default=clusters.BUILD, help="for the data (default: build)")
    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in rows]:
        parser.error(f"no such row: {', '.join(unknown)}. Choose from: {', '.join(rows)}")
    return options
