"""The simplest implementation of `Base`, which keeps the checkpoint in dicts, and helpers for state machine tests."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from ostraka.v1.kv_pb2 import RangeRequest
from ostraka_server.base.values import (
    EMPTY_STATE,
    END,
    KEY,
    MOD,
    NO_LEASES,
    STORED,
    VALUE,
    Delta,
    KeyFilter,
    LeaseIds,
    MachineState,
    PastCursor,
    PastFields,
    PastPart,
    Row,
    Window,
    with_leases,
)
from ostraka_server.rules.commands.results import RangeResult, Result
from ostraka_server.rules.machine import Base, Machine, read
from ostraka_server.rules.machine.mvcc.cache import RowCache
from ostraka_server.rules.machine.mvcc.layers import Layers
from ostraka_server.rules.machine.mvcc.walk import RowsAt

LEASE = Row._fields.index("lease")


class DictBase:
    """A `Base` in memory. It counts its reads, so that tests can detect unnecessary ones."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Row] = {}
        self.past: dict[tuple[bytes, int], PastFields] = {}
        """The versions that have ended, by key and modification revision."""
        self.all_records: dict[bytes, bytes] = {}
        self.state: MachineState = EMPTY_STATE
        self.gets: list[bytes] = []
        self.cold_batches = 0
        self.prefetched: list[bytes] = []
        self.scans_open = self.rows_read = 0

    def get(self, key: bytes) -> Row | None:
        self.gets.append(key)
        return self.rows.get(key)

    def window(
        self, start: bytes, end: bytes | None, keys_max: int, bytes_max: int, *, values: bool, descending: bool = False
    ) -> Window:
        return window_of(_between(self.rows, start, end), keys_max, descending=descending)

    @contextmanager
    def scan(
        self,
        start: bytes,
        end: bytes | None,
        *,
        values: bool,
        descending: bool = False,
        leases: LeaseIds = NO_LEASES,
        through: int | None = None,
        key_filter: KeyFilter | None = None,
    ) -> Iterator[Iterator[Sequence[Row]]]:
        self.scans_open += 1
        keys = _between(self.rows, start, end)
        if key_filter is not None:
            keys = key_filter.select(keys)
        if through is not None:
            keys = [key for key in keys if self.rows[key].mod_revision <= through]
        if descending:
            keys.reverse()

        rows = self._read(self.rows, keys, leases)
        if not values:
            rows = (row._replace(value=b"") for row in rows)
        try:
            yield ((row,) for row in rows)  # Each batch has one row, so that `rows_read` is exact.
        finally:
            self.scans_open -= 1

    def count(self, start: bytes, end: bytes | None) -> tuple[int, int]:
        return len(_between(self.rows, start, end)), self.state.applied_slot

    def get_at(self, key: bytes, revision: int) -> Row | None:
        return self._at(revision).get(key)

    def past_at(
        self, start: bytes, end: bytes | None, revision: int, after_run: int, *, values: bool, descending: bool = False
    ) -> PastPart | None:
        """The whole history is one run and one block."""
        if after_run >= self.state.revision:
            return None
        alive = self._ended_since(revision)
        found = [alive[key] if values else (key, b"", *alive[key][2:]) for key in _between(alive, start, end)]
        return PastPart(self.state.revision, found, None, 0)

    def count_written(self, start: bytes, end: bytes | None, through: int) -> tuple[int, MachineState]:
        return sum(self.rows[key].mod_revision <= through for key in _between(self.rows, start, end)), self.state

    @contextmanager
    def scan_written(
        self, start: bytes, end: bytes | None, after: int, through: int
    ) -> Iterator[Iterator[Sequence[Row]]]:
        rows = self._read(self.rows, _between(self.rows, start, end))
        yield ((row,) for row in rows if after < row.mod_revision <= through)

    def past_changed(
        self,
        start: bytes,
        end: bytes | None,
        after: int,
        through: int,
        cursor: PastCursor | None,
        ended_by: int | None = None,
        values_after: int = 0,
    ) -> tuple[Sequence[PastFields], PastCursor | None]:
        within = (row for row in self.past.values() if row[KEY] >= start and (end is None or row[KEY] < end))
        return [row for row in within if after < row[MOD] <= through or after < row[END] <= through], None

    def log_span(self, after: int) -> int | None:
        return None

    def logged(
        self, start: bytes, end: bytes | None, after: int, through: int, cursor: int | None
    ) -> tuple[Sequence[Row], int | None]:
        raise AssertionError("this base has no change log")

    def find(self, keys: Sequence[bytes], leases: LeaseIds) -> Sequence[Row]:
        return with_leases((self.rows[key]._replace(value=b"") for key in keys if key in self.rows), leases)

    def prefetch(self, keys: Sequence[bytes]) -> Iterator[dict[bytes, Row | None]]:
        self.prefetched += keys
        for key in keys:
            yield {key: self.rows.get(key)}

    def value_sizes(self, keys: Sequence[bytes]) -> dict[bytes, int]:
        return {key: len(self.rows[key].value) for key in keys}

    def missing(self, key: bytes) -> Exception:
        return KeyError(key)

    def records(self) -> dict[bytes, bytes]:
        return dict(self.all_records)

    def write(self, delta: Delta) -> None:
        for row in delta.past:
            version = row
            if row[VALUE] is STORED:  # The delta refers to the current row, instead of repeating its fields.
                version = (*self.rows[row[KEY]][:LEASE], *row[LEASE:])
            self.past[row[KEY], row[MOD]] = version

        for key, row in delta.changes.items():
            if row is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = row._replace(lease=0)  # A store keeps the leases of current rows in records.
        for name, record in delta.records.items():
            if record is None:
                self.all_records.pop(name, None)
            else:
                self.all_records[name] = record
        self.state = delta.state

    def reclaim(self, compact_revision: int, blocks_max: int) -> bool:
        """Reclaim everything in one call."""
        self.past = {place: row for place, row in self.past.items() if row[END] > compact_revision}
        return False

    is_measuring = is_sweeping = False
    progress = None
    index_bytes = slack_bytes = size_bytes = used_bytes = wal_bytes = 0

    @property
    def garbage(self) -> DictBase:
        return self

    trimmer = scrub = garbage

    def measure(self) -> bool:
        return False

    @property
    def past_rows(self) -> int:
        return len(self.past)

    @property
    def level(self) -> int:
        return self.state.level

    def checkpoint(self) -> int:
        return self.state.applied_slot

    def _read(self, rows: Mapping[bytes, Row], keys: Iterable[bytes], leases: LeaseIds = NO_LEASES) -> Iterator[Row]:
        for key in keys:
            self.rows_read += 1
            is_current = rows[key] is self.rows.get(key)
            yield from with_leases([rows[key]], leases if is_current else NO_LEASES)

    def _at(self, revision: int) -> dict[bytes, Row]:
        ended = {key: Row(*row[:END]) for key, row in self._ended_since(revision).items()}
        return ended | {key: row for key, row in self.rows.items() if row.mod_revision <= revision}

    def _ended_since(self, revision: int) -> dict[bytes, PastFields]:
        """Return the versions that were current at a revision and have ended since, by key."""
        return {row[KEY]: row for row in self.past.values() if row[MOD] <= revision < row[END]}


def _between(rows: Mapping[bytes, object], start: bytes, end: bytes | None) -> list[bytes]:
    return sorted(key for key in rows if key >= start and (end is None or key < end))


def window_of(keys: Sequence[bytes], keys_max: int, *, descending: bool) -> Window:
    """Return the first window of a range that has these sorted keys."""
    if len(keys) <= keys_max:
        return Window(None, len(keys), 0)
    return Window(keys[-keys_max if descending else keys_max], keys_max, 0)


def stored_at(base: Base, revision: int) -> RowsAt:
    """Return a checkpoint's rows at a revision."""
    return RowsAt(Layers(base, RowCache()), revision)


def empty(*, cache_bytes_max: int = 1 << 20) -> Machine:
    return Machine(DictBase(), EMPTY_STATE, cache=RowCache(cache_bytes_max))


def apply(machine: Machine, payload: bytes) -> list[Result]:
    return machine.apply(machine.applied_slot + 1, payload)


def flush(machine: Machine, base: DictBase) -> None:
    delta = machine.begin_flush()
    assert delta is not None
    base.write(delta)
    machine.end_flush()


def ranged(
    machine: Machine, key: bytes = b"\0", range_end: bytes = b"\0", *, bytes_max: int = 1 << 30, **options: Any
) -> RangeResult:
    """Execute a RangeRequest on the current state. By default, it covers all keys."""
    return read(machine.rows, RangeRequest(key=key, range_end=range_end, **options), bytes_max)
