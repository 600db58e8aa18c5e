"""The switch that shifts the seeds of all scripted simulations, to show that no test depends on a chosen seed."""

SHIFT_STEP = 1_000_003
"""The distance between the seeds of two shifts. It exceeds every seed that a test names, so no run repeats another."""

shift = 0
"""The value of `--seed-shift`. `conftest.py` sets it."""


def shifted(seed: int) -> int:
    """Return the seed that a test uses in place of `seed`."""
    return seed + shift * SHIFT_STEP
