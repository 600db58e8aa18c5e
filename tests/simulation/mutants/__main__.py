"""Inserts each seeded bug and searches for a seed that detects it. Exits with 1 if a bug is not detected."""

import argparse
import json
import multiprocessing
import os
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from tests.simulation.mutants.registry import MUTANTS, PENDING
from tests.simulation.mutants.score import Verdict, judge, published, render

REPORT = Path("build/simulation/mutants.md")


def main(arguments: Sequence[str] | None = None) -> int:
    """Test the seeded bugs that are named in the arguments, or all of them."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants", description=__doc__)
    parser.add_argument(
        "names", nargs="*", choices=(*MUTANTS, []), metavar="NAME", help="the bugs to test (default: all)"
    )
    parser.add_argument("--seeds", type=int, default=200, help="maximum number of seeds per bug (default: %(default)s)")
    parser.add_argument("--processes", type=int, help="number of worker processes (default: one per core)")
    parser.add_argument("--publish", action="store_true", help=f"write the results to {REPORT}")
    parser.add_argument("--json", action="store_true", help="end with a line of JSON: passed, figures")
    options = parser.parse_args(arguments)

    verdicts = _judge(options.names or list(MUTANTS), range(options.seeds), options.processes)
    killed = sum(verdict.counts for verdict in verdicts)
    _print(f"{killed} of {len(verdicts)} killed; pending: {', '.join(map(str, PENDING))}")
    if options.publish:
        REPORT.parent.mkdir(parents=True, exist_ok=True)
        REPORT.write_text(render(published(verdicts)) + "\n")
    passed = killed == len(verdicts)
    if options.json:
        figures = {"killed": f"{killed}/{len(verdicts)}", "goals pending": len(PENDING)}
        _print(json.dumps({"passed": passed, "figures": figures}))
    return 0 if passed else 1


def _judge(names: Sequence[str], seeds: range, processes: int | None) -> list[Verdict]:
    _print(f"{'goal':>4}  {'bug':38} {'verdict':10} {'broken':7} {'seed':>4} {'simulated':>10} {'real':>7}")
    context = multiprocessing.get_context("spawn")
    columns = (BarColumn(), MofNCompleteColumn(), TextColumn("bugs"), TimeElapsedColumn())
    with (
        ProcessPoolExecutor(processes or os.cpu_count(), context) as pool,
        Progress(*columns, console=Console(stderr=True), disable=not sys.stderr.isatty()) as bar,
    ):
        searches = [pool.submit(judge, name, seeds) for name in names]
        for search in bar.track(as_completed(searches), total=len(names)):  # A long search must not hide the others.
            verdict = search.result()
            kill = verdict.kill
            _print(
                f"{MUTANTS[kill.name].number or '':>4}  {kill.name:38} {verdict.text:10} {kill.invariant:7} "
                f"{'' if kill.seed is None else kill.seed:>4} {kill.simulated_s:>8,.0f} s {verdict.wall_s:>5.1f} s"
            )
    return [search.result() for search in searches]


def _print(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
