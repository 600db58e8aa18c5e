"""A small sample of the campaign that `python -m tests.simulation.stack.scenarios.bit_rot_campaign` runs."""

from collections import Counter
from random import Random

import pytest

from tests.simulation.stack.scenarios.bit_rot_campaign import Ending, Tally, figures, run_cases
from tests.simulation.stack.simulator.bit_rot import Target, draw
from tests.simulation.stack.simulator.disk import Disk

pytestmark = pytest.mark.simulation


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(4))
def test_corruption_of_one_disk_loses_no_data(seed: int) -> None:
    tally: Tally = Counter()
    run_cases(seed, 25, tally)
    assert tally.total() == 25
    assert {target for target, _ in tally} == set(Target)
    assert tally[Target.STORE, Ending.REPAIRED], "damaged stores must be repaired"


def test_a_corruption_can_be_undone() -> None:
    disk, random = Disk(), Random(1)
    disk.flushed({1: bytes(range(256)) * 64})
    before = disk.images[1]
    for _ in range(20):
        decay = draw(disk, Target.STORE, random)
        decay.apply(disk)
        assert disk.images[1] != before, decay
        decay.heal(disk)
        assert disk.images[1] == before


def test_the_figures_count_cases_by_target_and_outcome() -> None:
    tally: Tally = Counter({(Target.MARK, Ending.RECOVERED): 3, (Target.MARK, Ending.REFUSED): 1})
    assert figures(tally) == {
        "cases": 4,
        "segment": "0 (recovered 0, repaired 0, refused 0)",
        "mark": "4 (recovered 3, repaired 0, refused 1)",
        "store": "0 (recovered 0, repaired 0, refused 0)",
    }
