"""Looks for a seed that finds a bug."""

from __future__ import annotations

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
    """The first seed whose run broke one of the invariants that the bug must break, or None."""

    name: str
    seed: int | None
    invariant: str
    simulated_s: float
    """In all runs up to that."""
    others: tuple[str, ...]
    """Invariants that broke before, and do not count."""


def hunt(name: str, seeds: Iterable[int]) -> Kill:
    """Try seeds in turn."""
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
    """Return the invariant that a run with the bug breaks, or "", and the simulated time. Scripts are not timed."""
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
