"""Compares the checker with the brute-force reference on small histories, and runs it on large valid ones."""

import random
from dataclasses import dataclass

import pytest

from ostraka.checking import Operation, check_linearizable
from tests.client.checking.histories import mutated, simulated
from tests.client.checking.reference import is_linearizable


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a random history. See `histories.simulated`."""

    name: str
    reported: float
    unknown: float = 0.0
    values: int | None = None

    def history(self, rng: random.Random, operations: int) -> list[Operation]:
        return simulated(rng, operations, reported=self.reported, unknown=self.unknown, values=self.values)


SHAPES = [
    Shape("revisions", reported=1),
    Shape("no revisions", reported=0),
    Shape("some revisions", reported=0.5),
    Shape("unknown writes", reported=1, unknown=0.4),
    Shape("unknown writes, no revisions", reported=0, unknown=0.4),
    Shape("unknown writes, some revisions", reported=0.5, unknown=0.4),
    Shape("repeated values", reported=0.5, unknown=0.4, values=2),
    Shape("repeated values, no revisions", reported=0, unknown=0.4, values=2),
]
of_every_shape = pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: shape.name)


@pytest.mark.deep
@of_every_shape
def test_verdict_matches_the_reference(shape: Shape) -> None:
    rng = random.Random(shape.name)
    verdicts = []
    for _ in range(1000):
        history = shape.history(rng, rng.randrange(2, 7))
        for _ in range(rng.randrange(6)):
            history = mutated(rng, history)
        rng.shuffle(history)
        expected = is_linearizable(history)
        assert check_linearizable(history).ok is expected, history
        verdicts.append(expected)
    # Both verdicts must be frequent for the comparison to be meaningful.
    assert min(verdicts.count(True), verdicts.count(False)) > 60


@pytest.mark.scaled
@of_every_shape
def test_every_simulated_history_passes(shape: Shape) -> None:
    rng = random.Random(shape.name)
    for _ in range(20):
        result = check_linearizable(shape.history(rng, 60))
        assert result.ok, str(result)


def test_reference_accepts_simulated_histories() -> None:
    rng = random.Random(1)
    for shape in SHAPES * 20:
        assert is_linearizable(shape.history(rng, 5))
