"""Compares the state machine with the model for any number of operations, or repeats selected steps of one seed.

    python -m tests.model --operations=2000000
    python -m tests.model --seed=17 --steps=3,8,21

The last line of the output is a summary in JSON.
"""

import argparse
import json
import multiprocessing
import sys
from collections import Counter
from collections.abc import Iterator

from tests.model.runs import STEPS, Failure, run, shrunk

FAILURES_MAX = 3
"""A campaign stops after this number of failures, because shrinking each one is slow."""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.model", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--operations", type=int, default=20_000)
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: %(default)s)")
    parser.add_argument("--processes", type=int, default=multiprocessing.cpu_count())
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--steps", type=_numbers, default=range(STEPS), metavar="N,...", help="run only these steps")
    given = parser.parse_args()
    if given.seed is not None:
        failure = run(given.seed, given.steps).failure
        return _report({"steps": len(given.steps)}, [failure] if failure else [])
    return _campaign(given.operations, given.first, given.processes)


def _campaign(operations: int, first: int, processes: int) -> int:
    counts: Counter[str] = Counter()
    runs = 0
    failures: list[Failure] = []
    with multiprocessing.Pool(processes) as pool:
        for outcome in pool.imap(run, _seeds(first, operations)):
            runs += 1
            counts += outcome.counts
            if outcome.failure:
                failures.append(shrunk(outcome.failure))
            if runs % 100 == 0:
                sys.stderr.write(f"\r{counts.total()} operations in {runs} runs, {len(failures)} failures")
            if counts.total() >= operations or len(failures) >= FAILURES_MAX:
                break
        pool.terminate()
    for what, times in sorted(counts.items()):
        sys.stdout.write(f"{times:>9} {what}\n")
    return _report({"operations": counts.total(), "runs": runs, "failures": len(failures)}, failures)


def _seeds(first: int, operations: int) -> Iterator[int]:
    """Yield more seeds than are needed. A run has about as many operations as steps."""
    yield from range(first, first + 2 * operations // STEPS + 1)


def _report(figures: dict[str, int], failures: list[Failure]) -> int:
    for failure in failures:
        sys.stdout.write(f"{failure.command}\n{failure.detail}\n")
    sys.stdout.write(json.dumps({"passed": not failures, "figures": figures}) + "\n")
    return 1 if failures else 0


def _numbers(text: str) -> list[int]:
    return [int(number) for number in text.split(",")]


if __name__ == "__main__":
    sys.exit(main())
