"""Draws random mutants and checks whether their package's tests or the simulator kill them.

Exits with 1 if too many survive.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random, SystemRandom
from time import perf_counter

from tests.mutation import score
from tests.mutation.sample import PACKAGES, Mutant, draw
from tests.mutation.trial import CLUSTERS, FailsUnedited, Verdict, judge, record
from tests.repo.sources import ROOT


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the mutation tests with `arguments`, or with the command line if they are None."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("--sample", type=int, default=300, help="number of mutants (default: %(default)s)")
    parser.add_argument("--seed", type=int, help="seed for drawing the mutants (default: random)")
    parser.add_argument("--processes", type=int, default=os.cpu_count(), help="number of worker processes")
    options = parser.parse_args(arguments)
    seed = SystemRandom().randrange(1 << 32) if options.seed is None else options.seed
    commit = subprocess.check_output(["git", "rev-parse", "--short=12", "HEAD"], cwd=ROOT, text=True).strip()
    first_seed = Random(seed).randrange(1 << 40)

    _print(f"seed {seed}, commit {commit}; first running the tests without a mutant (about 3 minutes)")
    try:
        judged = list(_judge(draw(options.sample, seed), first_seed, options.processes))
    except FailsUnedited as failed:
        _print(f"cannot test mutants: {failed} fails on the unmodified code")
        return 1
    result = score.summary(judged, seed)
    _print(f"{score.render(result)}\n\n{score.render_survivors(result)}")
    return 0 if score.passed(result) else 1


def _judge(mutants: Sequence[Mutant], first_seed: int, processes: int) -> Iterator[tuple[Mutant, Verdict]]:
    began = perf_counter()
    tests = sorted({CLUSTERS, *(folder for package in PACKAGES for folder in package.tests)})
    with ThreadPoolExecutor(processes) as pool:
        reached = dict(zip(tests, pool.map(partial(record, first_seed=first_seed), tests), strict=True))
        judged = pool.map(partial(judge, reached=reached, first_seed=first_seed), mutants)
        for place, (mutant, (verdict, by)) in enumerate(zip(mutants, judged, strict=True), 1):
            _print(f"{place}/{len(mutants)} {perf_counter() - began:.0f} s {verdict:9} {mutant}  {by}")
            yield mutant, verdict


def _print(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
