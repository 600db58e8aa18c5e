"""Shrinks a failing plan by removing injections and lasting faults, and by reducing time, members and load.

A smaller plan is accepted if it violates the same invariant. Injections and lasting faults are removed by delta
debugging (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input"). The result is deterministic
unless the time limit is reached.

Removing one fault changes the timing of all later events. A bug that needs a rare coincidence therefore shrinks little,
because most smaller plans do not trigger it.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from math import ceil
from time import perf_counter
from typing import Any

from tests.simulation.faults import Fault
from tests.simulation.plan import Injection, Plan
from tests.simulation.tier import Outcome

MILLISECOND = 0.001
SECONDS_MIN = 1.0
LOAD_MIN = 1 / 8
"""Plans below these minimums are no easier to understand."""


class Shrinker:
    """Shrinks one failure. `best` is the smallest failing run so far, and `runs` is the number of runs used."""

    def __init__(
        self,
        run: Callable[[Any], Outcome],
        failed: Outcome,
        runs_max: int = 300,
        seconds_max: float = 120.0,
        seconds: Callable[[], float] = perf_counter,
    ) -> None:
        """Create a shrinker. `run` executes plans of the same type as the plan of `failed`."""
        assert failed.failure is not None
        self.best = failed
        self.runs = 0
        self._run = run
        self._invariant = failed.failure.invariant
        self._runs_max = runs_max
        self._seconds = seconds
        self._end = seconds() + seconds_max

    def shrink(self) -> Outcome:
        """Shrink until nothing more can be removed or the budget is spent."""
        before = None
        while before != self.best.plan:
            before = self.best.plan
            self._cut_short()
            self._take_parts()
            self._take_first(_smaller)
        return self.best

    def _fails(self, plan: Plan) -> bool:
        """Return whether the plan fails, and if so make it the best. Return False once the budget is spent."""
        if self.runs >= self._runs_max or self._seconds() > self._end:
            return False
        self.runs += 1
        outcome = self._run(plan)
        if outcome.failure is None or outcome.failure.invariant != self._invariant:
            return False
        self.best = outcome
        return True

    def _cut_short(self) -> None:
        """End the plan at the time of the failure, and then try to heal the faults earlier."""
        plan = self.best.plan
        if self.best.simulated_s < plan.duration_s:
            self._fails(_until(plan, self.best.simulated_s + MILLISECOND))
        self._take_first(_shorter)

    def _take_parts(self) -> None:
        """Remove as many injections and lasting faults as possible."""
        plan = self.best.plan
        parts: list[Injection | Fault] = [*plan.injections, *sorted(plan.lasting)]

        def fails(left: Sequence[Injection | Fault]) -> bool:
            return self._fails(
                replace(
                    plan,
                    injections=tuple(part for part in left if isinstance(part, Injection)),
                    lasting=frozenset(part for part in left if isinstance(part, Fault)),
                )
            )

        if parts:
            minimize(parts, fails)

    def _take_first(self, smaller: Callable[[Plan], Iterator[Plan]]) -> None:
        """Repeatedly switch to the first smaller plan that fails."""
        while any(self._fails(plan) for plan in smaller(self.best.plan)):
            pass


def minimize[Part](parts: Sequence[Part], fails: Callable[[Sequence[Part]], bool]) -> Sequence[Part]:
    """Return a failing subset of the failing `parts` from which no single element can be removed."""
    if fails(()):
        return ()
    pieces = 2
    while len(parts) > 1:
        for rest, pieces_of_rest in _rests(parts, pieces):
            if fails(rest):
                parts, pieces = rest, pieces_of_rest
                break
        else:  # No subset of this size fails, so try smaller pieces.
            if pieces >= len(parts):
                break
            pieces = min(pieces * 2, len(parts))
    return parts


def _rests[Part](parts: Sequence[Part], pieces: int) -> Iterator[tuple[Sequence[Part], int]]:
    """Yield each piece and then each complement, with the number of pieces to split it into next."""
    size = ceil(len(parts) / pieces)
    starts = range(0, len(parts), size)
    for start in starts:
        yield parts[start : start + size], 2
    if len(starts) > 2:  # Of two pieces, each is the other's complement.
        for start in starts:
            yield [*parts[:start], *parts[start + size :]], max(pieces - 1, 2)


def _shorter(plan: Plan) -> Iterator[Plan]:
    for share in (0.25, 0.5, 0.75):
        if plan.duration_s * share >= SECONDS_MIN:
            yield _until(plan, plan.duration_s * share)


def _smaller(plan: Plan) -> Iterator[Plan]:
    for members in range(1, plan.members):
        yield replace(plan, members=members)
    if plan.load / 2 >= LOAD_MIN:
        yield replace(plan, load=plan.load / 2)


def _until(plan: Plan, duration_s: float) -> Plan:
    duration_s = round(duration_s, 3)
    return replace(
        plan,
        duration_s=duration_s,
        injections=tuple(injection for injection in plan.injections if injection.at_s < duration_s),
    )
