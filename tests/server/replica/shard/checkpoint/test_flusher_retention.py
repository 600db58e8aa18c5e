"""How much of a log is retained."""

from itertools import count
from random import Random

import pytest

from ostraka_server.replica.disk.log import RetainedEntries
from ostraka_server.replica.shard.checkpoint.log_retention import Retention

GROUP = 5


class HoldingLog:
    """A fake log with entries of equal size above its base."""

    def __init__(self, base: int, entries: int, entry_bytes: int) -> None:
        self._base, self._held = base, RetainedEntries(entries, entries * entry_bytes)

    def held(self, group: int) -> RetainedEntries:
        assert group == GROUP
        return self._held

    def base(self, group: int) -> int:
        return self._base


def truncated(
    base: int, entries: int, durable: int, *, entry_bytes: int = 1, needed_from: int | None = None, overdue: int = 0
) -> list[tuple[int, int]]:
    """Return the truncations of a log whose limits are 100 entries and 1,000 bytes."""
    done: list[tuple[int, int]] = []
    retention = Retention(
        GROUP,
        HoldingLog(base, entries, entry_bytes),
        entries_max=100,
        bytes_max=1000,
        needed_from=lambda: needed_from,
        truncate=lambda group, to: done.append((group, to)),
    )
    assert bool(retention.surplus) == (entries > 100 or entries * entry_bytes > 1000)
    retention.overdue_slot = overdue
    retention.truncate_behind(durable)
    return done


@pytest.mark.parametrize(("entries", "entry_bytes"), [(0, 1), (100, 1), (10, 100)])
def test_log_within_both_limits_is_not_truncated(entries: int, entry_bytes: int) -> None:
    assert truncated(7, entries, 1000, entry_bytes=entry_bytes) == []


def test_log_beyond_a_limit_is_truncated_to_half_of_that_limit() -> None:
    assert truncated(7, 200, 1000) == [(GROUP, 7 + 150)]
    assert truncated(7, 20, 1000, entry_bytes=100) == [(GROUP, 7 + 15)]


def test_replicas_truncate_at_different_sizes_below_the_limit_and_keep_half_of_it() -> None:
    def first_truncation(seed: int) -> int:
        log = HoldingLog(0, 0, 1)
        limits = {"entries_max": 1024, "bytes_max": 1 << 30}
        retention = Retention(GROUP, log, **limits, needed_from=lambda: None, truncate=print, random=Random(seed))
        for entries in count():
            log._held = RetainedEntries(entries, entries)
            if retention.surplus:
                assert entries - retention.surplus in (511, 512)
                return entries

    sizes = set(map(first_truncation, range(3)))
    assert len(sizes) == 3 and 800 < min(sizes) < max(sizes) <= 1025


def test_overdue_entries_are_truncated_within_the_limits_unless_they_are_unflushed_or_still_needed() -> None:
    assert truncated(7, 50, 1000, overdue=30) == [(GROUP, 30)]
    assert truncated(7, 50, 20, overdue=30) == [(GROUP, 20)]
    assert truncated(7, 50, 1000, overdue=30, needed_from=10) == [(GROUP, 10)]
    assert truncated(7, 50, 1000, overdue=5) == []


def test_truncation_keeps_entries_that_are_unflushed_or_still_needed() -> None:
    assert truncated(7, 200, 60) == [(GROUP, 60)]
    assert truncated(7, 200, 1000, needed_from=40) == [(GROUP, 40)]
    assert truncated(7, 200, 7) == []
    assert truncated(7, 200, 1000, needed_from=7) == []
