"""The switch that shifts the seeds of all simulations, to show that no test depends on a chosen seed.

The shift applies where a seed becomes a random stream. A seed keeps its number, and with it the kind of plan that a
tier selects by that number, as in `seed % 3`. Everything that is drawn changes.
"""

import os
from random import Random

VARIABLE = "SEED_SHIFT"
"""The environment variable that passes the shift to worker processes, and to `make sim`."""
SHIFT_STEP = 1_000_003
"""The distance between the seeds of two shifts. It exceeds every seed that a test names, so no run repeats another."""

shift = int(os.environ.get(VARIABLE, 0))
"""The value of `pytest --seed-shift`."""


def set_shift(value: int) -> None:
    """Shift the seeds in this process, and in those that it starts."""
    global shift
    shift = value
    os.environ[VARIABLE] = str(value)


def shifted(seed: int) -> int:
    """Return the seed that a run uses in place of `seed`."""
    return seed + shift * SHIFT_STEP


def stream(seed: int, purpose: str) -> Random:
    """Return the random stream that a seed has for one purpose."""
    return Random(f"{shifted(seed)} {purpose}")
