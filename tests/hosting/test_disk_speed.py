"""A disk is slow if it stays above a floor, and is several times slower than those of a majority."""

from __future__ import annotations

import pytest

from ostraka_server.hosting.disk_speed import DiskSpeed

FAST = 0.002


class Disk:
    def __init__(self):
        self.speed = DiskSpeed()
        self.now = 0.0
        self.run([FAST] * 5)

    def run(self, syncs_s, others_s=(FAST, FAST)):
        """Make one check per second, with no sync for None. Return whether the disk was slow at each."""
        verdicts = []
        for each in syncs_s:
            self.now += 1.0
            self.speed.check([] if each is None else [each], others_s, self.now)
            verdicts.append(self.speed.is_slow)
        return verdicts


@pytest.mark.parametrize(
    ("own_s", "others_s", "is_slow"),
    [
        (0.11, [FAST, FAST], True),
        (0.09, [FAST, FAST], False),
        (2.0, [0.39, 0.39], True),
        (2.0, [FAST, 0.41], False),
        (2.0, [FAST, None], False),
        (2.0, [FAST, FAST, FAST, None], True),
        (2.0, [FAST, FAST, FAST, 2.0], True),
        (2.0, [FAST, FAST, 2.0], False),
        (2.0, [FAST], False),
        (2.0, [], False),
    ],
)
def test_the_floor_the_ratio_and_the_majority_are_all_needed(own_s, others_s, is_slow):
    assert Disk().run([own_s] * 10, others_s)[-1] is is_slow


@pytest.mark.parametrize("burst", [[3.0], [0.3] * 3])
def test_bursts_of_slow_syncs_do_not_add_up(burst):
    assert not any(Disk().run((burst + [FAST] * 5) * 10))


def test_a_slow_disk_recovers_only_well_below_the_limit():
    disk = Disk()
    disk.run([2.0] * 10)
    assert all(disk.run([0.06] * 10))
    assert all(disk.run([2.0] * 10, others_s=[FAST]))
    assert all(disk.run([None] * 100))
    assert disk.run([0.04] * 3) == [True, True, False]


@pytest.mark.parametrize(
    ("syncs_s", "others_s", "needs_probe"),
    [
        ([None] * 10, [FAST, FAST], False),
        ([2.0], [FAST, FAST], False),
        ([2.0, None], [FAST, FAST], True),
        ([2.0, FAST, None], [FAST, FAST], False),
        ([2.0] * 10 + [None] * 4, [FAST, FAST], False),
        ([2.0] * 10 + [None] * 5, [FAST, FAST], True),
        ([None] * 5, [FAST, 2.0], True),
        ([2.0] * 10 + [None] * 10, [2.0, 2.0], False),
        ([2.0, None], [], False),
    ],
)
def test_only_an_idle_disk_whose_speed_matters_is_probed(syncs_s, others_s, needs_probe):
    disk = Disk()
    disk.run(syncs_s, others_s)
    assert disk.speed.needs_probe is needs_probe
