"""Finds the changes after a revision in a shard's history, which has no index by revision.

The scan visits the row versions in the key range, in steps, and keeps those that make up the earliest changes.

Rule 1. Flushes move a version from an overlay to the checkpoint, and there from the current rows to the old ones. The
scan visits these places in the same order, so it may see a version twice but never misses one.
Rule 2. No step leaves a cursor of the store open.
Rule 3. The scan holds at most about three pages. When it drops changes, it sets a cutoff and ignores all later ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

from ostraka_server.machine.mvcc.budget import ScanBudget
from ostraka_server.machine.mvcc.changes import (
    CHANGE_OVERHEAD_BYTES,
    ChangePage,
    ChangeQuery,
    KeyChange,
    Place,
    change_bytes,
    changes_of,
    page_of,
)
from ostraka_server.machine.mvcc.layers import Layers
from ostraka_server.machine.mvcc.overlay import Overlay
from ostraka_server.values import END, MOD, STORED, PastFields, Row, row_of

OVERLAY_KEYS_PER_STEP = OVERLAY_VERSIONS_PER_STEP = 64
"""The number of an overlay's keys, or of the old versions of one key, after which the scan checks its budget."""

STORED_KEYS_PER_QUERY = 1 << 14
"""The number of stored keys that one query examines, which takes about 3 ms if none of them has changed."""

BLOCK_COST_ROWS = 8
"""Reading a block of old versions takes about as long as reading this many current rows."""


class ChangeScan:
    """Produces one page of changes.

    Entries may be applied and flushed between its steps. The caller must abandon the scan if the shard splits, because
    the rows and leases of the child shard then disappear, or if compaction passes the query's first revision.
    """

    def __init__(self, layers: Layers, query: ChangeQuery, bytes_max: int, *, needs_checkpoint: bool) -> None:
        """Set up a scan. `needs_checkpoint` is false if the overlays hold all revisions that the query selects."""
        self._layers = layers
        self._query = query
        self._bytes_max = bytes_max
        self._budget = ScanBudget(0)
        self._created: dict[Place, Row] = {}
        self._ended: dict[Place, PastFields] = {}
        self._size = 0
        self._cutoff: Place = query.through + 1, b""
        self._is_truncated = False
        self._steps = self._scan(list(layers.overlays()), needs_checkpoint=needs_checkpoint)

    def advance(self, budget: ScanBudget) -> ChangePage | None:
        """Continue for as much work as `budget` allows. Return the page if it is complete, or else None."""
        self._budget = budget
        for _ in self._steps:
            if budget.is_spent:
                return None
        return page_of(self._changes(), self._query, self._bytes_max, self._cutoff if self._is_truncated else None)

    @property
    def _through(self) -> int:
        """The last revision that can still be part of the page."""
        return min(self._query.through, self._cutoff[0])

    def _scan(self, overlays: list[Overlay], *, needs_checkpoint: bool) -> Iterator[None]:
        while overlays:  # Each is removed from the list, so that its memory is freed once it has been flushed.
            yield from self._scan_overlay(overlays.pop())
        if needs_checkpoint:
            yield from self._scan_current_rows()
            yield from self._scan_old_versions()

    def _scan_overlay(self, overlay: Overlay) -> Iterator[None]:
        start, end, after = self._query[:3]
        while keys := list(islice(overlay.keys(start, end), OVERLAY_KEYS_PER_STEP)):
            for key in keys:
                row, ended = overlay.versions(key, after, self._through)
                if row is not None:
                    self._add_created(row)
                for first in range(0, len(ended), OVERLAY_VERSIONS_PER_STEP):
                    if ended[first][MOD] > self._through:
                        break
                    self._add_old(ended[first : first + OVERLAY_VERSIONS_PER_STEP])
                    yield
            self._budget.charge_rows(len(keys) // 2)
            start = keys[-1] + b"\0"
            yield

    def _scan_current_rows(self) -> Iterator[None]:
        start: bytes | None = self._query.start
        while start is not None:
            milestone = self._layers.base.milestone(start, self._query.end, STORED_KEYS_PER_QUERY)
            while start is not None:
                start = self._read_current_rows(start, milestone or self._query.end)
                yield
            if (start := milestone) is not None:
                self._budget.charge_count(2 * STORED_KEYS_PER_QUERY)
                yield

    def _read_current_rows(self, start: bytes, end: bytes | None) -> bytes | None:
        """Read changed rows until the budget is spent. Return the key at which to continue, or None at the end."""
        layers, budget = self._layers, self._budget
        with layers.base.scan_written(start, end, self._query.after, self._through) as batches:
            for batch in batches:
                for row in batch:
                    self._add_created(layers.leased(row))
                if budget.is_spent:
                    return batch[-1].key + b"\0"
        return None

    def _scan_old_versions(self) -> Iterator[None]:
        (start, end, after), cursor = self._query[:3], None
        while True:
            found, cursor = self._layers.base.past_changed(start, end, after, self._through, cursor)
            self._add_old(found)
            if cursor is None:
                return
            self._budget.charge_rows(BLOCK_COST_ROWS)
            yield

    def _add_old(self, versions: Sequence[PastFields]) -> None:
        """Add old versions. Each may belong to two changes: the one that wrote it and the one that ended it."""
        first, prev = self._query.first, self._query.prev
        for past in map(self._with_needed_value, versions):
            if first <= (place := (past[END], past[0])) < self._cutoff:
                self._ended[place] = kept = past if prev else (past[0], b"", *past[2:])
                self._grow(len(kept[0]) + len(kept[1]))
            self._add_created(row_of(past[:END]))

    def _with_needed_value(self, past: PastFields) -> PastFields:
        """Read the value of a version that a large delete has ended, if the page may include that value."""
        if past[1] is STORED:
            revisions = (past[MOD], past[END]) if self._query.prev else (past[MOD],)
            if any(self._query.first <= (revision, past[0]) < self._cutoff for revision in revisions):
                return past[0], self._layers.value_of(past), *past[2:]
        return past

    def _add_created(self, row: Row) -> None:
        self._budget.charge_row(row)
        if self._query.first <= (place := (row[MOD], row[0])) < self._cutoff:
            self._created[place] = row
            self._grow(len(row[0]) + len(row[1]))

    def _grow(self, size: int) -> None:
        """Count a version that was added, and drop the changes beyond the first page once there are many."""
        self._size += CHANGE_OVERHEAD_BYTES + size
        if self._size <= 3 * self._bytes_max:
            return
        self._size = 0
        for change in self._changes():
            if self._size >= self._bytes_max:
                self._cutoff, self._is_truncated = change[:2], True
                self._created = {place: row for place, row in self._created.items() if place < self._cutoff}
                self._ended = {place: past for place, past in self._ended.items() if place < self._cutoff}
                return
            self._size += change_bytes(change, prev=self._query.prev)

    def _changes(self) -> list[KeyChange]:
        return changes_of(self._created.values(), self._ended.values())
