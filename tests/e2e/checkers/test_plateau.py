"""The check for a plateau accepts bounded series, and detects leaks."""

import pytest

from tests.e2e.checkers.plateau import Plateau

PLATEAU = Plateau(limit=500, rise_max=10)
STEPS = range(90)

BOUNDED = {
    "constant at the limit": [500 for _ in STEPS],
    "warm-up": [min(10 * step, 300) for step in STEPS],
    "sawtooth": [200 + 20 * (step % 10) for step in STEPS],
    "late spike": [*[100] * 89, 400],
}
FAULTY = {
    "slow leak": ([100 + step / 2 for step in STEPS], "still grows"),
    "late leak": ([max(100, 2 * step) for step in STEPS], "still grows"),
    "leak under a sawtooth": ([step + 20 * (step % 10) for step in STEPS], "still grows"),
    "high plateau": ([501 for _ in STEPS], "above the limit"),
    "early spike": ([600, *[100] * 89], "above the limit"),
    "short run": ([100] * 8, "at least 9 samples"),
}


@pytest.mark.parametrize("name", BOUNDED)
def test_a_bounded_series_passes(name):
    assert PLATEAU.problems(BOUNDED[name]) == []


@pytest.mark.parametrize("name", FAULTY)
def test_a_faulty_series_is_reported(name):
    samples, expected = FAULTY[name]
    (problem,) = PLATEAU.problems(samples)
    assert expected in problem
