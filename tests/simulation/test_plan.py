"""Tests that injections are drawn with the plan and have independent random streams."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from random import Random

from tests.simulation.faults import Fault
from tests.simulation.nemesis import Nemesis
from tests.simulation.plan import Injection, Plan, draw_injections
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace

PLAN = Plan(
    seed=4,
    members=3,
    duration_s=10.0,
    lasting=frozenset(),
    injections=(Injection(1, 1.0, Fault.CRASH), Injection(2, 2.0, Fault.PAUSE), Injection(3, 3.0, Fault.CRASH)),
)


def injected(plan: Plan, until_s: float = 10.0) -> dict[tuple[float, str], float]:
    """Run a plan, and map the time and class of each injection to a number that its injector drew."""
    timeline, drawn = Timeline(), dict[tuple[float, str], float]()

    def injector(name: str, random: Random) -> None:
        drawn[timeline.now, name] = random.random()

    nemesis = Nemesis(
        plan,
        timeline,
        Trace(timeline),
        {fault: lambda random, fault=fault: injector(fault, random) for fault in plan.faults},  # type: ignore[misc]
    )
    timeline.run_until(until_s)
    nemesis.stop()
    timeline.run_until(10.0)
    return drawn


def test_each_injection_runs_at_its_time() -> None:
    assert list(injected(PLAN)) == [(1.0, "crash"), (2.0, "pause"), (3.0, "crash")]


def test_stopped_nemesis_injects_nothing() -> None:
    assert list(injected(PLAN, until_s=1.5)) == [(1.0, "crash")]


def test_removing_an_injection_does_not_change_the_others() -> None:
    everything = injected(PLAN)
    left = injected(replace(PLAN, injections=PLAN.injections[1:]))
    assert left == {injection: number for injection, number in everything.items() if injection[0] > 1.0}
    assert len(set(everything.values())) == 3


def times_of(fault: Fault, injections: Sequence[Injection]) -> list[float]:
    return [injection.at_s for injection in injections if injection.fault is fault]


def test_injections_are_ordered_numbered_and_have_the_requested_rate() -> None:
    injections = draw_injections(1, {Fault.CRASH, Fault.PAUSE}, 2.0, 1000.0)
    assert [injection.number for injection in injections] == list(range(1, len(injections) + 1))
    assert all(one.at_s <= other.at_s < 1000.0 for one, other in pairwise(injections))
    assert 400 < len(times_of(Fault.CRASH, injections)) < 600


def test_adding_a_class_does_not_change_the_times_of_another() -> None:
    alone, together = (
        draw_injections(1, {Fault.CRASH}, 2.0, 50.0),
        draw_injections(1, {Fault.CRASH, Fault.PAUSE}, 2.0, 50.0),
    )
    assert times_of(Fault.CRASH, alone) == times_of(Fault.CRASH, together)
    assert not set(times_of(Fault.CRASH, together)) & set(times_of(Fault.PAUSE, together))
