"""Finds the key that halves a shard: from a sample of a large store, or else by counting the keys."""

from bisect import bisect_right
from collections.abc import Generator
from itertools import islice
from statistics import median_high
from typing import Final

from ostraka_server.rules.machine import ScanBudget
from ostraka_server.rules.machine.mvcc.walk import Walk
from ostraka_server.services.hosting.hosted_group import HostedGroup

SAMPLE_KEYS: Final = 256
"""The expected size of a sample. The standard error of its median is 3 % of the shard's keys."""

COUNTED_KEYS_MAX: Final = 16_384
"""The number of keys up to which a shard is counted, because that is exact and about as fast as a sample."""

COUNT_STEP_ROWS: Final = 256
"""The work of one step of a count, in rows of a `ScanBudget`."""

type Search = Generator[None, None, bytes | None]
"""Yields after each short step, and returns a key. The group's machine and store may be replaced between steps."""


def find_middle(hosted: HostedGroup) -> Search:
    """Return the approximate median key, or None if the shard has fewer than two keys or no usable store.

    A sample does not see unflushed changes. Raises DamagedStore.
    """
    estimate = yield from _estimate(hosted)
    if estimate:
        return estimate
    return (yield from _count(hosted))


def _estimate(hosted: HostedGroup) -> Search:
    """Return the median of a sample, or None if the keys must be counted.

    A sample takes a few hundred lookups, or up to one for each row if the rows are scattered among many removed ones.
    """
    store = hosted.store
    estimated_keys = store.rows
    while estimated_keys > COUNTED_KEYS_MAX:
        sample: list[bytes] = []
        cursor: int | None = 0
        while cursor is not None:
            if not hosted.group.has_state or hosted.store is not store:
                return None
            keys, cursor = store.sample_keys(estimated_keys // SAMPLE_KEYS, cursor)
            sample += filter(hosted.group.machine.key_range.has, keys)
            yield

        if len(sample) >= SAMPLE_KEYS // 2:
            return median_high(sample)
        # After a split, most of the stored keys may belong to the other shard. A denser sample makes up for them.
        # Each sampled key stands for 1 / SAMPLE_KEYS of the estimate. Adding 1 keeps an empty sample from giving 0.
        estimated_keys = estimated_keys * (len(sample) + 1) // SAMPLE_KEYS
    return None


def _count(hosted: HostedGroup) -> Search:
    """Count all keys in windows, and then read the window that has the middle one."""
    group = hosted.group
    start, end = group.machine.key_range.range
    walk = Walk((start, end or None))
    window_starts = []
    keys_before = []
    total = 0
    while walk.rest is not None and group.has_state:
        window_start, _ = walk.rest
        window_starts.append(window_start)
        keys_before.append(total)
        total += walk.count(group.machine.rows, ScanBudget(COUNT_STEP_ROWS))
        yield
    if not group.has_state or total < 2:
        return None

    middle = total // 2
    window = bisect_right(keys_before, middle) - 1
    with group.machine.rows.scan(window_starts[window], end or None, values=False) as rows:
        row = next(islice(rows, middle - keys_before[window], None), None)
    return None if row is None else row.key
