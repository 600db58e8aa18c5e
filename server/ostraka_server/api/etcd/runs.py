"""Sorts and copies the rows of a large response in parts, and lets other requests run between the parts."""

import heapq
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import Any

from ostraka._util.clock import next_turn

ROWS_PER_ITERATION = 4096
"""The number of rows that one iteration of the event loop translates, sorts or merges. That takes up to 20 ms."""


async def in_parts[T](rows: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yield the rows in non-empty parts, and pause after each full one."""
    rest = iter(rows)
    while part := list(islice(rest, ROWS_PER_ITERATION)):
        yield part
        if len(part) == ROWS_PER_ITERATION:
            await next_turn()


async def merged(runs: list[list[Any]]) -> list[list[Any]]:
    """Merge sorted lists (runs), and return the result in parts. This empties `runs`."""
    parts = [part async for part in in_parts(heapq.merge(*runs))]
    await discard(runs)
    return parts


async def discard[T](runs: list[list[T]]) -> None:
    """Empty a list of runs in steps, because freeing millions of rows also takes long."""
    rows = 0
    while runs:
        rows += len(runs.pop())
        if rows >= ROWS_PER_ITERATION:
            rows = 0
            await next_turn()
