"""Compares the SDK with etcd's Python clients, as processes, threads and asyncio tasks call them.

    make bench PEERS=etcd

Each system has three nodes and syncs every write to the same disk. etcd is called through python-etcd3, or through
aetcd for asyncio, at its leader. The load has 1,000 keys with 128-byte values, and each caller has its own lock. The
systems alternate under each load. The tables show medians of the rounds, and the range of the ratios within each round.
The default rounds take about 4 minutes in total. Set BENCH_ETCD to use another etcd server than the distribution's.

With --other, a checkout or a wheel of another version takes the place of etcd. Such a run, or one that leaves out
loads, prints a line for each load instead of the tables:

    python -m bench.python_clients --other ../before --operations Get --shapes "1 thread"
"""

import argparse
import itertools
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench import client_process, clusters, comparison, machine, python_callers
from bench.client_process import ClientFailed, ClientProcess
from bench.comparison import ETCD, OSTRAKA, RATE, Rounds, Sample
from ostraka._core.routing.endpoints import BALANCERS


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
FILLING_SHAPE = "100 asyncio tasks"
"""Its process puts every key, so it is started even if it is not measured."""
OTHER = "other version"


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


def compare(options: argparse.Namespace) -> tuple[dict[str, Rounds], dict[str, str]]:
    """Measure the chosen operations in the chosen shapes. Return the loads, and the versions of the programs."""
    with ExitStack() as stack:
        print("Starting both clusters and their clients", file=sys.stderr)
        systems = {OSTRAKA: clusters.flushing_often(clusters.ostraka())}
        if options.other:
            systems[OTHER] = clusters.flushing_often(clusters.other_version(Path(options.other)))
        else:
            systems[ETCD] = clusters.etcd()
        sides = {side: stack.enter_context(clusters.temporary(system)) for side, system in systems.items()}
        versions = {} if options.other else {ETCD: sides[ETCD].etcd_version()}

        programs: dict[str, dict[str, list[ClientProcess]]] = {name: {} for name in (*options.shapes, FILLING_SHAPE)}
        for name, program_of in programs.items():
            shape = SHAPES[name]
            ours, etcds = shape.libraries
            for side, cluster in sides.items():
                library = etcds if side == ETCD else ours
                command = cluster, "bench.python_callers", library, cluster.leader(), shape.callers, options.balancer
                program = [stack.enter_context(client_process.started(*command)) for _ in range(shape.processes)]
                for process in program:
                    versions |= process.receive()
                program_of[side] = program

        loads = {}
        for operation, name in itertools.product(options.operations, options.shapes):
            load = load_name(operation, name)
            measure = partial(_measure, OPERATIONS[operation], options.seconds)
            loads[load] = comparison.alternate(load, programs[name], measure, options.rounds)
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


def ratio_lines(loads: Mapping[str, Rounds], base: str) -> str:
    """Format the ratio of the rates for each load."""
    return "\n".join(
        f"{load}, {OSTRAKA} divided by {base}: {comparison.spread(comparison.ratios(rounds, OSTRAKA, base))}"
        for load, rounds in loads.items()
    )


def main() -> None:
    parser = comparison.parser("python_clients", __doc__, rounds=5, seconds=4.0)
    parser.add_argument("--json", action="store_true", help="also print the figures as one line of JSON")
    parser.add_argument("--other", help="compare with this checkout or wheel instead of etcd")
    parser.add_argument("--balancer", choices=BALANCERS, default="weighted", help="(default: %(default)s)")
    parser.add_argument("--operations", nargs="+", choices=OPERATIONS, default=list(OPERATIONS), help="(default: all)")
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES), help="(default: all)")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    try:
        loads, versions = compare(options)
    except (ClientFailed, clusters.NotStarted) as error:
        sys.exit(f"\nerror: {error}")

    has_tables = not options.other and len(loads) == len(OPERATIONS) * len(SHAPES)
    summary = tables(loads) if has_tables else ratio_lines(loads, OTHER if options.other else ETCD)
    print(f"\n{summary}\n\nVersions: {', '.join(map(' '.join, sorted(versions.items())))}")
    if options.json:
        comparison.publish(options, loads, versions)


if __name__ == "__main__":
    main()
