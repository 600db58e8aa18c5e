"""Converts a child shard's part of a flush to bytes, so that it can wait on the disk.

Only the process that has packed the bytes unpacks them, so they are not a file format. They consist of small pieces,
because `marshal` holds the GIL.
"""

import marshal
from collections.abc import Iterator
from io import BytesIO
from typing import Any, Final

from ostraka_server.base.values import KEY, STORED, VALUE, Delta, MachineState, row_of
from ostraka_server.replica.disk.store.statements import parts

_LENGTH_BYTES: Final = 8


def pack(delta: Delta, start: bytes) -> bytes:
    """Return the delta's records, and its changes and old versions of the keys from `start` on."""
    changes = [(key, None if row is None else tuple(row)) for key, row in delta.changes.items() if key >= start]
    # `STORED` is recognized by its identity, and would be unpacked as an empty value.
    past = [_with_value(row, None) if row[VALUE] is STORED else tuple(row) for row in delta.past if row[KEY] >= start]

    packed = BytesIO()
    _write_list(packed, changes)
    _write_list(packed, past)
    _write_list(packed, list(delta.records.items()))
    return packed.getvalue()


def unpack(data: bytes, state: MachineState) -> Delta:
    """Return the delta for a result of `pack`, whose integrity the caller has verified."""
    packed = BytesIO(data)
    changes = {key: None if row is None else row_of(row) for key, row in _read_list(packed)}
    past: list[Any] = [_with_value(row, STORED) if row[VALUE] is None else row for row in _read_list(packed)]
    records = dict(_read_list(packed))
    return Delta(changes, past, records, state)


def _with_value(row: tuple[Any, ...], value: bytes | None) -> tuple[Any, ...]:
    return row[KEY], value, *row[VALUE + 1 :]


def _write_list(packed: BytesIO, items: list[Any]) -> None:
    for part in parts(items):
        piece = marshal.dumps(list(part))
        packed.write(len(piece).to_bytes(_LENGTH_BYTES))
        packed.write(piece)
    packed.write(bytes(_LENGTH_BYTES))  # A length of 0 ends the list.


def _read_list(packed: BytesIO) -> Iterator[Any]:
    while length := int.from_bytes(packed.read(_LENGTH_BYTES)):
        yield from marshal.loads(packed.read(length))
