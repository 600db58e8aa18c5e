"""Compares the SDK with etcd's Python clients, as processes, threads and asyncio tasks call them.

    make bench PEERS=etcd

Each system has three nodes and syncs every write to the same disk. etcd is called through python-etcd3, or through
aetcd for asyncio, at its leader. The load has 1,000 keys with 128-byte values, and each caller has its own lock. The
systems alternate under each load. The tables show the medians of the rounds, and of the ratios within each round.
The default rounds take about 6 minutes in total.
"""

from __future__ import annotations

import itertools
import json
import statistics
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.python_callers import Sample

Figures = dict[str, Any]

GRACE_S = 120
"""The time that a client process may take to start, or to respond after its load should have ended."""


class Shape(NamedTuple):
    """A kind of program. `name` is used in the stored figures, and `label` in tables."""

    name: str
    label: str
    processes: int
    callers: int
    """The number of threads or tasks in each process."""
    libraries: tuple[str, str] = ("ostraka", "etcd3")


SHAPES = (
    Shape("1 thread", "1 process, 1 thread", 1, 1),
    Shape("8 processes", "8 processes, 1 thread each", 8, 1),
    Shape("16 threads", "1 process, 16 threads", 1, 16),
    Shape("100 tasks", "asyncio, 100 tasks", 1, 100, ("ostraka.aio", "aetcd")),
)
OPERATIONS = {"put": "Put", "get": "Get", "cas": "Compare-and-put", "lock": "Lock and unlock"}


class ClientFailed(Exception):
    """A client process has not produced a measurement. The message gives the reason."""


class Run(NamedTuple):
    """The result of one load on one system."""

    calls_per_s: float
    client_us: float
    """The CPU time of all client processes per call."""

    @classmethod
    def of(cls, samples: Sequence[Sample]) -> Run:
        """Combine the samples of processes that ran concurrently. Raises ClientFailed if they completed no call."""
        calls = sum(sample.calls for sample in samples)
        if not calls:
            raise ClientFailed("no call completed during a round; increase --seconds")
        rate = sum(sample.calls / sample.seconds for sample in samples)
        return cls(rate, 1e6 * sum(sample.cpu_seconds for sample in samples) / calls)


class Program:
    """The running client processes of one shape and one system. They stay connected between the loads."""

    def __init__(self, processes: list[subprocess.Popen[str]]) -> None:
        self._processes = processes
        self.versions: dict[str, str] = self._responses(GRACE_S)[0]

    def run(self, operation: str, seconds: float) -> Run:
        for process in self._processes:
            print(operation, seconds, file=process.stdin, flush=True)
        return Run.of([Sample(*response) for response in self._responses(seconds + GRACE_S)])

    def _responses(self, timeout_s: float) -> list[Any]:
        responses = []
        for process in self._processes:
            assert process.stdout is not None
            timer = threading.Timer(timeout_s, process.kill)
            timer.start()
            try:
                line = process.stdout.readline()
            finally:
                timer.cancel()
            if not line:
                raise ClientFailed(f"{process.args!r} failed, or did not respond within {timeout_s:.0f} s")
            responses.append(json.loads(line))
        return responses


@contextmanager
def _started(cluster: Cluster, library: str, shape: Shape) -> Iterator[Program]:
    """Start the processes of a program, yield it once they are connected, and kill them afterwards."""
    command = [sys.executable, "-m", "bench.python_callers", library, cluster.leader(), str(shape.callers)]
    environment = cluster.python_environment()
    with ExitStack() as stack:
        processes = []
        for _ in range(shape.processes):
            process = subprocess.Popen(
                command, cwd=clusters.ROOT, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
                start_new_session=True,  # Ctrl-C interrupts only this process, which then kills the clients.
            )  # fmt: skip
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield Program(processes)


def compare(rounds: int, seconds: float) -> Figures:
    """Measure every operation in every shape, and show the progress on standard error."""
    with ExitStack() as stack:
        print("Starting both clusters and their clients", file=sys.stderr)
        ostraka = stack.enter_context(clusters.temporary())
        etcd = stack.enter_context(clusters.temporary(clusters.etcd()))
        programs = {
            shape: (
                stack.enter_context(_started(ostraka, shape.libraries[0], shape)),
                stack.enter_context(_started(etcd, shape.libraries[1], shape)),
            )
            for shape in SHAPES
        }
        versions = {"etcd": _etcd_version(etcd)}
        for program in itertools.chain(*programs.values()):
            versions |= program.versions
        figures: Figures = {"versions": ", ".join(map(" ".join, sorted(versions.items())))}
        loads = list(itertools.product(OPERATIONS, SHAPES))
        for number, (operation, shape) in enumerate(loads, 1):
            print(
                f"[{number}/{len(loads)}] {OPERATIONS[operation]}, {shape.label}: ", end="", file=sys.stderr, flush=True
            )
            measure = partial(Program.run, operation=operation, seconds=seconds)
            cell = summarize(comparison.alternate(*programs[shape], measure, rounds))
            print(f"{cell['ratio']:.2f}, from the rounds {cell['ratios']}", file=sys.stderr)
            figures |= {f"{shape.name}, {operation}, {name}": figure for name, figure in cell.items()}
        return figures


def _etcd_version(cluster: Cluster) -> str:
    with urllib.request.urlopen(f"http://{cluster.leader()}/version", timeout=10) as page:
        return str(json.load(page)["etcdserver"])


def summarize(rounds: Sequence[tuple[Run, Run]]) -> Figures:
    """Return the figures of one load. In the rounds and in the result, a pair has Ostraka first and etcd second."""
    rates = comparison.Rates([(etcd.calls_per_s, ostraka.calls_per_s) for ostraka, etcd in rounds])
    return {
        "ratio": rates.ratio,
        "ratios": rates.ratios,
        "calls/s": rates.medians[::-1],
        "client us": [round(statistics.median(run.client_us for run in side)) for side in zip(*rounds, strict=True)],
    }


def tables(figures: Figures) -> str:
    """Format the ratios, the rates and the CPU times for a terminal."""

    def table(title: str, figure: str, show: Callable[[Any], str]) -> str:
        rows = [["", *OPERATIONS.values()]]
        for shape in SHAPES:
            values = (figures[f"{shape.name}, {operation}, {figure}"] for operation in OPERATIONS)
            rows.append([shape.label, *map(show, values)])
        return "\n".join([title, *(f"{label:26}" + "".join(f"{cell:>18}" for cell in cells) for label, *cells in rows)])

    def pair(values: list[int]) -> str:
        return " / ".join(f"{value:,}" for value in values)

    return "\n\n".join(
        (
            table("Ostraka's throughput divided by etcd's", "ratio", "{:.2f}".format),
            table("Calls/s, Ostraka / etcd", "calls/s", pair),
            table("Client CPU time per call in microseconds, Ostraka / etcd", "client us", pair),
            f"Versions: {figures['versions']}",
        )
    )


def main() -> None:
    parser = comparison.parser("python_clients", __doc__, rounds=5, seconds=2.0)
    parser.add_argument("--json", action="store_true", help="also print the figures as one line of JSON")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    print(machine.describe(), file=sys.stderr)
    try:
        figures = compare(options.rounds, options.seconds)
    except (ClientFailed, clusters.NotStarted) as error:
        sys.exit(f"\nerror: {error}")
    print(f"\n{tables(figures)}")
    if options.json:
        print(json.dumps(figures))


if __name__ == "__main__":
    main()
