"""Compares the SDK with etcd's Python clients, as processes, threads and asyncio tasks call them.

    make bench PEERS=etcd

Each system has three nodes and syncs every write to the same disk. etcd is called through python-etcd3, or through
aetcd for asyncio, at its leader. The load has 1,000 keys with 128-byte values, and each caller has its own lock. The
systems alternate under each load. The tables show medians of the rounds, and the range of the ratios within each round.
The default rounds take about 4 minutes in total. Set BENCH_ETCD to use another etcd server than the distribution's.
"""

from __future__ import annotations

import itertools
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from bench import client_process, clusters, comparison, machine, python_callers
from bench.client_process import ClientFailed, ClientProcess
from bench.comparison import ETCD, OSTRAKA, RATE, Rounds, Sample


class Shape(NamedTuple):
    """A kind of program."""

    processes: int
    callers: int
    """The number of threads or tasks in each process."""
    libraries: tuple[str, str] = ("ostraka", "etcd3")


SHAPES = {
    "1 thread": Shape(1, 1),
    "8 processes": Shape(8, 1),
    "16 threads": Shape(1, 16),
    "100 asyncio tasks": Shape(1, 100, ("ostraka.aio", "aetcd")),
}
OPERATIONS = {"Put": "put", "Get": "get", "Compare-and-put": "cas", "Lock and unlock": "lock"}


def load_name(operation: str, shape: str) -> str:
    return f"{operation}, {shape}"


def combine(samples: Sequence[python_callers.Sample]) -> Sample:
    """Combine the samples of processes that ran concurrently. Raises ClientFailed if they completed no call."""
    calls = sum(sample.calls for sample in samples)
    if not calls:
        raise ClientFailed("no call completed during a round; increase --seconds")
    rate = sum(sample.calls / sample.seconds for sample in samples)
    return {RATE: rate, "client us": 1e6 * sum(sample.cpu_seconds for sample in samples) / calls}


def _measure(operation: str, seconds: float, program: Sequence[ClientProcess]) -> Sample:
    for process in program:
        process.send(operation, seconds)
    return combine([python_callers.Sample(*process.receive(seconds)) for process in program])


def compare(rounds: int, seconds: float) -> tuple[dict[str, Rounds], dict[str, str]]:
    """Measure every operation in every shape. Return the loads, and the versions of etcd and the libraries."""
    with ExitStack() as stack:
        print("Starting both clusters and their clients", file=sys.stderr)
        systems = {OSTRAKA: clusters.flushing_often(clusters.ostraka()), ETCD: clusters.etcd()}
        sides = {side: stack.enter_context(clusters.temporary(system)) for side, system in systems.items()}
        versions = {ETCD: sides[ETCD].etcd_version()}
        programs: dict[str, dict[str, list[ClientProcess]]] = {name: {} for name in SHAPES}
        for name, shape in SHAPES.items():
            for (side, cluster), library in zip(sides.items(), shape.libraries, strict=True):
                command = cluster, "bench.python_callers", library, cluster.leader(), shape.callers
                program = [stack.enter_context(client_process.started(*command)) for _ in range(shape.processes)]
                for process in program:
                    versions |= process.receive()
                programs[name][side] = program
        loads = {}
        for operation, name in itertools.product(OPERATIONS, SHAPES):
            load = load_name(operation, name)
            measure = partial(_measure, OPERATIONS[operation], seconds)
            loads[load] = comparison.alternate(load, programs[name], measure, rounds)
        return loads, versions


def matrix(loads: Mapping[str, Rounds], cell: Callable[[Rounds], str]) -> list[list[str]]:
    """Return a row for each shape: its name, followed by a cell for each operation."""
    return [[shape, *(cell(loads[load_name(operation, shape)]) for operation in OPERATIONS)] for shape in SHAPES]


def ratio_cell(rounds: Rounds) -> str:
    return comparison.verdict(comparison.ratios(rounds))


def medians_cell(figure: str, rounds: Rounds) -> str:
    return " / ".join(comparison.number(statistics.median(rounds[side][figure])) for side in (OSTRAKA, ETCD))


def tables(loads: Mapping[str, Rounds]) -> str:
    """Format the ratios, the rates and the CPU times for a terminal."""

    def table(title: str, cell: Callable[[Rounds], str]) -> str:
        rows = [["", *OPERATIONS], *matrix(loads, cell)]
        return "\n".join([title, *(f"{name:17}" + "".join(f"{each:>21}" for each in cells) for name, *cells in rows)])

    return "\n\n".join(
        (
            table("Ostraka's throughput divided by etcd's", ratio_cell),
            table("Calls/s, Ostraka / etcd", partial(medians_cell, RATE)),
            table("Client CPU time per call in microseconds, Ostraka / etcd", partial(medians_cell, "client us")),
        )
    )


def main() -> None:
    parser = comparison.parser("python_clients", __doc__, rounds=5, seconds=4.0)
    parser.add_argument("--json", action="store_true", help="also print the figures as one line of JSON")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    try:
        loads, versions = compare(options.rounds, options.seconds)
    except (ClientFailed, clusters.NotStarted) as error:
        sys.exit(f"\nerror: {error}")
    print(f"\n{tables(loads)}\n\nVersions: {', '.join(map(' '.join, sorted(versions.items())))}")
    if options.json:
        comparison.publish(options, loads, versions)


if __name__ == "__main__":
    main()
