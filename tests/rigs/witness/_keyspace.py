"""The model of one shard: keys, revisions, ranges and transactions, as `ostraka.v1.KV` specifies them."""

import operator
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import Any, Final, NamedTuple

from tests.rigs.witness._requests import (
    Answer,
    Changed,
    Compare,
    Count,
    Delete,
    Done,
    Get,
    Operator,
    Put,
    Range,
    Request,
    Row,
    Txn,
)

_HOLDS: Final[dict[Operator, Callable[[Any, Any], bool]]] = {
    "==": operator.eq, "!=": operator.ne, ">": operator.gt, "<": operator.lt,
}  # fmt: skip

_INITIAL_REVISION: Final = 1


class _KeyChange(NamedTuple):
    first_state: int
    row: Row | None
    """The key's row from that state on, or None if the key was deleted."""


class Keyspace:
    """An in-memory reference model of one shard, through which `check_witness` replays the applied writes.

    It starts empty at revision 1, and keeps all past states readable.
    """

    def __init__(self) -> None:
        self._applied_count = 0
        self._revision = _INITIAL_REVISION
        self._has_raised_revision = False  # Whether the current command has incremented the revision.
        self._keys: list[bytes] = []  # Every key that ever existed, sorted.
        self._changes: dict[bytes, list[_KeyChange]] = {}  # The changes of each key, oldest first.
        self._first_state_by_revision = {_INITIAL_REVISION: 0}

    @property
    def revision(self) -> int:
        """The modelled shard's revision after all writes that have been applied so far."""
        return self._revision

    def is_read(self, request: Request) -> bool:
        """Return whether `request` is read-only. A transaction is read-only if both of its branches are."""
        if isinstance(request, Txn):
            return all(map(self.is_read, (*request.then, *request.otherwise)))
        return isinstance(request, Get | Range | Count)

    def apply(self, command: Request) -> Answer:
        """Apply the write `command` to the modelled shard, and return the result that a correct store would give."""
        assert not self.is_read(command), f"Keyspace.apply() accepts only writes; use read() for {command}"
        self._applied_count += 1
        self._has_raised_revision = False
        return self._execute(command)

    def _execute(self, request: Request) -> Answer:
        """Execute a request, or one operation of a transaction, on the model's latest state and return its result."""
        if isinstance(request, Put):
            return self._put(request)
        if isinstance(request, Delete):
            return self._delete(request)
        if isinstance(request, Txn) and not self.is_read(request):
            succeeded = self._all_hold(request.compares, self._applied_count)
            branch = request.then if succeeded else request.otherwise
            return Done(succeeded, tuple(map(self._execute, branch)))
        return self.read(request, self._applied_count)

    def read(self, request: Request, index: int) -> Answer:
        """Return the result of the read-only `request` in the state after `index` commands."""
        if isinstance(request, Txn):
            succeeded = self._all_hold(request.compares, index)
            branch = request.then if succeeded else request.otherwise
            return Done(succeeded, tuple(self.read(operation, index) for operation in branch))
        if isinstance(request, Get):
            return self._row(request.key, index)
        assert isinstance(request, Range | Count), f"Keyspace.read() accepts only reads; use apply() for {request}"
        rows = self._rows(request.start, request.end, index)
        if isinstance(request, Count):
            return sum(1 for _ in rows)
        found = islice(rows, request.limit)
        return tuple(replace(row, value=b"") if request.keys_only else row for row in found)

    def since(self, request: Request, answer: Answer) -> int:
        """Return the number of writes that must have been applied before the read `request` could return `answer`.

        This is the first state with the newest revision in `answer`, or a number beyond the last state if none has it.
        """
        return self._first_state_by_revision.get(_newest_revision(answer), self._applied_count + 1)

    def _put(self, put: Put) -> Changed:
        before = self._row(put.key, self._applied_count)
        self._raise_revision()
        created = before.create_revision if before else self._revision
        version = before.version + 1 if before else 1

        if put.key not in self._changes:
            insort(self._keys, put.key)
            self._changes[put.key] = []
        row = Row(put.key, put.value, created, self._revision, version)
        self._changes[put.key].append(_KeyChange(self._applied_count, row))
        return Changed(self._revision, before if put.prev else None)

    def _delete(self, delete: Delete) -> int:
        doomed = list(self._rows(delete.start, delete.end, self._applied_count))
        if doomed:
            self._raise_revision()
        for row in doomed:
            self._changes[row.key].append(_KeyChange(self._applied_count, row=None))
        return len(doomed)

    def _raise_revision(self) -> None:
        """Increment the revision, at most once per command regardless of how many keys the command changes."""
        if not self._has_raised_revision:
            self._has_raised_revision = True
            self._revision += 1
            self._first_state_by_revision[self._revision] = self._applied_count

    def _all_hold(self, compares: Iterable[Compare], index: int) -> bool:
        return all(self._holds(compare, self._row(compare.key, index)) for compare in compares)

    def _holds(self, compare: Compare, row: Row | None) -> bool:
        if row is None and compare.field == "value":
            return False
        found = 0 if row is None else getattr(row, compare.field)
        return _HOLDS[compare.operator](found, compare.operand)

    def _row(self, key: bytes, index: int) -> Row | None:
        """Return the key's row after `index` commands, or None if it was absent."""
        changes = self._changes.get(key, [])
        applied = bisect_right(changes, index, key=lambda change: change.first_state)
        if not applied:
            return None
        return changes[applied - 1].row

    def _rows(self, start: bytes, end: bytes | None, index: int) -> Iterator[Row]:
        last = len(self._keys) if end is None else bisect_left(self._keys, end)
        for key in self._keys[bisect_left(self._keys, start) : last]:
            row = self._row(key, index)
            if row is not None:
                yield row


def _newest_revision(answer: Answer) -> int:
    """Return the highest revision in the result of a read, or the initial revision if it contains none."""
    if isinstance(answer, Row):
        return answer.mod_revision
    if isinstance(answer, tuple):
        return max(map(_newest_revision, answer), default=_INITIAL_REVISION)
    if isinstance(answer, Done):
        return max(map(_newest_revision, answer.answers), default=_INITIAL_REVISION)
    return _INITIAL_REVISION
