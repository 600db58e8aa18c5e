"""Converts calls recorded for `check_witness` into the single-key operations that `check_linearizable` takes.

An operation on several keys becomes one operation per key, so its atomicity is not checked.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

from ostraka.checking._calls import Outcome
from ostraka.checking._history import Kind, Operation
from tests.rigs.witness._observation import Observation
from tests.rigs.witness._requests import (
    Answer,
    Changed,
    Count,
    Delete,
    Get,
    Put,
    Range,
    Request,
    Row,
    Txn,
    just_after,
)

Seen = Observation[Request, Answer]


def single_key_operations(observations: Iterable[Seen]) -> list[Operation]:
    """Return one `Operation` for each call in `observations` and each key that the call affects.

    Stale reads, counts and transactions are omitted. Every put to the remaining keys must be among the observations, so
    transactions must not write any key that the converted calls read.
    """
    calls = [seen for seen in observations if not seen.stale and not isinstance(seen.request, Count | Txn)]
    keys = sorted({seen.request.key for seen in calls if isinstance(seen.request, Put)})
    return [operation for seen in calls for operation in _operations(seen, keys)]


def _operations(seen: Seen, keys: Sequence[bytes]) -> Iterator[Operation]:
    """Yield one single-key operation for each key of the recorded call `seen`.

    `keys` is the sorted list of all keys that were ever put.
    """
    request = seen.request
    answer = seen.answer
    if isinstance(request, Put):
        revision = answer.revision if isinstance(answer, Changed) else None
        yield _operation(seen, Kind.PUT, request.key, request.value, revision)
    elif isinstance(request, Delete):
        doomed = _within(keys, request.start, request.end)
        # A count shows which keys existed only if all or none of them did.
        existed = None
        if answer == len(doomed):
            existed = True
        elif answer == 0:
            existed = False
        for key in doomed:
            yield _operation(seen, Kind.DELETE, key, existed=existed)
    elif seen.outcome is Outcome.OK and isinstance(request, Get):
        yield _get(seen, request.key, answer if isinstance(answer, Row) else None)
    elif seen.outcome is Outcome.OK and isinstance(request, Range) and isinstance(answer, tuple):
        yield from _gets_of_range(seen, request, answer, keys)


def _gets_of_range(seen: Seen, request: Range, rows: Sequence[Row], keys: Sequence[bytes]) -> Iterator[Operation]:
    """Yield a get for each key that a range read has returned, or has shown to be absent."""
    # A read that has reached its limit says nothing about the keys after its last row.
    end = request.end
    if rows and len(rows) == request.limit:
        end = just_after(rows[-1].key)

    found = {row.key: row for row in rows}
    for key in sorted({*_within(keys, request.start, end), *found}):
        # A get cannot express that a key exists with an unknown value.
        is_value_omitted = request.keys_only and key in found
        if not is_value_omitted:
            yield _get(seen, key, found.get(key))


def _within(keys: Sequence[bytes], start: bytes, end: bytes | None) -> Sequence[bytes]:
    first = bisect_left(keys, start)
    after_last = len(keys) if end is None else bisect_left(keys, end)
    return keys[first:after_last]


def _get(seen: Seen, key: bytes, row: Row | None) -> Operation:
    if row is None:
        return _operation(seen, Kind.GET, key)
    return _operation(seen, Kind.GET, key, row.value, row.mod_revision)


def _operation(
    seen: Seen,
    kind: Kind,
    key: bytes,
    value: bytes | None = None,
    revision: int | None = None,
    *,
    existed: bool | None = None,
) -> Operation:
    return Operation(seen.process, seen.call, seen.returned, seen.outcome, kind, key, value, revision, existed)
