"""Compares etcd's Go client, Ostraka called in the same way, and Ostraka's SDK, with 1 and with 100 callers.

    python -m bench.peers

Each system has three nodes and syncs every write to the same disk. The load has up to 10,000 keys with 128-byte values.
The systems alternate under each load, so that other activity on the machine affects all alike. The table shows the
medians of the rounds and of their ratios to etcd.

The last column shows the limit of grpcio itself: three processes that only echo requests.
"""

from __future__ import annotations

import dataclasses
import json
import statistics
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.figures import Figures
from bench.trial import Trial

ByName = dict[str, float]

ETCD, UNARY, SDK, ECHO = "etcd, Go", "Ostraka, Go", "Ostraka, SDK", "echo, Go"


class Row(NamedTuple):
    """A load, and the name of the field of `Figures` that is reported for it."""

    trial: Trial
    figure: str

    @property
    def name(self) -> str:
        callers = f"{self.trial.callers} caller{'s' * (self.trial.callers > 1)}"
        return f"{self.trial.operation}, {callers}, {'p50 ms' if self.is_latency else 'requests/s'}"

    @property
    def is_latency(self) -> bool:
        return self.figure == "p50_ms"


ROWS = (
    Row(Trial("put", 1, keys=500), "p50_ms"),
    Row(Trial("get", 1, keys=500), "p50_ms"),
    Row(Trial("put", 100), "operations_per_s"),
    Row(Trial("get", 100), "operations_per_s"),
)


def measure(systems: dict[str, Cluster], row: Row, rounds: int, seconds: float) -> dict[str, list[float]]:
    """Return each system's figure in each round."""
    trial = dataclasses.replace(row.trial, seconds=seconds)
    found: dict[str, list[float]] = {name: [] for name in systems}
    for number in range(rounds):
        for name in systems if number % 2 else reversed(systems):
            figures: Figures = systems[name].run(trial)
            found[name].append(getattr(figures, row.figure))
    return found


def compare(systems: dict[str, Cluster], rounds: int, seconds: float) -> Iterator[tuple[Row, ByName, ByName]]:
    """Yield each row with every system's median figure and median ratio to etcd."""
    for row in ROWS:
        found = measure(systems, row, rounds, seconds)
        medians = {name: statistics.median(each) for name, each in found.items()}
        ratios = {
            name: statistics.median(ours / theirs for ours, theirs in zip(each, found[ETCD], strict=True))
            for name, each in found.items()
        }
        yield row, medians, ratios


def main() -> None:
    parser = comparison.parser("peers", __doc__, rounds=5, seconds=4.0)
    parser.add_argument("--json", action="store_true", help="print one line of JSON")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    figures = dict[str, object]()
    with ExitStack() as stack:
        etcd = stack.enter_context(clusters.temporary(clusters.etcd()))
        sdk = stack.enter_context(clusters.temporary())
        in_go = dataclasses.replace(etcd.system, name="ostraka", load=[*etcd.system.load, "--system=ostraka"])
        echo = stack.enter_context(clusters.temporary(clusters.echo(in_go.load)))
        systems = {ETCD: etcd, UNARY: dataclasses.replace(sdk, system=in_go), SDK: sdk, ECHO: echo}
        if not options.json:
            print(f"{'':28}" + "".join(f"{name:>16}" for name in systems))
        for row, medians, ratios in compare(systems, options.rounds, options.seconds):
            cells = [f"{medians[name]:,.{2 * row.is_latency}f} ({ratios[name]:.2f})" for name in systems]
            if not options.json:
                print(f"{row.name:28}" + "".join(f"{cell:>16}" for cell in cells), flush=True)
            figures[row.name] = cells
    if options.json:
        print(json.dumps(figures))


if __name__ == "__main__":
    main()
