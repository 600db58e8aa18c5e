"""Encodes and decodes a fallback file. Every later release must read each format. This module does no I/O.

    ostraka-cache CHECKSUM     a line with the CRC-32 of everything after it, as 8 hexadecimal digits
    HEADER                     a line of JSON: the format, key range, cluster, position, invalid keys and time
    ENTRIES                    a `RangeResponse` of the public API, of which only `kvs` is set

The first line and the header's `format` are the same in every format. Keys in the header are hexadecimal.
The members `absent` and `kept` are optional, because the files of release 0.9 lack them.
So is `ahead`. A release that ignores it receives the changes of those revisions a second time.
"""

import json
import zlib
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

from google.protobuf.message import DecodeError

from ostraka._aio.cache.saved import SavedState
from ostraka._protocol.codec import key_values
from ostraka._protocol.feed.cursor import Cursor
from ostraka.v1.kv_pb2 import RangeResponse

MAGIC: Final = b"ostraka-cache "
FORMAT: Final = 1

type KeyRange = tuple[bytes, bytes]
"""The first key of a range and its exclusive end, which is empty if the range has no upper bound."""


class Unusable(Exception):
    """The file cannot be used. The message completes the sentence "The file ..."."""


class Damaged(Unusable):
    """The file was written by a cache, but is of no use to any cache, so it may be replaced."""


class Foreign(Unusable):
    """The file may be of use to somebody else, so it is never replaced."""


@dataclass(frozen=True)
class Contents:
    """A file whose checksum and header are valid. Its entries are decoded only if they are needed."""

    position: Cursor
    current_ms: int
    """The Unix time at which the state was last known to be the cluster's."""
    _invalid: frozenset[bytes]
    _absent: frozenset[bytes]
    _kept: frozenset[bytes]
    _body: bytes

    def state(self, origin: str = "") -> SavedState:
        """Decode the entries. Raises Damaged."""
        try:
            entries = {entry.key: entry for entry in key_values(RangeResponse.FromString(self._body).kvs)}
        except DecodeError:
            raise Damaged("is damaged: its entries are invalid") from None

        start, end = key_range_of(self.position)
        if entries and (min(entries) < start or (end and max(entries) >= end)):
            raise Damaged("is damaged: it has keys outside its range")
        return SavedState(self.position, entries, self._invalid, self._absent, self._kept, self.current_ms, origin)


def key_range_of(position: Cursor) -> KeyRange:
    """Return the keys that a position covers."""
    return position.starts[0], position.end


def encode(state: SavedState) -> bytes:
    """Return the file for a state."""
    position = state.position
    header = {
        "format": FORMAT,
        "cluster": f"{position.cluster:016x}",
        "starts": [start.hex() for start in position.starts],
        "end": position.end.hex(),
        "revisions": position.revisions,
        "late": [(start.hex(), end.hex(), revision) for start, end, revision in position.late],
        "ahead": [(start.hex(), end.hex(), after, through) for start, end, after, through in position.ahead],
        "invalid": sorted(key.hex() for key in state.invalid),
        "absent": sorted(key.hex() for key in state.absent),
        "kept": sorted(key.hex() for key in state.kept),
        "written_ms": state.current_ms,
    }

    body = RangeResponse()
    for key, value, created, modified, version in sorted(state.entries.values()):
        body.kvs.add(key=key, value=value, create_revision=created, mod_revision=modified, version=version)

    checked = json.dumps(header).encode() + b"\n" + body.SerializeToString()
    return _first_line(checked) + b"\n" + checked


def check_magic(data: bytes) -> None:
    """Raise Foreign unless the data begins like a fallback file, which may be truncated."""
    if not MAGIC.startswith(data[: len(MAGIC)]):
        raise Foreign("is not a fallback file of a cache, and will not be overwritten: choose another path")


def decode(data: bytes, keys: KeyRange) -> Contents:
    """Check a file for a range of keys, and decode its header. Raises Damaged or Foreign."""
    check_magic(data)
    first_line, _, checked = data.partition(b"\n")
    if first_line != _first_line(checked):
        raise Damaged("is damaged: its checksum is wrong")

    header, _, body = checked.partition(b"\n")
    try:
        contents = _contents(json.loads(header), body)
    except ValueError, TypeError, KeyError, OverflowError, RecursionError:
        raise Damaged("is damaged: its header is invalid") from None

    if key_range_of(contents.position) != keys:
        raise Foreign("has another range of keys, and will not be overwritten: delete it, or give each cache its own")
    return contents


def _first_line(checked: bytes) -> bytes:
    return MAGIC + b"%08x" % zlib.crc32(checked)


def _contents(header: Any, body: bytes) -> Contents:
    if header["format"] != FORMAT:
        raise Foreign("has the format of a later release, and will not be overwritten: delete it, or upgrade the SDK")

    starts = tuple(map(bytes.fromhex, header["starts"]))
    revisions = tuple(map(int, header["revisions"]))
    position = Cursor(starts, revisions, bytes.fromhex(header["end"]), int(header["cluster"], 16))
    is_ascending = all(lower < upper for lower, upper in pairwise(starts))
    if not starts or len(starts) != len(revisions) or not is_ascending:
        raise ValueError("the position is invalid")
    late = ((bytes.fromhex(start), bytes.fromhex(end), int(at)) for start, end, at in header.get("late", ()))
    ahead = [
        (bytes.fromhex(start), bytes.fromhex(end), int(after), int(through))
        for start, end, after, through in header.get("ahead", ())
    ]
    position = position.with_late(late).with_ahead(ahead)
    position.wire()  # This rejects numbers that are out of range.

    invalid = frozenset(map(bytes.fromhex, header["invalid"]))
    absent = frozenset(map(bytes.fromhex, header.get("absent", ())))
    kept = frozenset(map(bytes.fromhex, header.get("kept", ())))
    return Contents(position, int(header["written_ms"]), invalid, absent, kept, body)
