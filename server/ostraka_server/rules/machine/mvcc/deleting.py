"""Finds and removes the rows of a delete or a lease, and enforces the limits of a delete.

The limits are part of the entry format and not configurable, because all replicas must reject the same deletes.

Rule 1. Below feature level 11, a delete reads all its rows with their values, in one step.
Rule 2. From level 11 on, an entry does so for one step's worth of rows. A delete that does not fit in that step is
*large*. It is found and removed in further steps, which read no values unless the request returns them.
Rule 3. No result depends on whether a delete is large, or on the budget of a step.
Rule 4. The limits of `prev_kv` count the rows of range deletes. Single keys count only at level 11, as
`level_11_deletes.py` describes. Their number is bounded by the operations of a transaction.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from ostraka.v1 import common_pb2
from ostraka.v1.kv_pb2 import DeleteRequest
from ostraka_server.base.levels import Level
from ostraka_server.base.values import END, KEY, ORDER_KEY, Bounds, Row
from ostraka_server.rules.commands.bounds import key_bounds
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.machine.mvcc.budget import ScanBudget
from ostraka_server.rules.machine.mvcc.changed_keys import ChangedKeys
from ostraka_server.rules.machine.mvcc.changes import Place
from ostraka_server.rules.machine.mvcc.layers import Layers
from ostraka_server.rules.machine.mvcc.level_11_deletes import Exemption
from ostraka_server.rules.machine.mvcc.overlay import PAST_OVERHEAD_BYTES, ROW_OVERHEAD_BYTES
from ostraka_server.rules.machine.mvcc.range_scan import response_bytes
from ostraka_server.rules.machine.mvcc.rows import Rows
from ostraka_server.rules.machine.mvcc.stepwise import Steps, in_parts
from ostraka_server.rules.machine.mvcc.walk import Walk
from ostraka_server.rules.machine.state_digest import StateDigest

DELETE_KEYS_MAX = 300_000
"""The maximum number of keys in one delete, in all deletes of a transaction, or in one lease, from level 11 on."""

KEY_UNIT_BYTES = 256
"""A key counts towards `DELETE_KEYS_MAX` once for each started unit of this size, which bounds the memory."""

DELETE_BYTES_MAX = 16 << 20
"""Below level 11, the maximum estimated memory of the same rows with their values. That is at most 24,000 keys."""

DELETE_PREV_BYTES_MAX = 3 << 20
"""The maximum size of the rows returned by a delete with prev_kv. A larger response would not fit in a message."""

DELETE_PREV_KEYS_MAX = 25_000
"""The maximum number of those rows, because a response is encoded in one step."""

STEP_KEYS = 2048
"""The number of rows that one step finds or removes, which takes about 10 ms. It is not part of the entry format."""

_ROW_COST = 4096
"""Reading a row takes about as long as reading this many bytes of a value. It is not part of the entry format."""


class RowsToDelete(NamedTuple):
    """The rows that a delete removes, in key order. Those of a large delete may lack their values."""

    rows: Sequence[Row]
    is_large: bool = False


class DeleteAllowance:
    """The remaining limits for the deletes of one command. They decide its result, so only existing rows count."""

    __slots__ = ("bytes", "keys", "returned_bytes", "returned_keys")

    def __init__(self, bytes_max: int, keys_max: int = 0) -> None:
        """Set the limits. A `keys_max` of 0 stands for `DELETE_KEYS_MAX`."""
        self.bytes = bytes_max
        """The bytes left for values that updates rewrite and, unless large deletes are allowed, for deleted rows."""
        self.keys = keys_max or DELETE_KEYS_MAX
        """The `key_units` that are left."""
        self.returned_keys = DELETE_PREV_KEYS_MAX
        self.returned_bytes = DELETE_PREV_BYTES_MAX
        """Unlike the other limits, this one starts again with each delete."""

    def charge(self, rows: Sequence[Row]) -> Rejected | None:
        """Charge rows that do not count toward the limits of `prev_kv`. Return an error if they are too many."""
        self.keys -= sum([key_units(row.key) for row in rows])
        return _TOO_MANY_KEYS if self.keys < 0 else None

    def charge_returned(self, rows: Sequence[Row]) -> Rejected | None:
        """Charge rows that count toward the limits of `prev_kv`. Return an error if a limit is exceeded."""
        # Each row is checked, because the limit that is exceeded first must not depend on the size of a part.
        for row in rows:
            self.keys -= key_units(row.key)
            self.returned_keys -= 1
            self.returned_bytes -= response_bytes(row)
            if self.returned_bytes < 0 or self.returned_keys < 0:
                return _TOO_MUCH_RETURNED
            if self.keys < 0:
                return _TOO_MANY_KEYS
        return None


class Deleter:
    """Finds and removes rows for the entry that is being applied. Only `remove` changes them.

    A delete has two phases, so that one which exceeds a limit changes nothing. `find` (for a request) or `find_keys`
    (for a lease) collects the rows, and `remove` deletes them. An entry with a large delete ends with `changed_keys`.

    Two budgets are involved. A `DeleteAllowance` belongs to one command, and decides whether it is rejected.
    `_first_step_left` is shared by the whole entry, and decides only whether a delete is large. Once it is spent,
    `find` treats even the delete of a single key as large.
    """

    def __init__(self, layers: Layers) -> None:
        self._layers = layers
        self.begin_entry(Level.FIRST, may_pause=False)

    def begin_entry(self, level: int, *, may_pause: bool) -> None:
        """Start the first step of an entry. A group that may not pause keeps the rules below feature level 11."""
        self.allows_large = may_pause and level >= Level.LARGE_DELETES
        # Only level 11 has a budget that decides which single deletes count toward the limits of `prev_kv`.
        self._exemption = Exemption() if self.allows_large and level < Level.EXEMPT_SINGLE_DELETES else None
        self.has_removed_large = False
        """Whether the entry has removed the rows of a large delete."""
        self.found_rows = 0
        """The number of rows that the entry has collected in steps."""
        self._removed: list[Row] = []  # The rows of large deletes are kept until `changed_keys` frees them in steps.
        self._first_step_left = STEP_KEYS * _ROW_COST
        """The work that is left in the entry's first step, in bytes of values. A row costs `_ROW_COST` more."""

    def flushing_bytes(self, keys_over: int) -> int:
        """Return the memory of the large deletes that are being flushed, or 0 unless they exceed `keys_over` keys."""
        overlay = self._layers.flushing
        if overlay is None or overlay.large_deletes <= keys_over:
            return 0
        return overlay.large_delete_bytes

    def find(self, rows: Rows, request: DeleteRequest, allowance: DeleteAllowance) -> Steps[RowsToDelete | Rejected]:
        """Return the rows that the request deletes and charge them to `allowance`, or return an error."""
        if not self.allows_large:
            return _find_with_values(rows, request, allowance)

        # The limits that apply follow from the request and the level, before any budget chooses how to read the rows.
        # `limits_returned` is whether the rows also count toward the limits of `prev_kv`.
        limits_returned = request.prev_kv and bool(request.range_end)
        if self._exemption is not None:
            limits_returned = limits_returned or (request.prev_kv and self._exemption.has_ended)
            yield from self._exemption.charge_delete(rows, request)

        if request.range_end or limits_returned or self._first_step_left <= 0:
            return (yield from self._find_in_steps(rows, request, allowance, limits_returned=limits_returned))

        # This is the common case: a single key, which fits in the first step.
        row = rows.get(request.key)
        if row is None:
            return _NOTHING
        self._first_step_left -= len(row.value)
        return allowance.charge((row,)) or RowsToDelete((row,))

    def _find_in_steps(
        self, rows: Rows, request: DeleteRequest, allowance: DeleteAllowance, *, limits_returned: bool
    ) -> Steps[RowsToDelete | Rejected]:
        """Implement `find` for a delete that may be large. It is large if any keys remain after the first step."""
        start, end = key_bounds(request.key, request.range_end)
        part, next_key = yield from self._read_in_first_step(rows, start, end)
        if next_key is not None and not request.prev_kv:  # With prev_kv, a much lower limit ends the search early.
            has_too_many = yield from _has_more_keys(rows, (next_key, end), allowance.keys - len(part))
            if has_too_many:
                return _TOO_MANY_KEYS

        walk = None if next_key is None else Walk((next_key, end), values=request.prev_kv, keys=STEP_KEYS)
        found: list[Row] = []
        charge = allowance.charge_returned if limits_returned else allowance.charge
        allowance.returned_bytes = DELETE_PREV_BYTES_MAX
        while True:
            found += part
            rejected = charge(part)
            if rejected is not None:
                return rejected
            if walk is None or walk.rest is None:
                return RowsToDelete(tuple(found), is_large=walk is not None)
            yield
            part = walk.read(rows, ScanBudget(STEP_KEYS))
            self.found_rows += len(part)

    def _read_in_first_step(
        self, rows: Rows, start: bytes, end: bytes | None
    ) -> Steps[tuple[Sequence[Row], bytes | None]]:
        """Read as much of a range as fits in the first step. Also return the key at which to continue, if any."""
        part: list[Row] = []
        bytes_left = self._first_step_left
        if bytes_left <= 0:
            return part, start

        # There is no window until the overlays have been indexed, which may take several steps.
        while (window := rows.window(start, end, STEP_KEYS + 1, bytes_left, values=True, descending=False)) is None:
            yield

        # The scan stops at the window's edge, so that it has to skip only a bounded number of deleted keys.
        next_key = window.edge
        with rows.scan(start, next_key or end, values=True) as scanned:
            for row in scanned:
                if bytes_left <= 0:
                    next_key = row.key
                    break
                part.append(row)
                bytes_left -= _ROW_COST + len(row.value)
        self._first_step_left = bytes_left
        return part, next_key

    def find_keys(self, keys: Sequence[bytes], size: int) -> Steps[RowsToDelete]:
        """Return the rows of those of the sorted `keys` that exist. `size` is the sum of their `deleted_bytes`."""
        cost = len(keys) * _ROW_COST + size
        if self._exemption is not None:
            self._exemption.charge_lease(len(keys), size)
        if not self.allows_large or not keys or cost <= self._first_step_left:
            self._first_step_left -= cost
            return RowsToDelete([row for row in map(self._layers.get, keys) if row is not None])

        found: list[Row] = []
        for part in _parts(keys, _lease_step_keys()):
            yield
            found += self._layers.find(part)
            self.found_rows += len(part)
        return RowsToDelete(found, is_large=True)

    def remove(self, found: RowsToDelete, revision: int, digest: StateDigest) -> Steps[None]:
        """Delete one or more rows at `revision`. Their keys must be detached from their leases only afterwards."""
        digest.begin_delete(revision, len(found.rows))
        if not found.is_large:
            digest.deleted(found.rows)
            self._layers.delete(found.rows, revision)
            return

        self.has_removed_large = True
        for part in _parts(found.rows, STEP_KEYS):
            yield
            digest.deleted(part)
            self._layers.delete_unread(part, revision)
            self._removed += part

    def changed_keys(self, after: int) -> Steps[list[ChangedKeys]]:
        """Free the rows of large deletes, and return all keys that the entry has put or deleted.

        `after` is the revision before the entry.
        """
        # Freeing all rows of a large delete together would block the event loop.
        while self._removed:
            yield
            del self._removed[-STEP_KEYS:]

        changed: list[ChangedKeys] = []
        all_puts: set[Place] = set()
        for rows in _parts(self._layers.written, STEP_KEYS):
            yield
            puts = [(row.mod_revision, row.key) for row in rows]
            all_puts.update(puts)
            changed.append(ChangedKeys(puts, are_deletes=False))

        for versions in _parts(self._layers.ended_after(after), STEP_KEYS):
            yield
            ended = [(past[END], past[KEY]) for past in versions if past[KEY] != ORDER_KEY]
            # A version that ended without a put at the same revision was deleted.
            deletes = [place for place in ended if place not in all_puts]
            if deletes:
                changed.append(ChangedKeys(deletes, are_deletes=True))
        return changed


def in_lease_steps[T](items: Iterable[T], work: Callable[[list[T]], object]) -> Steps[None]:
    """Call `work` with as many leases or attached keys at a time as one step can change."""
    return in_parts(items, _lease_step_keys(), work)


def parts_to_detach(found: RowsToDelete) -> Iterator[list[bytes]]:
    """Yield the keys of a delete in parts that take one step each, even if every key has a lease of its own."""
    for part in _parts(found.rows, _lease_step_keys()):
        yield [row.key for row in part]


def _lease_step_keys() -> int:
    """Return the number of leases or attached keys that one step handles, which is at least 1."""
    return STEP_KEYS // 2 + 1


def _parts[T](items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    return (items[first : first + size] for first in range(0, len(items), size))


def _has_more_keys(rows: Rows, bounds: Bounds, keys_max: int) -> Steps[bool]:
    """Return whether a range has more than `keys_max` keys. Counting them is much cheaper than reading their rows."""
    walk = Walk(bounds, keys=STEP_KEYS)
    while walk.rest is not None and keys_max >= 0:
        yield
        walk.expect(STEP_KEYS)
        keys_max -= walk.count(rows, ScanBudget(STEP_KEYS))
    return keys_max < 0


def _find_with_values(rows: Rows, request: DeleteRequest, allowance: DeleteAllowance) -> RowsToDelete | Rejected:
    """Find the rows of a delete in one step, under the limits that apply below feature level 11."""
    if not request.range_end:
        row = rows.get(request.key)
        if row is None:
            return _NOTHING
        allowance.bytes -= deleted_bytes(row.key, row.value)
        return RowsToDelete((row,)) if allowance.bytes >= 0 else _OLDER_TOO_MUCH_MEMORY

    found = []
    response_size = 0
    with rows.scan(*key_bounds(request.key, request.range_end), values=True) as scanned:
        for row in scanned:
            allowance.bytes -= deleted_bytes(row.key, row.value)
            if request.prev_kv:
                response_size += response_bytes(row)
            if response_size > DELETE_PREV_BYTES_MAX:
                return _OLDER_TOO_MUCH_RETURNED
            if allowance.bytes < 0:
                return _OLDER_TOO_MUCH_MEMORY
            found.append(row)
    return RowsToDelete(tuple(found))


def key_units(key: bytes) -> int:
    """Return how many times a key counts towards `DELETE_KEYS_MAX`."""
    return (len(key) + KEY_UNIT_BYTES - 1) // KEY_UNIT_BYTES


def deleted_bytes(key: bytes, value: bytes) -> int:
    """Estimate the memory that a deleted row takes until its deletion is written to the checkpoint on disk."""
    return ROW_OVERHEAD_BYTES + PAST_OVERHEAD_BYTES + len(key) + len(value)


_NOTHING = RowsToDelete(())
_TOO_MUCH_RETURNED = Rejected(
    common_pb2.TOO_LARGE,
    f"the deleted keys and values to return exceed {DELETE_PREV_BYTES_MAX} bytes or {DELETE_PREV_KEYS_MAX} keys: "
    "delete a smaller range, or do not set prev_kv",
)
_TOO_MANY_KEYS = Rejected(
    common_pb2.TOO_LARGE,
    f"one request can delete at most {DELETE_KEYS_MAX} keys in a shard (DELETE_KEYS_MAX), and a key of more than "
    f"{KEY_UNIT_BYTES} bytes counts as several: read a page of keys, delete the range that it covers, and repeat until "
    "no keys are left",
)

# Sessions replicate errors, so these two must keep the wording of the releases below level 11.
_OLDER_TOO_MUCH_RETURNED = Rejected(
    common_pb2.TOO_LARGE,
    f"the deleted keys and values to return exceed {DELETE_PREV_BYTES_MAX} bytes: delete a smaller range, or do "
    "not set prev_kv",
)
_OLDER_TOO_MUCH_MEMORY = Rejected(
    common_pb2.TOO_LARGE,
    f"the keys to delete in one request need more than {DELETE_BYTES_MAX} bytes of memory with their values (about "
    "20,000 small keys): read a page of keys, delete the range that it covers, and repeat until no keys are left",
)
