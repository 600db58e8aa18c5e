"""Sorts and copies the rows of a large response in parts, and lets other requests run between the parts."""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import Any, TypeVar

from ostraka.clock import next_turn

ROWS_PER_ITERATION = 4096
"""The number of rows that one iteration of the event loop translates, sorts or merges. That takes up to 20 ms."""

_T = TypeVar("_T")


async def in_parts(rows: Iterable[_T]) -> AsyncIterator[list[_T]]:
    """Yield the rows in non-empty parts, and pause after each full one."""
    rest = iter(rows)
    while part := list(islice(rest, ROWS_PER_ITERATION)):
        yield part
        if len(part) == ROWS_PER_ITERATION:
            await next_turn()


async def merged(runs: list[list[_T]], key: Any = None, *, reverse: bool = False, limit: int = 0) -> list[list[_T]]:
    """Merge sorted runs up to `limit` rows, and return the result in parts. This empties `runs`.

    Ties keep the order of the runs, and the parts can be runs of another merge.
    """
    parts = [part async for part in in_parts(islice(heapq.merge(*runs, key=key, reverse=reverse), limit or None))]
    await discard(runs)
    return parts


async def discard(runs: list[list[_T]]) -> None:
    """Empty a list of runs in steps, because freeing millions of rows also takes long."""
    rows = 0
    while runs:
        if (rows := rows + len(runs.pop())) >= ROWS_PER_ITERATION:
            rows = 0
            await next_turn()
