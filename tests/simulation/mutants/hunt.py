"""Searches for a seed that detects a seeded bug."""

from collections.abc import Iterable
from dataclasses import dataclass

from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.subject import Subject
from tests.simulation.tier import CRASH
from tests.simulation.violation import Violation

CRASHES_MAX = 20
"""A search ends after this many runs have raised an exception, which usually means that the bug's patch is outdated."""


@dataclass(frozen=True, slots=True)
class Kill:
    """The result of a search. `seed` is the first that violated one of the bug's invariants, or None."""

    name: str
    seed: int | None
    invariant: str
    simulated_s: float
    """The total simulated time of the search."""
    others: tuple[str, ...]
    """The other invariants that earlier seeds violated, which do not count as a kill."""


def hunt(name: str, seeds: Iterable[int]) -> Kill:
    """Run the seeds in order until one detects the bug."""
    simulated_s, others = 0.0, list[str]()
    for seed in seeds:
        broken, run_s = _run(name, seed)
        simulated_s += run_s
        if broken in MUTANTS[name].invariants:
            return Kill(name, seed, broken, simulated_s, tuple(others))
        if broken:
            others.append(broken)
            if others.count(CRASH) == CRASHES_MAX:
                break
    return Kill(name, None, "", simulated_s, tuple(others))


def _run(name: str, seed: int) -> tuple[str, float]:
    """Return the invariant that a run with the bug violates, or "", and the simulated time, which is 0 for scripts."""
    mutant = MUTANTS[name]
    if mutant.script is None:
        subject = Subject(mutant.tier, name)
        outcome = subject.run(subject.draw(seed))
        return outcome.failure.invariant if outcome.failure else "", outcome.simulated_s
    try:
        with mutant.alive():
            mutant.script(seed)
    except Violation as violation:
        return violation.invariant, 0.0
    return "", 0.0
