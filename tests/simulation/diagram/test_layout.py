"""Tests of the time axis and of the descriptions of blocked links."""

from __future__ import annotations

from itertools import pairwise

import pytest

from tests.simulation.diagram.layout import Axis
from tests.simulation.diagram.links import describe

AXIS = Axis([1.0, 1.001, 1.002, 5.0])


def test_distance_grows_sublinearly_with_time() -> None:
    short, long = AXIS.height(1.001) - AXIS.height(1.0), AXIS.height(5.0) - AXIS.height(1.002)
    assert 5 < short < long < 10 * short


def test_axis_is_linear_between_events_and_clamped_outside_them() -> None:
    assert AXIS.height(3.001) == pytest.approx((AXIS.height(1.002) + AXIS.height(5.0)) / 2)
    assert AXIS.height(0.0) == AXIS.height(1.0) == 0.0
    assert AXIS.height(9.0) == AXIS.height(5.0) == AXIS.end


def test_ticks_have_a_minimum_distance() -> None:
    ticks = Axis([number / 1000 for number in range(100)]).ticks(40.0)
    assert len(ticks) > 5
    assert all(other - one >= 40.0 for (_, one), (_, other) in pairwise(ticks))


@pytest.mark.parametrize(
    ("links", "expected"),
    [
        ([(1, 2), (2, 1), (1, 3), (3, 1)], "1 | 2 3"),
        ([(1, 3), (3, 1), (2, 3), (3, 2), (1, 2), (2, 1)], "1 | 2 | 3"),
        ([(2, 1), (2, 3)], "2 unheard"),
        ([(1, 3), (2, 3)], "3 deaf"),
        ([(1, 3), (3, 1)], "1-3"),
    ],
)
def test_description_of_blocked_links(links: list[tuple[int, int]], expected: str) -> None:
    assert describe(links, [1, 2, 3]) == expected
