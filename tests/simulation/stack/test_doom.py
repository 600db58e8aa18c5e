"""Processes die at every moment, to the step, and the next ones too."""

from __future__ import annotations

from random import Random

import pytest

from tests.simulation.stack.doom import Doom
from tests.simulation.stack.sweep import moments, sweep

MOMENTS = ["before work", "within work: sync", "after work"]


def test_each_moment_that_was_met_is_one_to_die_at() -> None:
    deaths = set()
    for seed in range(40):
        doom = Doom()
        assert not any(map(doom.meets, MOMENTS))
        doom.choose(Random(seed), loses_power=False)
        deaths |= {moment for moment in [*MOMENTS, "something new"] * 4 if doom.meets(moment)}
    assert deaths == {*MOMENTS, "something new"}


def test_some_die_again_in_their_next_life() -> None:
    doom = Doom()
    doom.set("before work", Random(3), loses_power=True)
    assert sum(map(doom.meets, MOMENTS * 10)) == 2
    doom.set("before work", Random(3), loses_power=True)
    doom.spare()
    assert not any(map(doom.meets, MOMENTS * 10))


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("loses_power", [False, True])
def test_a_cluster_survives_a_death_at_any_moment(loses_power: bool) -> None:
    found = moments(range(1), loses_power=loses_power)
    assert {"before Driver._flush_log", "within Driver._flush_log: sync", "after Driver._flush_log"} <= found.keys()
    some = dict(Random(0).sample(sorted(found.items()), 5))
    assert sweep(some, loses_power=loses_power).passed
