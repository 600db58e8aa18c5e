"""A crash at every crash point: `python -m tests.simulation.stack.scenarios.crash_sweep`.

Random plans crash processes at random points, whereas this sweep is exhaustive. It first runs a small cluster with
short logs and lost stores to find the crash points: before, within and after each piece of disk work, and before and
after each send. Then, in one run per crash point, the first process to reach that point crashes, and the next process
crashes soon afterwards.
"""

import argparse
import json
import multiprocessing
import sys
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from random import SystemRandom

from tests.simulation.coverage import DEATH, MET
from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.stack.tiers.plan import StackPlan, draw
from tests.simulation.stack.tiers.stack import StackTier
from tests.simulation.tier import Outcome

NOWHERE = "nowhere"
SEEDS = 20
"""The number of runs that are used to find the crash points."""
SECONDS = 8.0
SUDDEN = (Fault.CRASH, Fault.LOST_STORE)
"""The faults that make nodes reopen their data and install snapshots."""
INTERVAL_S = 2.5

type RunAll = Callable[[Callable[[StackPlan], Outcome], Iterable[StackPlan]], Iterable[Outcome]]
"""Either `map`, or the `map` of a process pool."""


@dataclass(frozen=True, slots=True)
class Sweep:
    """The result of a sweep."""

    crash_points: int
    missed: tuple[str, ...]
    """The crash points at which no process crashed."""
    failed: tuple[Outcome, ...]

    @property
    def deaths(self) -> int:
        """The number of crash points at which a process crashed."""
        return self.crash_points - len(self.missed)

    @property
    def passed(self) -> bool:
        """Whether a process crashed at every crash point, and no run failed."""
        return not self.failed and not self.missed


def plan(seed: int, point: str, *, loses_power: bool) -> StackPlan:
    """Return a short plan in which a process crashes at this crash point."""
    lasting = {Fault.SHORT_LOG, Fault.POWER_LOSS} if loses_power else {Fault.SHORT_LOG}
    return replace(
        draw(seed),
        members=3,
        duration_s=SECONDS,
        lasting=frozenset(lasting),
        injections=draw_injections(seed, SUDDEN, INTERVAL_S, SECONDS),
        operations_per_s=20.0,
        clients=2,
        crashes_at=point,
    )


def crash_points(seeds: Iterable[int], *, loses_power: bool, run_all: RunAll = map) -> dict[str, int]:
    """Return all crash points that the runs of these seeds reach, each with the last seed that reached it."""
    outcomes = run_all(StackTier().run, [plan(seed, NOWHERE, loses_power=loses_power) for seed in seeds])
    return {point: outcome.plan.seed for outcome in outcomes for point in _named(outcome, MET)}


def sweep(among: Mapping[str, int], *, loses_power: bool, run_all: RunAll = map) -> Sweep:
    """Crash a process at each crash point. Until the crash, each run equals the one that found the point."""
    plans = [plan(seed, point, loses_power=loses_power) for point, seed in sorted(among.items())]
    outcomes = list(run_all(StackTier().run, plans))
    missed = [point for point, each in zip(sorted(among), outcomes, strict=True) if point not in _named(each, DEATH)]
    return Sweep(len(among), tuple(missed), tuple(each for each in outcomes if each.failure is not None))


def _named(outcome: Outcome, kind: str) -> list[str]:
    return [name.removeprefix(kind) for name in sorted(outcome.counts) if name.startswith(kind)]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.stack.scenarios.crash_sweep", description=__doc__)
    parser.add_argument("--first", type=int, default=SystemRandom().randrange(1 << 40), help="the first seed")
    first = parser.parse_args().first
    _print(f"seeds from {first} on")
    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as pool:
        killed, without_power = (_sweep(first, pool.map, loses_power=loses_power) for loses_power in (False, True))
    figures = {"killed at moments": killed.deaths, "without power at": without_power.deaths}
    passed = killed.passed and without_power.passed
    _print(json.dumps({"passed": passed, "figures": figures}))
    return 0 if passed else 1


def _sweep(first: int, run_all: RunAll, *, loses_power: bool) -> Sweep:
    found = crash_points(range(first, first + SEEDS), loses_power=loses_power, run_all=run_all)
    result = sweep(found, loses_power=loses_power, run_all=run_all)
    for outcome in result.failed:
        assert outcome.failure is not None
        _print(f"seed {outcome.plan.seed}, {outcome.plan}\n{outcome.failure.invariant}: {outcome.failure.detail}")
    for point in result.missed:
        _print(f"no process crashed {point}")
    return result


def _print(line: str) -> None:
    sys.stdout.write(f"{line}\n")


if __name__ == "__main__":
    sys.exit(main())
