"""Processes can crash at every crash point, and their successors can crash too."""

from random import Random

import pytest

from tests.simulation.stack.scenarios.crash_sweep import crash_points, sweep
from tests.simulation.stack.simulator.crash_trigger import CrashTrigger

POINTS = ["before work", "within work: sync", "after work"]


def test_every_known_or_new_crash_point_can_be_chosen() -> None:
    crashes = set()
    for seed in range(40):
        crash_trigger = CrashTrigger()
        assert not any(map(crash_trigger.reaches, POINTS))
        crash_trigger.choose(Random(seed), loses_power=False)
        crashes |= {point for point in [*POINTS, "something new"] * 4 if crash_trigger.reaches(point)}
    assert crashes == {*POINTS, "something new"}


def test_the_next_process_crashes_too_unless_the_crash_is_cancelled() -> None:
    crash_trigger = CrashTrigger()
    crash_trigger.set("before work", Random(3), loses_power=True)
    assert sum(map(crash_trigger.reaches, POINTS * 10)) == 2
    crash_trigger.set("before work", Random(3), loses_power=True)
    crash_trigger.spare()
    assert not any(map(crash_trigger.reaches, POINTS * 10))


@pytest.mark.deep
@pytest.mark.simulation
@pytest.mark.parametrize("loses_power", [False, True])
def test_a_cluster_survives_crashes_at_a_sample_of_crash_points(loses_power: bool) -> None:
    found = crash_points(range(1), loses_power=loses_power)
    assert {"before Driver._flush_log", "within Driver._flush_log: sync", "after Driver._flush_log"} <= found.keys()
    some = dict(Random(0).sample(sorted(found.items()), 5))
    assert sweep(some, loses_power=loses_power).passed
