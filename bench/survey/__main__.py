"""Times each feature through each interface, at a small size and at ten times that size.

Each row runs next to its baseline, which is etcd if etcd has the operation. The figure is the CPU time of three nodes
and the client together. The tables go to standard error, and the result to standard output.

    python -m bench.survey --list
    python -m bench.survey watches commands.get '*.range*'
    python -m bench.survey --other ../before queues

The other version is a checkout with its own .venv. Rows that it cannot run are left empty.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from itertools import groupby
from pathlib import Path

from bench import clusters, comparison, machine
from bench.clusters import System
from bench.comparison import OSTRAKA, Rounds, Sample
from bench.survey import summary
from bench.survey.catalog import ETCD, FACTOR, Row, Setting, rows
from bench.survey.stopwatch import CLIENT, FLUSH_INTERVAL_MS, NODES
from bench.survey.summary import BASELINE, CPU, OTHER, SMALL_CPU

TRIAL_SIZE_MAX = 10

_DEV_OPTIONS = {Setting.ETCD_API: ["--etcd"], Setting.TLS: ["--tls"]}


@dataclass(frozen=True, slots=True)
class Target:
    """A kind of cluster, and the checkout whose programs run it and its rows."""

    setting: Setting
    root: Path = clusters.ROOT

    @property
    def python(self) -> str:
        return sys.executable if self.root == clusters.ROOT else str(self.root / ".venv" / "bin" / "python")

    def system(self) -> System:
        """Return the cluster's commands. It has no load generator, because the worker waits until it is ready."""
        if self.setting is Setting.ETCD:
            return clusters.etcd(load=[])
        plain = clusters.ostraka(self.root)
        options = _DEV_OPTIONS.get(self.setting, [])
        system = replace(plain, serve=lambda data, port: [*plain.serve(data, port), *options], load=[])
        return clusters.with_variable(system, f"OSTRAKA_STORE_FLUSH_INTERVAL_MS={FLUSH_INTERVAL_MS}")


class Worker:
    """The process of `worker.py` for one cluster."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def measure(self, row: Row, size: int, *, is_baseline: bool) -> Sample | None:
        """Return the figures of one run, or None if it has failed."""
        print(json.dumps([row.name, size, is_baseline]), file=self._process.stdin, flush=True)
        return self.receive()

    def receive(self) -> Sample | None:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            sys.exit("A worker of the survey has exited.")
        figures: Sample | None = json.loads(line)
        return figures


@contextmanager
def _started(target: Target, *, is_trial: bool) -> Iterator[Worker]:
    """Run a new cluster and its worker."""
    with clusters.temporary(target.system()) as cluster:
        command = [target.python, "-m", "bench.survey.worker", target.setting, str(cluster.data), cluster.endpoints]
        command += ["--trial"] * is_trial
        pipe = subprocess.PIPE
        with subprocess.Popen(command, cwd=clusters.ROOT, stdin=pipe, stdout=pipe, text=True) as process:
            try:
                worker = Worker(process)
                worker.receive()
                yield worker
            finally:
                process.kill()


def _targets(row: Row, options: argparse.Namespace, other: Path | None) -> dict[str, Target]:
    """Return where a row runs, by side."""
    targets = {OSTRAKA: Target(row.setting)}
    if row.baseline and options.baseline:
        targets[BASELINE] = Target(row.baseline_setting)
    if other is not None:
        targets[OTHER] = Target(row.setting, other)
    return targets


def _measure_group(
    group: Sequence[Row], options: argparse.Namespace, other: Path | None, loads: dict[str, Rounds], number: int
) -> set[str]:
    """Add one round of a group's rows to `loads`. Return the names of the rows that failed in this version or on etcd.

    All rows run at the small size first, because some of them add shards.
    """
    failed = set[str]()
    shared: dict[Target, Worker] = {}
    with ExitStack() as stack:

        def measure(row: Row, target: Target, size: int, side: str) -> Sample | None:
            if row.needs_new_cluster and not options.trial:
                with _started(target, is_trial=False) as worker:
                    return worker.measure(row, size, is_baseline=side == BASELINE)
            if target not in shared:
                shared[target] = stack.enter_context(_started(target, is_trial=options.trial))
            return shared[target].measure(row, size, is_baseline=side == BASELINE)

        for factor in (FACTOR,) if options.trial or not options.growth else (1, FACTOR):
            for row in group:
                size = min(row.small_size, TRIAL_SIZE_MAX) if options.trial else factor * row.small_size
                for side, target in list(_targets(row, options, other).items())[:: -1 if number % 2 else 1]:
                    if factor == 1 and side != OSTRAKA and row.needs_new_cluster:
                        continue  # Only this version's growth is reported, and the run would warm nothing up.
                    figures = measure(row, target, size, side)
                    if figures is not None:
                        cpu_ms = figures[NODES] + figures[CLIENT]
                        sample = {SMALL_CPU: cpu_ms} if factor == 1 else {CPU: cpu_ms, **figures}
                        comparison.record(loads[row.name], side, sample)
                    elif side != OTHER:
                        failed.add(row.name)
                if factor == FACTOR and number == options.rounds - 1:
                    print(summary.details(row, loads[row.name]), file=sys.stderr, flush=True)
    return failed


def _version(*command: str) -> str:
    return subprocess.check_output(command, text=True).splitlines()[0].split()[-1]


def _options() -> argparse.Namespace:
    parser = comparison.parser("survey", __doc__, rounds=1)
    add = parser.add_argument
    add("patterns", nargs="*", default=["*"], help="names of rows or groups, or shell patterns (default: all)")
    add("--list", action="store_true", help="print the names of the rows, and exit")
    add("--other", type=Path, default=os.environ.get("BENCH_OTHER"), help="also run this checkout [env: BENCH_OTHER]")
    add("--no-baseline", dest="baseline", action="store_false", help="do not run the baselines")
    add("--no-growth", dest="growth", action="store_false", help="skip the small size, which also warms the nodes up")
    add("--trial", action="store_true", help="only check that the rows work, quickly and with meaningless figures")
    options = parser.parse_args()
    if options.other is not None and not (options.other / ".venv").is_dir():
        parser.error(f"{options.other} has no .venv: run `make venv` in it")
    return options


def _selected(patterns: Sequence[str]) -> list[Row]:
    matches = {
        each: [row for row in rows().values() if row.group == each or fnmatch(row.name, each)] for each in patterns
    }
    if unknown := [pattern for pattern, found in matches.items() if not found]:
        sys.exit(f"No row matches {', '.join(unknown)}. --list prints the names of the rows.")
    return [row for row in rows().values() if any(row in found for found in matches.values())]


def main() -> None:
    options = _options()
    other = vars(options).pop("other")  # A published result names the version, and not a path.
    other = other and other.resolve()
    selected = _selected(options.patterns)
    if options.list:
        print(*(row.name for row in selected), sep="\n")
        return

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # This stops the clusters.
    # Programs must start as they do after an installation: with bytecode files, and with buffered output.
    os.environ["PYTHONPYCACHEPREFIX"] = str(clusters.BUILD / "bytecode")
    os.environ["PATH"] += f"{os.pathsep}{Path(sys.executable).parent}"
    for variable in ("PYTHONDONTWRITEBYTECODE", "PYTHONUNBUFFERED"):
        os.environ.pop(variable, None)

    versions = {}
    if options.baseline and any(row.baseline == ETCD for row in selected):
        versions[ETCD] = _version(clusters.etcd_server(), "--version")
    if other is not None:
        versions[OTHER] = _version(Target(Setting.PLAIN, other).python, "-m", "ostraka", "--version")

    loads: dict[str, Rounds] = {row.name: {} for row in selected}
    failed = set[str]()
    print(machine.describe(), summary.header(summary.HEADINGS), sep="\n\n", file=sys.stderr)
    for group in [list(members) for _, members in groupby(selected, lambda row: row.group)]:
        for number in range(options.rounds):
            failed |= _measure_group(group, options, other, loads, number)

    for side in (OSTRAKA, OTHER):
        if cells := summary.by_group(loads, side):
            table = [summary.header(summary.group_headings()), *map(summary.line, cells)]
            print("", f"{side} {versions.get(side, '')}", "", *table, sep="\n", file=sys.stderr)
    comparison.publish(options, loads, versions)
    if failed:
        sys.exit(f"These rows failed: {', '.join(sorted(failed))}")


if __name__ == "__main__":
    main()
