"""The effort of the upkeep and the limit on writes follow from the garbage that the writes have outpaced."""

from math import inf

import pytest

from ostraka_server.replica.shard.checkpoint.backlog import BEHIND_AFTER_S, FULL, IDLE, YIELDING, Effort, GarbageBacklog

MIB = 1 << 20
NEEDED = 600 * MIB


class Observed:
    """A store that needs `NEEDED` bytes, and its backlog."""

    def __init__(self, garbage_mib: int = 0) -> None:
        self.now = 0.0
        self.garbage_bytes = garbage_mib * MIB
        self.backlog = GarbageBacklog(self.now, set())
        self.change(0)

    def change(self, garbage_mib: float, *, seconds: float = 0.0) -> None:
        self.now += seconds
        self.garbage_bytes += int(garbage_mib * MIB)
        self.backlog.observe(NEEDED + self.garbage_bytes, self.garbage_bytes, self.now)

    @property
    def effort(self) -> Effort:
        return self.backlog.effort(is_written=True, is_disk_low=False)


def behind() -> Observed:
    store = Observed()
    store.change(100)
    store.change(0, seconds=BEHIND_AFTER_S)
    assert store.backlog.write_limit < inf
    return store


def test_the_effort_grows_with_the_overdue_garbage():
    store = Observed()
    assert store.backlog.effort(is_written=False, is_disk_low=False) == IDLE
    assert store.backlog.effort(is_written=True, is_disk_low=True) == FULL
    store.change(50)
    assert store.effort == YIELDING
    store.change(25)
    assert YIELDING.core_share < store.effort.core_share < FULL.core_share
    store.change(25)
    assert store.effort == pytest.approx(FULL)
    store.change(100)
    assert store.effort.turn_s(0.1) > FULL.turn_s(0.1)


def test_garbage_that_the_upkeep_removes_faster_than_the_writes_add_causes_no_hurry():
    store = Observed(garbage_mib=4000)
    for _ in range(100):
        store.change(10, seconds=1)
        store.change(-20)
        assert (store.effort, store.backlog.write_limit) == (YIELDING, inf)


def test_an_old_backlog_becomes_overdue_if_it_does_not_shrink():
    store = Observed(garbage_mib=4000)
    for _ in range(100):
        store.change(10, seconds=1)
        store.change(-10)
    assert store.backlog.write_limit < 10 * MIB


def test_new_data_is_no_backlog():
    backlog = GarbageBacklog(0.0, set())
    for second in range(100):
        backlog.observe(second * 100 * MIB, 0, second)
    assert backlog.effort(is_written=True, is_disk_low=False) == YIELDING


def test_short_peaks_limit_no_writes():
    store = Observed()
    for _ in range(10):
        store.change(200)
        store.change(0, seconds=0.9 * BEHIND_AFTER_S)
        assert store.backlog.write_limit == inf
        store.change(-200)


def test_the_limit_follows_the_pressure_until_the_upkeep_has_caught_up():
    store = behind()
    limit = store.backlog.write_limit
    store.change(100)
    assert store.backlog.write_limit == pytest.approx(limit / 4)
    store.change(-140)
    assert limit < store.backlog.write_limit < inf
    assert store.effort == FULL
    store.change(-10)
    assert (store.effort, store.backlog.write_limit) == (YIELDING, inf)


@pytest.mark.parametrize("stores", [1, 16, 128])
def test_many_small_stores_together_may_waste_and_write_as_much_as_one(stores):
    working = set()
    backlogs = [GarbageBacklog(0.0, working) for _ in range(stores)]
    for garbage_mib, now in (0, 0.0), (16, 0.0), (16, BEHIND_AFTER_S):
        for backlog in backlogs:
            backlog.observe((1 + garbage_mib) * MIB // stores, garbage_mib * MIB // stores, now)
    assert sum(backlog.allowance(MIB // stores) for backlog in backlogs) == 8 * MIB
    assert sum(backlog.write_limit for backlog in backlogs) == MIB / 4

    for backlog in backlogs[1:]:
        backlog.clear()
    assert backlogs[0].allowance(MIB // stores) == 8 * MIB


def test_a_wal_is_too_large_only_under_pressure_and_relative_to_its_store():
    assert not Observed().backlog.is_wal_too_large(NEEDED, NEEDED)
    assert not behind().backlog.is_wal_too_large(NEEDED // 50, NEEDED)
    assert behind().backlog.is_wal_too_large(NEEDED // 10, NEEDED)
