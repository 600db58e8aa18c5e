"""Tests that run a few simulated minutes of each tier, for mutants that survive the tests of their package."""

from __future__ import annotations

import os

import pytest

from tests.simulation.subject import Subject

FIRST = "OSTRAKA_FIRST_SEED"
RUNS = {"protocol": 4, "stack": 6, "locks": 5}
"""The number of runs that simulate about 2 minutes of each tier."""


@pytest.mark.parametrize(("tier", "place"), [(tier, place) for tier, runs in RUNS.items() for place in range(runs)])
def test_no_invariant_is_violated(tier: str, place: int) -> None:
    subject = Subject(tier)
    outcome = subject.run(subject.draw(int(os.environ[FIRST]) + place))
    assert outcome.failure is None
