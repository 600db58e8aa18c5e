"""A disk is slow if it spends much time in syncs above a floor, which take several times as long as a majority's."""

from __future__ import annotations

import pytest

from ostraka_server.hosting.disk_speed import CHECK_INTERVAL_S, LONG_SYNC_REPORTED_S, WINDOW_S, DiskSpeed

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
            self.speed.check([] if each is None else [(each, 0)], [others_s], self.now)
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


def verdicts_of_stalls(length_s, period_s, syncs_per_check, size=0):
    """Return the verdict of each check in 60 s. Every period has one long sync, and is otherwise full of fast ones."""
    speed = DiskSpeed()
    verdicts = []
    for check in range(1, round(60 / CHECK_INTERVAL_S)):
        now = check * CHECK_INTERVAL_S
        since_stall_s = now % period_s - length_s
        syncs = [(FAST, 0)] * syncs_per_check if since_stall_s >= 0 else []
        if 0 <= since_stall_s < CHECK_INTERVAL_S:
            syncs.append((length_s, size))
        speed.check(syncs, [(FAST, FAST)], now)
        verdicts.append(speed.is_slow)
    return verdicts


@pytest.mark.parametrize("syncs_per_check", [1, 100])
@pytest.mark.parametrize(("length_s", "period_s"), [(2.5, 4), (2.5, 12), (1.0, 5), (0.3, 2)])
def test_periodic_stalls_make_a_disk_slow_for_as_long_as_they_last(length_s, period_s, syncs_per_check):
    verdicts = verdicts_of_stalls(length_s, period_s, syncs_per_check)
    assert all(verdicts[round(WINDOW_S / CHECK_INTERVAL_S) :])


@pytest.mark.parametrize(("length_s", "period_s", "size"), [(3.0, 16, 0), (10.0, 30, 0), (0.3, 4, 0), (1, 2, 20 << 20)])
def test_single_rare_or_large_syncs_do_not(length_s, period_s, size):
    assert not any(verdicts_of_stalls(length_s, period_s, 10, size))


def test_a_short_burst_of_slow_syncs_does_not():
    assert not any(Disk().run([0.6] * 3 + [FAST] * 20))


def test_a_disk_is_compared_with_the_fastest_majority_of_which_it_is_a_part():
    speed = DiskSpeed()
    for now in range(10):
        speed.check([(1.0, 0)], [(FAST, FAST, 1.0, 1.0), (FAST, 1.0), (FAST, FAST)], now)
    assert (speed.is_slow, speed.majority_s) == (True, FAST)


def test_a_long_sync_of_any_size_is_reported_for_a_while():
    speed = DiskSpeed()
    reported = []
    for now, sync_s in (0, 0.5), (1, 0.6), (LONG_SYNC_REPORTED_S, FAST), (LONG_SYNC_REPORTED_S + 1, FAST):
        speed.check([(sync_s, 50 << 20)], [], now)
        reported.append(speed.long_sync_s)
    assert reported == [0, 0.6, 0.6, 0]


def test_a_slow_disk_recovers_only_well_below_the_limit():
    disk = Disk()
    disk.run([2.0] * 10)
    assert all(disk.run([0.06] * 10))
    assert all(disk.run([2.0] * 10, others_s=[FAST]))
    assert all(disk.run([None] * 100))
    assert disk.run([0.04]) == [False]

    disk.run([2.0] * 10)
    assert disk.run([0.04] * 20).count(True) == WINDOW_S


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
        ([2.0] * 10 + [None] * 4, [2.0, 2.0], False),
        ([2.0] * 10 + [None] * 5, [2.0, 2.0], True),
        ([None] * 10, [], False),
        ([2.0, None], [], True),
    ],
)
def test_only_an_idle_disk_whose_speed_matters_is_probed(syncs_s, others_s, needs_probe):
    disk = Disk()
    disk.run(syncs_s, others_s)
    assert disk.speed.needs_probe is needs_probe
