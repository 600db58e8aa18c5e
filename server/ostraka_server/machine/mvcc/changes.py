"""The changes that writes make to keys, and their division into pages.

Rule 1. A change is derived from the row that it created and the row that it ended. A delete is a row that ended without
a successor, so the history needs no tombstones.
Rule 2. Changes are ordered by revision and then by key. No key changes twice in one revision.
Rule 3. A page ends between two revisions, unless its first revision alone exceeds the page.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from ostraka_server.values import END, MOD, PastFields, Row

KeyChange = tuple[int, bytes, Row | None, PastFields | None]
"""The revision, the key, the new row (None for a delete) and the previous row (None for a new key).

This is a plain tuple for speed, because every put to a watched shard creates one."""

Place = tuple[int, bytes]
"""The revision and the key of a change, which determine its order."""

CHANGE_OVERHEAD_BYTES = 200
"""What a change counts for in a page, apart from its keys and values.

This is several times its encoded size, so that building a page of short changes takes only tens of milliseconds."""


class ChangeQuery(NamedTuple):
    """Selects the changes to the keys `[start, end)` in the revisions `(after, through]`."""

    start: bytes
    end: bytes | None
    after: int
    through: int
    from_key: bytes = b""
    """Excludes the lower keys of the revision `after + 1`, which an earlier page has returned."""
    puts: bool = True
    deletes: bool = True
    prev: bool = False
    """Whether the previous rows are returned."""
    is_clipped: bool = False
    """Whether the requested range continues beyond `end`, in another shard."""
    write_order: bool = False
    """Whether the page must have its `orders`."""

    @property
    def first(self) -> Place:
        """The lowest place that the query selects."""
        return self.after + 1, self.from_key


class ChangePage(NamedTuple):
    """The first changes that a query selects.

    None is missing up to the revision `through`. If `next_key` is set, the page also has the changes to lower keys in
    the revision `through + 1`.
    """

    changes: Sequence[KeyChange]
    through: int
    next_key: bytes = b""
    orders: Mapping[int, bytes] = MappingProxyType({})
    """The encoded order of the writes of each revision in which it differs from that of the keys (`write_order.py`)."""


def changes_of(created: Iterable[Row], ended: Iterable[PastFields]) -> list[KeyChange]:
    """Return the changes that created and ended these rows, in order."""
    previous = {(past[END], past[0]): past for past in ended}
    take = previous.pop
    changes: list[KeyChange] = [(row[MOD], row[0], row, take((row[MOD], row[0]), None)) for row in created]
    changes += [(revision, key, None, past) for (revision, key), past in previous.items()]
    changes.sort()  # The places differ, so rows are never compared.
    return changes


def change_bytes(change: KeyChange, *, prev: bool) -> int:
    """Return what a change counts for in a page, with or without its previous row."""
    _, key, row, past = change
    size = CHANGE_OVERHEAD_BYTES + len(key) + (len(row[1]) if row else 0)
    return size + len(key) + len(past[1]) if prev and past else size


def page_of(
    changes: Iterable[KeyChange], query: ChangeQuery, bytes_max: int, cutoff: Place | None = None
) -> ChangePage:
    """Return the first page of `changes`, which must be in order and within the query's keys and revisions.

    If only the changes before some place are known, `cutoff` is that place. The first change is returned even if it
    exceeds `bytes_max`, so that paging makes progress.
    """
    page: list[KeyChange] = []
    size = 0
    puts = query.puts
    deletes = query.deletes
    prev = query.prev
    for change in changes:
        if puts if change[2] else deletes:
            size += change_bytes(change, prev=prev)
            if size > bytes_max and page:
                cutoff = change[:2]
                break
            page.append(change)
    if cutoff is None:
        return ChangePage(page, query.through)
    revision, key = cutoff
    if (page[0][0] if page else query.after + 1) == revision:
        return ChangePage(page, revision - 1, key)
    while page and page[-1][0] == revision:
        page.pop()
    return ChangePage(page, revision - 1)
