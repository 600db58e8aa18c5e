"""Tests of virtual time and of the simulated clocks."""

from __future__ import annotations

import pytest

from tests.simulation.clock import Clock
from tests.simulation.timeline import Timeline
from tests.simulation.violation import Violation


def test_calls_run_in_order_of_time_and_then_of_scheduling() -> None:
    timeline, happened = Timeline(), list[str]()
    timeline.at(2.0, lambda: happened.append("late"))
    timeline.at(1.0, lambda: happened.append("first"))
    timeline.at(1.0, lambda: happened.append("second"))
    timeline.run_until(1.5)
    assert happened == ["first", "second"]
    assert timeline.now == 1.5


def test_call_can_schedule_further_calls() -> None:
    timeline, happened = Timeline(), list[float]()
    timeline.after(1.0, lambda: timeline.after(1.0, lambda: happened.append(timeline.now)))
    timeline.run_until(5.0)
    assert happened == [2.0]


def test_run_until_stops_when_the_condition_holds() -> None:
    timeline, happened = Timeline(), list[int]()
    for second in range(1, 5):
        timeline.at(second, lambda: happened.append(len(happened)))
    assert timeline.run_until(10.0, lambda: len(happened) == 2)
    assert timeline.now == 2.0
    assert not timeline.run_until(10.0, lambda: False)


def test_calls_that_multiply_fail_the_run() -> None:
    timeline = Timeline()

    def double() -> None:
        timeline.after(1.0, double)
        timeline.after(1.0, double)

    double()
    with pytest.raises(Violation, match="multiply"):
        timeline.run_until(18.0)


def test_a_clock_drifts_and_jumps_but_never_goes_back() -> None:
    timeline = Timeline()
    clock = Clock(timeline)
    timeline.run_until(10.0)
    clock.run_at(0.5)
    timeline.run_until(14.0)
    assert clock.now() == pytest.approx(12.0)
    clock.jump(3.0)
    assert clock.now() == pytest.approx(15.0)
    clock.run_at(10.0)
    assert clock.now() == pytest.approx(15.0)
    timeline.run_until(15.0)
    assert clock.now() == pytest.approx(25.0)


@pytest.mark.parametrize("rate", [0.1, 1.0, 7.3])
def test_clock_reaches_a_time_at_its_true_time(rate: float) -> None:
    timeline = Timeline()
    timeline.run_until(1000.1)
    clock = Clock(timeline)
    clock.run_at(rate)
    for when in (1000.1, 1000.7, 1234.567):
        timeline.run_until(clock.true_time(when))
        assert when <= clock.now() <= when + 1e-6
