"""Merges two sorted sequences of rows, where a row of the upper layer hides the lower row with the same key.

Rows are tuples whose first element is the key. The lower layer arrives in non-empty batches, because its rows are read
and verified in bulk. The upper layer is almost always sparse, so a batch that it does not affect is passed on
unchanged. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import gt, lt
from typing import Any, TypeVar

Row = TypeVar("Row", bound=tuple[Any, ...])


def merge_overlay(
    above: Iterator[tuple[bytes, Row | None]], below: Iterable[Sequence[Row]], *, descending: bool = False
) -> Iterator[Sequence[Row]]:
    """Yield batches of the rows of `below`, with the changes in `above` applied.

    Both inputs must be sorted by key, in descending order if `descending` is set. An element of `above` replaces the
    row with the same key, or deletes it if the element's row is None. Both inputs are consumed lazily.
    """
    comes_first = gt if descending else lt
    change = next(above, None)
    for batch in below:
        if change is None or comes_first(batch[-1][0], change[0]):
            yield batch
            continue
        for row in batch:
            hidden = False
            while change is not None and not comes_first(row[0], change[0]):
                hidden = change[0] == row[0]
                if change[1] is not None:
                    yield (change[1],)
                change = next(above, None)
            if not hidden:
                yield (row,)
    if change is not None:
        yield from ((row,) for _, row in chain((change,), above) if row is not None)
