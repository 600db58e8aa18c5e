"""Compares the throughput of puts or linearizable gets with etcd's, on one machine and one disk. Both sync every write.

The benchmark starts three nodes of each system. Each round runs the same load on etcd and then on Ostraka. The result
is the median of the ratios within each round, because the machine's speed varies from minute to minute.

Both clusters stay up throughout. Restarting one would begin each round with an election, cold caches and new files.
That distorts the figures more than an idle cluster does, which uses a few percent of a core and affects both alike.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from bench import clusters, comparison, machine
from bench.figures import Figures
from bench.trial import Trial


@dataclass(frozen=True, slots=True)
class Round:
    """The figures of both systems in one round."""

    etcd: Figures
    ostraka: Figures

    @property
    def ratio(self) -> float:
        """Ostraka's throughput divided by etcd's."""
        return self.ostraka.operations_per_s / self.etcd.operations_per_s

    def row(self) -> str:
        systems = (_cells(self.etcd), _cells(self.ostraka))
        return f"{'   '.join(systems)}   {self.ratio:5.2f}"


HEADER = "        etcd/s   p50 ms   p99 ms   errors      Ostraka/s   p50 ms   p99 ms   errors   ratio"


def compare(directory: Path, rounds: int, trial: Trial) -> list[Round]:
    """Run the rounds with the clusters' data below `directory`, and print each round to standard error."""
    with contextlib.ExitStack() as stack:
        etcd = stack.enter_context(clusters.running(clusters.etcd(), directory / "etcd"))
        ostraka = stack.enter_context(clusters.running(clusters.ostraka(), directory / "ostraka"))
        done = []
        print(HEADER, file=sys.stderr)
        for _ in range(rounds):
            done.append(Round(etcd.run(trial), ostraka.run(trial)))
            print(done[-1].row(), file=sys.stderr)
    return done


def main() -> None:
    arguments = _parser().parse_args()
    trial = Trial.of(arguments)
    arguments.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=arguments.directory, prefix="ostraka-bench-") as directory:
        print(f"{trial}\n{machine.describe()}, {machine.file_system(Path(directory))}", file=sys.stderr)
        rounds = compare(Path(directory), arguments.rounds, trial)
    figures = report(rounds)
    print(json.dumps(figures) if arguments.json else f"median of the ratios: {figures['median ratio']:.2f}")


def report(rounds: list[Round]) -> dict[str, object]:
    """Return the ratio of each round, and the medians over all rounds."""
    ratios = [round(each.ratio, 2) for each in rounds]
    return {
        "median ratio": statistics.median(ratios),
        "ratios": ratios,
        "etcd/s": round(statistics.median(each.etcd.operations_per_s for each in rounds)),
        "etcd p99 ms": round(statistics.median(each.etcd.p99_ms for each in rounds), 1),
        "ostraka/s": round(statistics.median(each.ostraka.operations_per_s for each in rounds)),
        "ostraka p99 ms": round(statistics.median(each.ostraka.p99_ms for each in rounds), 1),
    }


def _cells(figures: Figures) -> str:
    return f"{figures.operations_per_s:14,.0f}{figures.p50_ms:9.2f}{figures.p99_ms:9.2f}{figures.errors:9d}"


def _parser() -> argparse.ArgumentParser:
    parser = comparison.parser("etcd_compare", __doc__, rounds=5)
    parser.add_argument("--directory", type=Path, default=Path("build"), help="a directory on the disk to measure")
    parser.add_argument("--json", action="store_true", help="print one line of JSON")
    Trial.add_options(parser)
    return parser


if __name__ == "__main__":
    main()
