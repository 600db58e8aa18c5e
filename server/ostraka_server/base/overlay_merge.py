"""Merges two sorted sequences of rows, where a row of the upper layer hides the lower row with the same key.

Rows are tuples whose first element is the key. The lower layer arrives in non-empty batches, because its rows are read
and verified in bulk. The upper layer is almost always sparse, so a batch that it does not affect is passed on
unchanged. This module does no I/O.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import gt, lt
from typing import Any, Final

_KEY: Final = 0
"""The index of the key, in a row and in an element of the upper layer."""


def merge_overlay[Row: tuple[Any, ...]](
    above: Iterator[tuple[bytes, Row | None]], below: Iterable[Sequence[Row]], *, descending: bool = False
) -> Iterator[Sequence[Row]]:
    """Yield batches of the rows of `below`, with the changes in `above` applied.

    Both inputs must be sorted by key, in descending order if `descending` is set. An element of `above` replaces the
    row with the same key, or deletes it if the element's row is None. Both inputs are consumed lazily.
    """
    comes_first = gt if descending else lt
    change = next(above, None)
    for batch in below:
        last_row = batch[-1]
        if change is None or comes_first(last_row[_KEY], change[_KEY]):
            yield batch
            continue

        for row in batch:
            # The changes up to this row's key come first. The last of them may have the same key.
            hidden = False
            while change is not None and not comes_first(row[_KEY], change[_KEY]):
                changed_key, new_row = change
                hidden = changed_key == row[_KEY]
                if new_row is not None:
                    yield (new_row,)
                change = next(above, None)
            if not hidden:
                yield (row,)

    if change is not None:
        yield from ((row,) for _, row in chain((change,), above) if row is not None)
