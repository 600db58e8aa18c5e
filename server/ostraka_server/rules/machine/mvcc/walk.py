"""Reads, counts or sums a key range in steps whose work is bounded, whatever the shard and its history contain.

A step must also be short if it finds nothing, because a read may skip any number of deleted keys, later writes and old
versions. The range is therefore divided into *windows* by what is stored, not by what is returned.

Rule 1. A window has a bounded number of keys and bytes in the checkpoint's current rows and in each overlay.
Rule 2. At a past revision, a walk first reads these layers, and then searches the checkpoint's history for the same
keys, one block per step. A flush moves a version in the same direction, so the walk cannot miss it.
Rule 3. No step leaves a cursor of the store open. The finished part is a prefix or a suffix of the range, so the next
step needs only the rows of the same revision.
Rule 4. Each value may need a read from the disk, so a step also ends when it has taken too long.
Rule 5. The changes of revisions ahead of a past one are found last, and only for the keys that a search covers.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import chain
from math import inf
from typing import Any
from weakref import proxy

from ostraka._protocol import row_sum
from ostraka.v1.common_pb2 import RevisionRange
from ostraka_server.base.values import (
    CHECKSUMS,
    END,
    KEY,
    VALUE,
    Bounds,
    KeyFilter,
    PastFields,
    Row,
    RowSum,
    Values,
    Window,
    divide,
    row_of,
)
from ostraka_server.rules.machine.mvcc.budget import BLOCK_COST_ROWS, ROW_COST, ROW_S, WINDOW_KEY_COST, ScanBudget
from ostraka_server.rules.machine.mvcc.change_scan import ChangeScan
from ostraka_server.rules.machine.mvcc.changes import ChangeQuery, KeyChange
from ostraka_server.rules.machine.mvcc.layers import Layers
from ostraka_server.rules.machine.mvcc.rows import Rows

FIRST_KEYS = 64
"""The number of keys in the first window, unless the caller knows better. Each later one is twice as large."""

WINDOW_ROWS_MAX = 4096
"""The maximum number of rows in a window that is read."""

WINDOW_KEYS_MAX = 8192
"""The maximum number of keys in a window that is only counted or summed."""

WINDOW_BYTES_MAX = 512 << 10
"""The maximum size of a window of either kind."""

TIMED_ROWS = 32
"""The number of rows after which a step looks at the clock."""

PAST_BYTES_MAX = 2 << 20
PAST_KEYS_MAX = 1 << 18
"""The maximum size of the rows, and the number of counted keys, for which the history is searched together.

Each search reads a block of every later run, so these are larger than a window.
"""


class RowsAt:
    """A view of the rows at `revision`, which must be neither compacted nor in the future."""

    def __init__(self, layers: Layers, revision: int) -> None:
        self.layers = layers
        self.revision = revision

    def get(self, key: bytes) -> Row | None:
        return self.layers.get_at(key, self.revision)

    def scan(
        self, start: bytes, end: bytes | None, *, values: Values, descending: bool = False
    ) -> AbstractContextManager[Iterator[Row]]:
        walk = Walk((start, end), values=values, descending=descending)
        return nullcontext(chain.from_iterable(walk.read(self, budget) for budget in walk.to_end()))

    def count(self, start: bytes, end: bytes | None) -> int:
        walk = Walk((start, end))
        return sum(walk.count(self, budget) for budget in walk.to_end())

    def window(
        self, start: bytes, end: bytes | None, keys_max: int, bytes_max: int, *, values: Values, descending: bool
    ) -> Window | None:
        return self.layers.window(start, end, keys_max, bytes_max, values=values, descending=descending)

    def now(self) -> float:
        return self.layers.now()


class RowsAhead(RowsAt):
    """A view of the rows at `revision`, with the changes of some later revisions. The last change of a key applies."""

    def __init__(
        self,
        layers: Layers,
        revision: int,
        ahead: Sequence[RevisionRange],
        scan_changes: Callable[[ChangeQuery, int], ChangeScan],
    ) -> None:
        super().__init__(layers, revision)
        self.ahead = ahead
        self.scan_changes = scan_changes
        self.extra_lookups = 0
        """The number of times that `get` has searched the history because of `ahead`."""

    def get(self, key: bytes) -> Row | None:
        unchanged_after = inf  # The key has not changed in the ranges after this revision.
        for revisions in reversed(self.ahead):
            if revisions.after >= unchanged_after:
                continue
            self.extra_lookups += 1
            row = self.layers.get_at(key, revisions.through)
            if row is None:
                self.extra_lookups += 1
                if self.layers.get_at(key, revisions.after) is not None:
                    return None
            elif row.mod_revision > revisions.after or row.mod_revision <= self.revision:
                return row
            else:
                unchanged_after = row.mod_revision
        return super().get(key)


class Walk:
    """The progress of reading, counting or summing one key range at one revision.

    Call `read`, `count` or `sum` until `rest` is None. Each call is one step, and must get rows of the same revision.
    Entries may be applied and flushed between the steps.

    On the current rows, a step handles one window. At a past revision (`RowsAt`), the walk is a series of *searches*.
    Each is a generator (`_read_past` or `_count_past`) that takes several steps:

    1. It reads some windows from the front of `rest`, and records their keys as `_searched`.
    2. It adds the history's versions of those keys. If a read finds too many, it shortens `_searched`.
    3. Its last step returns the whole result, and removes `_searched` from `rest`. The earlier steps return nothing.

    An *edge* is a key that divides a range into the part that is read first and the remainder. In both directions, the
    edge itself belongs to the upper part. An edge of None leaves no remainder.
    """

    def __init__(
        self,
        bounds: Bounds | None,
        *,
        values: Values = False,
        descending: bool = False,
        keys: int = FIRST_KEYS,
        key_filter: KeyFilter | None = None,
    ) -> None:
        """Set up a walk. `keys` is the number of rows that the caller expects to need.

        With `key_filter`, `read` skips the other keys, except for some that only the history has.
        """
        self._key_filter = key_filter
        self.rest = bounds
        """The part of the range whose rows have not been returned or counted yet, or None once the walk has ended."""
        self._values = values
        self._descending = descending
        self._window_keys = keys  # The number of keys that the next window covers.
        self._past_keys = keys  # The number of keys that the next search at a past revision covers.
        self._budget = ScanBudget(0)
        self._search: Generator[None, None, Any] | None = None
        """The steps that are in progress at a past revision."""
        self._layers: Layers | None = None
        """The layers that `_search` reads."""
        self._searched: Bounds = b"", None
        """The keys that `_search` covers."""
        self._examined = 0
        """The number of keys in the windows of `_search`."""

    def read(self, rows: Rows, budget: ScanBudget) -> Sequence[Row]:
        """Take one step, and return the next rows. There may be none."""
        assert self.rest is not None, "the walk has ended"
        self._budget = budget
        if isinstance(rows, RowsAt):
            found: Sequence[Row] = self._step_search(Walk._read_past, rows) or ()
        else:
            self._search = None
            found, self.rest = self._read_window(rows, self.rest)
        return found

    def count(self, rows: Rows, budget: ScanBudget) -> int:
        """Take one step, and return the number of keys that it has added to the count."""
        assert self.rest is not None, "the walk has ended"
        self._budget = budget
        if isinstance(rows, RowsAt):
            counted: RowSum | None = self._step_search(Walk._count_past, rows)
            return 0 if counted is None else counted.keys

        self._search = None
        window, self.rest = self._next_window(rows, self.rest, counts=True)
        # The store counts much faster than Python could load the rows.
        return 0 if window is None else rows.count(*window)

    def sum(self, rows: Rows, budget: ScanBudget) -> RowSum:
        """Take one step, and return what it has added to the row sum. The walk's `values` must be `CHECKSUMS`."""
        assert self.rest is not None, "the walk has ended"
        assert self._values is CHECKSUMS
        self._budget = budget
        if isinstance(rows, RowsAt):
            return self._step_search(partial(Walk._count_past, sums=True), rows) or RowSum()

        assert isinstance(rows, Layers), "the rows of a transaction cannot be summed"
        self._search = None
        window, self.rest = self._next_window(rows, self.rest, counts=True)
        if window is None:
            return RowSum()
        total, _ = rows.sum_at(*window, None)
        return total

    def expect(self, keys: int) -> None:
        """Read at most `keys` keys next, because the caller needs only a few more rows. Later windows grow again."""
        self._window_keys = min(self._window_keys, keys)
        self._past_keys = min(self._past_keys, keys)

    def to_end(self) -> Iterator[ScanBudget]:
        """Yield an unlimited budget for each remaining step."""
        budget = ScanBudget.unlimited()
        while self.rest is not None:
            yield budget

    def _divide(self, bounds: Bounds, edge: bytes | None) -> tuple[Bounds, Bounds | None]:
        return divide(bounds, edge, descending=self._descending)

    def _edge_after(self, key: bytes) -> bytes:
        """Return the edge at which `key` is the last finished key, in the direction of the walk."""
        return key if self._descending else key + b"\0"

    def _next_window(self, rows: Rows, rest: Bounds, *, counts: bool) -> tuple[Bounds | None, Bounds | None]:
        """Divide `rest` into a window that suits the budget and the remaining keys, and charge the budget.

        The window is None if the step was spent on indexing an overlay. The second result is None if no keys remain.
        """
        keys_max = WINDOW_KEYS_MAX if counts else WINDOW_ROWS_MAX
        key_cost = WINDOW_KEY_COST if counts else ROW_COST
        affordable_keys = max(0, self._budget.left) // key_cost + 1
        keys = min(self._window_keys, keys_max, affordable_keys)
        window = rows.window(*rest, keys, WINDOW_BYTES_MAX, values=self._values, descending=self._descending)
        self._budget.charge_window(window)
        if window is None:
            return None, rest
        self._examined += window.keys + window.changes

        # The next window is twice as large, unless it would then have too many bytes.
        is_small = 2 * window.size <= WINDOW_BYTES_MAX
        self._window_keys = min(2 * self._window_keys, keys_max) if is_small else max(1, window.keys)
        return self._divide(rest, window.edge)

    def _read_window(self, rows: Rows, rest: Bounds) -> tuple[list[Row], Bounds | None]:
        """Return the first rows of `rest`, except those in the checkpoint's history, and the remaining keys."""
        key_filter = self._key_filter
        window, beyond = self._next_window(rows, rest, counts=key_filter is not None)
        if window is None:
            return [], beyond

        values = self._values
        descending = self._descending
        scan: AbstractContextManager[Iterator[Row]]
        if isinstance(rows, RowsAt):
            scan = rows.layers.scan(
                *window, values=values, descending=descending, revision=rows.revision, key_filter=key_filter
            )
        elif isinstance(rows, Layers):
            scan = rows.scan(*window, values=values, descending=descending, key_filter=key_filter)
        else:
            scan = rows.scan(*window, values=values, descending=descending)

        found: list[Row] = []
        size = 0
        began = rows.now()
        deadline = began + max(0.0, self._budget.seconds_left)
        with scan as scanned:
            for number, row in enumerate(scanned, 1):
                found.append(row)
                size += len(row.key) + len(row.value)  # The window ignores the overlays' sizes, and may be an estimate.
                if size > WINDOW_BYTES_MAX or (number % TIMED_ROWS == 0 and rows.now() > deadline):
                    _, beyond = self._divide(rest, self._edge_after(row.key))
                    break

        # A slow read is charged by its duration. Even without a result, the queries cost as much as a row.
        duration_in_rows = int((rows.now() - began) / ROW_S)
        self._budget.charge_rows(max(1, len(found), duration_in_rows))
        self._budget.charge_bytes(size)
        return found, beyond

    def _step_search(self, search: Callable[[Walk, RowsAt, Bounds], Generator[None, None, Any]], rows: RowsAt) -> Any:
        """Take one step of a search at a past revision, and start `search` if none is in progress.

        The last step moves `rest` past the searched keys, and returns the search's result. The others return None.
        """
        assert self.rest is not None
        if self._search is None or rows.layers is not self._layers:  # A snapshot may have replaced the machine.
            # With a strong reference, an abandoned search and its rows would wait for the cyclic garbage collector.
            # A method of the proxy is bound to the walk itself, so a search calls generators as `Walk.name(self)`.
            self._search = search(proxy(self), rows, self.rest)
            self._layers = rows.layers
            self._examined = 0
        try:
            return next(self._search)
        except StopIteration as stop:
            self._search = None
            self._past_keys = min(2 * self._past_keys, PAST_KEYS_MAX)
            searched_start, searched_end = self._searched
            _, self.rest = self._divide(self.rest, searched_start if self._descending else searched_end)
            return stop.value

    def _cover(self, whole: Bounds, rest: Bounds | None) -> None:
        """Let the search cover the keys of `whole` that precede `rest`."""
        edge = None
        if rest is not None:
            rest_start, rest_end = rest
            edge = rest_end if self._descending else rest_start
        self._searched, _ = self._divide(whole, edge)

    def _read_past(self, rows: RowsAt, whole: Bounds) -> Generator[None, None, list[Row]]:
        """Return the first rows of `whole` at a past revision. `_searched` then has the keys that they cover."""
        found: dict[bytes, Row] = {}
        rows_max = min(self._past_keys, WINDOW_ROWS_MAX)
        size = 0
        rest: Bounds | None = whole
        while rest is not None and self._examined < rows_max and size < PAST_BYTES_MAX:
            batch, rest = self._read_window(rows, rest)
            found.update((row.key, row) for row in batch)
            size += sum([len(row.key) + len(row.value) for row in batch])
            yield

        # The history is searched last, because a flush moves versions there from the layers that were just read.
        self._cover(whole, rest)
        blocks = Walk._old_versions(self, rows, ended_by=inf)
        start, end = whole
        is_one_key = end == start + b"\0"
        while not (is_one_key and found):  # A key has only one version at a revision, so finding it ends the search.
            versions = next(blocks, None)
            if versions is None:
                break
            for past in versions:
                found.setdefault(past[KEY], row_of(past[:END]))
                size += len(past[KEY]) + len(past[VALUE])
            # The history may have any number of keys that the windows lacked, because they were deleted later.
            if len(found) > 2 * rows_max or size > 2 * PAST_BYTES_MAX:
                found, size = self._shorten(found, rows_max)
            yield

        for changes in Walk._changes_ahead(self, rows):
            for _, key, row, _ in changes:
                if row is None:
                    found.pop(key, None)
                else:
                    found[key] = row if self._values else row._replace(value=b"")
                    size += len(key) + len(found[key].value)
            if len(found) > 2 * rows_max or size > 2 * PAST_BYTES_MAX:
                found, size = self._shorten(found, rows_max)
            yield
        return sorted(found.values(), reverse=self._descending)

    def _changes_ahead(self, rows: RowsAt) -> Iterator[Sequence[KeyChange]]:
        """Yield the changes to `_searched` in the revisions ahead of the rows, in order and one step at a time."""
        if not isinstance(rows, RowsAhead):
            return
        for revisions in rows.ahead:
            after, from_key = revisions.after, b""
            while after < revisions.through:
                query = ChangeQuery(*self._searched, after, revisions.through, from_key)
                scan = rows.scan_changes(query, PAST_BYTES_MAX)
                while (page := scan.advance(self._budget)) is None:
                    yield ()
                self._budget.charge_rows(BLOCK_COST_ROWS + len(page.changes))
                yield page.changes
                after, from_key = page.through, page.next_key

    def _shorten(self, found: dict[bytes, Row], rows_max: int) -> tuple[dict[bytes, Row], int]:
        """Return the first of the rows and their size, and end the search after them."""
        kept = {}
        size = 0
        for key in sorted(found, reverse=self._descending):
            row = found[key]
            kept[key] = row
            size += len(key) + len(row.value)
            if len(kept) >= rows_max or size >= PAST_BYTES_MAX:
                self._searched, _ = self._divide(self._searched, self._edge_after(key))
                break
        return kept, size

    def _count_past(self, rows: RowsAt, whole: Bounds, *, sums: bool = False) -> Generator[None, None, RowSum]:
        """Count the first keys of `whole`. With `sums`, also compute their row sum."""
        total = RowSum()
        checkpoint_revision = None
        rest: Bounds | None = whole
        while rest is not None and self._examined < self._past_keys:
            window, beyond = self._next_window(rows, rest, counts=True)
            if window is not None:
                if sums:
                    part, latest_checkpoint_revision = rows.layers.sum_at(*window, rows.revision)
                else:
                    count, latest_checkpoint_revision = rows.layers.count_at(*window, rows.revision)
                    part = RowSum(count)
                # A count lacks the versions that ended by the checkpoint's revision, and the history is searched for
                # one such revision. If a flush has changed it, this window is therefore left to the next search.
                if checkpoint_revision is not None and latest_checkpoint_revision != checkpoint_revision:
                    break
                total = total.plus(part)
                checkpoint_revision = latest_checkpoint_revision
                rest = beyond
            yield

        assert checkpoint_revision is not None
        self._cover(whole, rest)
        for changes in Walk._changes_ahead(self, rows):
            if changes:  # Only the keys themselves show what these changes add to the count.
                assert not sums, "rows with revisions ahead cannot be summed"
                self._examined = 0
                self._past_keys = min(self._past_keys, WINDOW_ROWS_MAX)
                return RowSum(len((yield from Walk._read_past(self, rows, whole))))
            yield

        for versions in Walk._old_versions(self, rows, ended_by=checkpoint_revision):
            added = row_sum.sum_checksummed([past[:END] for past in versions]) if sums else 0
            total = total.plus(RowSum(len(versions), added))
            yield
        return total

    def _old_versions(self, rows: RowsAt, ended_by: float) -> Iterator[list[PastFields]]:
        """Yield the stored old versions that `_searched` and `ended_by` select, block by block and each only once.

        The history consists of *runs*. Each has the versions that ended in one span of revisions, in key order. The
        runs are read from the oldest to the newest, and a flush may merge them between two blocks.
        """
        revision = rows.revision
        values = self._values
        descending = self._descending
        yielded_through = revision  # The versions that ended by this revision have been yielded.
        run = revision  # The run that is being read. A run is named by its highest end revision.
        edge: bytes | None = None  # The key at which that run continues, or None between two runs.
        merged: list[tuple[int, bytes]] = []  # The runs that a flush has merged, and how far each had been read.

        while yielded_through < ended_by:
            rest: Bounds | None = self._searched
            if edge is not None:
                _, rest = self._divide(self._searched, edge)
            if rest is None:  # `_shorten` has ended the search before the edge, so this run has nothing more.
                yielded_through = run
                edge = None
                continue

            part = rows.layers.base.past_at(*rest, revision, yielded_through, values=values, descending=descending)
            if part is None:
                return
            self._budget.charge_rows(BLOCK_COST_ROWS + len(part.versions) // 2)
            self._budget.charge_bytes(part.size + sum([len(past[VALUE]) for past in part.versions]))

            if edge is not None and part.run != run:
                # A flush has merged the run into a later one, which must be read from its start.
                merged.append((run, edge))
                edge = None
                continue

            run = part.run
            edge = part.edge
            versions = [past for past in part.versions if yielded_through < past[END] <= ended_by]
            for merged_run, merged_edge in merged:
                versions = [past for past in versions if not self._was_read(past, merged_run, merged_edge)]
            yield versions
            if edge is None:
                yielded_through = run

    def _was_read(self, past: PastFields, run: int, edge: bytes) -> bool:
        """Return whether a version was in the part of `run` that the walk has read before it reached `edge`."""
        if past[END] > run:
            return False
        return past[KEY] >= edge if self._descending else past[KEY] < edge
