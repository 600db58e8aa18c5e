"""Sorts the encoded rows of a large response in steps that are bounded in rows and in bytes."""

import heapq
from collections.abc import AsyncIterator, Iterator
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from ostraka._util.clock import next_turn
from ostraka_server.api.etcd import runs

PART_BYTES: Final = 1 << 20

ROW_OVERHEAD_BYTES: Final = 150
"""The memory of the objects that hold one row."""

SMALL_OBJECT_BYTES: Final = 512
"""Python keeps the memory of objects up to this size for other such objects, so the parts cannot reuse it."""

type Ranked = tuple[Any, bytes]
"""A row's sort key, and the row as an encoded response that contains nothing else."""

_RANK: Final = itemgetter(0)


class Sorter:
    """Collects rows, and returns them in order. Ties keep the order in which they were added."""

    def __init__(self, *, reverse: bool = False) -> None:
        self.rows = 0
        """The number of rows."""
        self.size = 0
        """The encoded size of the rows."""
        self.memory = 0
        """The estimated memory that sorting the rows takes."""
        self._reverse = reverse
        self._runs: list[list[Ranked]] = []
        """A sorted list (run) for each `add`. It is reversed, so that a merge can pop and free its rows."""

    def add(self, rows: list[Ranked]) -> None:
        """Sort and add rows. There must be few enough to sort in one iteration of the event loop."""
        self._runs.append(sorted(rows, key=_RANK, reverse=self._reverse)[::-1])
        self.rows += len(rows)
        self.size += sum([len(row) for _, row in rows])
        self.memory += sum(map(_memory_of, rows))

    async def keep_first(self, count: int) -> None:
        """Drop all rows but the first `count` in order."""
        async for group in self._take(count, PART_BYTES):
            self.add(group)

    async def take_parts(self, part_bytes: int = PART_BYTES) -> list[bytes]:
        """Remove all rows, and return them in order, joined into parts. Only a single row can exceed `part_bytes`."""
        return [b"".join([row for _, row in group]) async for group in self._take(self.rows, part_bytes)]

    async def clear(self) -> None:
        """Free the rows in steps."""
        await runs.discard(self._runs)

    async def _take(self, count: int, group_bytes: int) -> AsyncIterator[list[Ranked]]:
        """Remove all rows, and yield the first `count` in groups. Each row is freed when its group is."""
        taken = self._runs
        self._runs = []
        self.rows = 0
        self.size = 0
        self.memory = 0

        group: list[Ranked] = []
        size = 0
        try:
            in_order = heapq.merge(*map(_popping, taken), key=_RANK, reverse=self._reverse)
            for ranked in islice(in_order, count):
                is_full = size + _size_of(ranked) > group_bytes or len(group) == runs.ROWS_PER_ITERATION
                if group and is_full:
                    yield group
                    group = []
                    size = 0
                    await next_turn()
                group.append(ranked)
                size += _size_of(ranked)
            if group:
                yield group
        finally:
            await runs.discard(taken)


def _size_of(ranked: Ranked) -> int:
    """Return the size of a row, plus that of its sort key if the rows are sorted by value."""
    rank, row = ranked
    return len(row) + len(rank) if type(rank) is bytes else len(row)


def _memory_of(ranked: Ranked) -> int:
    _, row = ranked
    return _size_of(ranked) + min(len(row), SMALL_OBJECT_BYTES) + ROW_OVERHEAD_BYTES


def _popping(run: list[Ranked]) -> Iterator[Ranked]:
    while run:
        yield run.pop()
