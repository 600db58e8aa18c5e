"""The on-disk format of the log: the layout of a segment, and its three structures. See "Format" in DESIGN.md.

- The *identity* is the first sector of a segment. It holds the owner, format version and size, and is written once.
- A *record* holds the entry that one group accepted for one slot, as a fixed-size header followed by the payload. A CRC
  protects the header, and a hash in the header protects the payload. A length is therefore trusted only if its header
  is intact, and the payload is hashed only once.
- A *manifest* describes the content of a batch and links it to the previous batch. It is stored both in the batch's
  footer and in a *mark* near the start of the segment. Damaged entries can therefore still be identified, and promises
  survive the loss of one copy.
"""

import hashlib
import struct
import zlib
from dataclasses import dataclass
from typing import NamedTuple

from ostraka_server.base.values import NO_BALLOT, Ballot
from ostraka_server.replica.disk.log.errors import LogRefused

FORMAT_VERSION = 2

SECTOR = 512
"""The unit that a disk writes atomically."""

BLOCK = 4096
"""The size in bytes of the unit that a disk or the page cache may rewrite as a whole.

Log records never share such a block with metadata that is overwritten in place.
"""

MAX_RECORDS = 256
"""The maximum number of log records that one sync covers. A larger flush writes and syncs several batches."""

MAX_GROUPS = 256
"""The maximum number of groups in a log. It is limited because every synced write includes the state of all groups."""

MANIFEST_SPACE = 32 * 1024
"""The space reserved for a manifest. It is enough for MAX_RECORDS records and MAX_GROUPS groups."""

START_AT = BLOCK
"""The offset of a segment's first manifest, which describes the log when the segment was created."""

MARKS_AT = (START_AT + MANIFEST_SPACE, START_AT + 2 * MANIFEST_SPACE)
"""The offsets of a segment's two marks, which successive batches overwrite in turn."""

DATA_AT = START_AT + 3 * MANIFEST_SPACE
"""The offset of a segment's first batch."""

FIRST_SEGMENT = 1
_SUFFIX = ".segment"
UNFINISHED = ".new"
"""The file name suffix of a segment that is being created. Such a file never contains acknowledged data."""

HASH_BYTES = 16

_CRC = struct.Struct("<I")


def align(offset: int, unit: int) -> int:
    """Return the smallest multiple of `unit` that is not below `offset`."""
    return -(-offset // unit) * unit


def digest(data: bytes | memoryview) -> bytes:
    """Return the 16-byte hash of `data` that is used for payloads and for the hash chain of the log.

    It is a truncated SHA-256, which is faster than BLAKE2b on CPUs that have SHA instructions.
    """
    return hashlib.sha256(data).digest()[:HASH_BYTES]


def blank_sector(chain: bytes) -> bytes:
    """Return the pattern that fills the unwritten sectors of a segment whose hash chain starts with `chain`.

    Clients cannot know the pattern, so no payload contains it. Disk corruption does not produce it either.
    """
    return hashlib.shake_128(b"ostraka blank" + chain).digest(SECTOR)


def segment_name(number: int) -> str:
    return f"{number:010d}{_SUFFIX}"


def segment_numbers(names: list[str]) -> list[int]:
    """Return the numbers of the finished segments among the file names `names`, in ascending order."""
    stems = [name.removesuffix(_SUFFIX) for name in names if name.endswith(_SUFFIX)]
    return sorted(int(stem) for stem in stems if stem.isdecimal())


class Unreadable(Exception):
    """Raised if the bytes [at, at + length) of a log segment file fail their checksum or are malformed."""

    def __init__(self, at: int, length: int) -> None:
        self.at = at
        self.length = length
        super().__init__(f"{length} bytes at offset {at} of a log segment failed verification")


# The identity of a segment.

_SEGMENT_MAGIC = b"OSTRAKA\n"
_FORMAT = struct.Struct(f"<{len(_SEGMENT_MAGIC)}sI")  # This prefix and its CRC are the same in every version.
_IDENTITY = struct.Struct("<QQB255s")  # segment number, size, owner's length, owner
IDENTITY_BYTES = _FORMAT.size + _IDENTITY.size + 2 * _CRC.size
OWNER_BYTES_MAX = 255


class SegmentIdentity(NamedTuple):
    """The header of a log segment file: its number, its size in bytes, and the node and cluster that own it."""

    number: int
    size: int
    owner: bytes

    def pack(self) -> bytes:
        prefix = _FORMAT.pack(_SEGMENT_MAGIC, FORMAT_VERSION)
        body = _IDENTITY.pack(self.number, self.size, len(self.owner), self.owner)
        return prefix + _CRC.pack(zlib.crc32(prefix)) + body + _CRC.pack(zlib.crc32(body))


def unpack_identity(data: bytes) -> SegmentIdentity:
    """Decode the header (number, size and owner) in the first sector of a log segment file.

    Raises LogRefused if it has an unsupported format version, and Unreadable if it is damaged.
    """
    body_at = _FORMAT.size + _CRC.size
    prefix = data[: _FORMAT.size]
    body = data[body_at : body_at + _IDENTITY.size]

    # The version has its own CRC, so that another format is not mistaken for damage.
    _check_identity(prefix, data[_FORMAT.size : body_at])
    magic, version = _FORMAT.unpack(prefix)
    if magic != _SEGMENT_MAGIC:
        raise Unreadable(0, IDENTITY_BYTES)
    if version != FORMAT_VERSION:
        raise LogRefused(
            f"the acceptor log has format version {version}, but this release supports only version {FORMAT_VERSION}: "
            "run the release of Ostraka that wrote it"
        )

    _check_identity(body, data[body_at + _IDENTITY.size : IDENTITY_BYTES])
    segment, size, owner_length, owner = _IDENTITY.unpack(body)
    return SegmentIdentity(segment, size, owner[:owner_length])


def _check_identity(data: bytes, stored_crc: bytes) -> None:
    if stored_crc != _CRC.pack(zlib.crc32(data)):
        raise Unreadable(0, IDENTITY_BYTES)


# Records.

ENTRY = 1
"""The first byte of every log record. Padding starts with 0 instead, and a batch footer with its magic number."""

_NAME = struct.Struct("<QQQQQ")  # group, slot, ballot: epoch, round, replica
_BEFORE_CRC = struct.Struct(f"<BxxxI{_NAME.size}s{HASH_BYTES}s")  # kind, payload length, name, payload hash
_HEADER = struct.Struct(f"<BxxxIQQQQQ{HASH_BYTES}sI")  # _BEFORE_CRC with the name expanded, and then its CRC
HEADER_BYTES = _HEADER.size


def pack_name(group: int, slot: int, ballot: Ballot) -> bytes:
    """Encode the group, slot and ballot that identify a log record.

    Raises struct.error if a number is outside [0, 2**64).
    """
    return _NAME.pack(group, slot, *ballot)


def unpack_name(name: bytes) -> tuple[int, int]:
    """Return the group and the slot of a name that `pack_name` has encoded."""
    group, slot, *_ = _NAME.unpack(name)
    return group, slot


def pack_header(name: bytes, payload: bytes) -> bytes:
    """Encode the header of a log record."""
    header = _BEFORE_CRC.pack(ENTRY, len(payload), name, digest(payload))
    return header + _CRC.pack(zlib.crc32(header))


class RecordHeader(NamedTuple):
    """The decoded header of a log record."""

    group: int
    slot: int
    ballot: Ballot
    length: int
    hash: bytes

    @property
    def size(self) -> int:
        """The total size of header and payload in bytes."""
        return HEADER_BYTES + self.length


def unpack_header(data: bytes | memoryview, at: int) -> RecordHeader:
    """Verify and decode the record header at offset `at`. Raises Unreadable."""
    header = data[at : at + HEADER_BYTES]
    if len(header) < HEADER_BYTES:
        raise Unreadable(at, HEADER_BYTES)
    (stored_crc,) = _CRC.unpack(header[_BEFORE_CRC.size :])
    if stored_crc != zlib.crc32(header[: _BEFORE_CRC.size]) or header[0] != ENTRY:
        raise Unreadable(at, HEADER_BYTES)
    (record,) = unpack_headers(header)
    return record


def unpack_headers(data: bytes | memoryview) -> list[RecordHeader]:
    """Decode consecutive record headers that have already been verified."""
    return [
        RecordHeader(group, slot, Ballot(epoch, round_, replica), length, payload_hash)
        for _kind, length, group, slot, epoch, round_, replica, payload_hash, _crc in _HEADER.iter_unpack(data)
    ]


def payload_at(data: memoryview, at: int, record: RecordHeader) -> memoryview:
    """Verify and return the payload of the record whose header is at offset `at`. Raises Unreadable."""
    payload = data[at + HEADER_BYTES : at + record.size]
    if len(payload) != record.length or digest(payload) != record.hash:
        raise Unreadable(at, record.size)
    return payload


# Manifests.

MANIFEST_MAGIC = b"\xf0OSB"

_STATE = struct.Struct("<QQQQQQ")  # group, promised: epoch, round, replica; decided_through, base
STATE_BYTES = _STATE.size
# CRC of the body, groups, records, segment, oldest, sequence, durable, start, end, previous chain, chain
_HEAD = struct.Struct(f"<IHHQQQQQQ{HASH_BYTES}s{HASH_BYTES}s")
_HEAD_AT = len(MANIFEST_MAGIC) + _CRC.size
_BODY_AT = _HEAD_AT + _HEAD.size


class LoggedState(NamedTuple):
    """The state that the acceptor log keeps for a Paxos group, apart from its entries. No field ever decreases.

    1. `promised` is at least the ballot of every entry that was accepted for the group.
    2. The slots through `base` are decided and have been truncated. Their effects are durable elsewhere.
    """

    promised: Ballot = NO_BALLOT
    decided_through: int = 0
    base: int = 0


def pack_state(group: int, state: LoggedState) -> bytes:
    """Encode a group's state for a manifest. Raises struct.error if a number is outside [0, 2**64)."""
    return _STATE.pack(group, *state.promised, state.decided_through, state.base)


def manifest_bytes(groups: int, records: int) -> int:
    """Return the encoded length of a manifest."""
    return _BODY_AT + groups * STATE_BYTES + records * HEADER_BYTES


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of a batch, which is the set of log records that one sync makes durable.

    It is stored twice: in a footer after the records, and in a mark near the start of the segment.

    1. `chain` is a hash of `previous`, `states` and `headers`. `previous` is the chain of the preceding batch.
    2. All batches through `durable` had been synced when the manifest was written. A batch is started only after the
       preceding sync has returned, so `durable` is `sequence - 1`, or `sequence` if the manifest was written later.
    3. The batch occupies [start, end) of its segment. Its footer ends at `end`, which is a multiple of SECTOR.
    4. Segments before `oldest` are no longer needed. All segments from `oldest` on belong to the log.
    """

    segment: int
    oldest: int
    sequence: int
    durable: int
    start: int
    end: int
    previous: bytes
    chain: bytes
    states: bytes
    headers: bytes

    def pack(self) -> bytes:
        body = self.states + self.headers
        head = _HEAD.pack(
            zlib.crc32(body), len(self.states) // STATE_BYTES, len(self.headers) // HEADER_BYTES,
            self.segment, self.oldest, self.sequence, self.durable, self.start, self.end, self.previous, self.chain,
        )  # fmt: skip
        return MANIFEST_MAGIC + _CRC.pack(zlib.crc32(head)) + head + body

    @property
    def footer_at(self) -> int:
        """The offset of this batch's footer in its segment."""
        return self.end - align(_BODY_AT + len(self.states) + len(self.headers), SECTOR)

    def groups(self) -> dict[int, LoggedState]:
        """Return each Paxos group's promised ballot, decided slot and truncated slot as of this log write."""
        return {
            group: LoggedState(Ballot(epoch, round_, replica), decided_through, base)
            for group, epoch, round_, replica, decided_through, base in _STATE.iter_unpack(self.states)
        }

    def records(self) -> list[tuple[int, RecordHeader]]:
        """Return (offset in the segment, header) for each record of the batch."""
        listed = []
        at = self.start
        for record in unpack_headers(self.headers):
            listed.append((at, record))
            at += HEADER_BYTES + record.length
        return listed


def next_chain(previous: bytes, states: bytes, headers: bytes) -> bytes:
    """Return the next value of the log's hash chain, which covers one more batch of records."""
    return digest(previous + states + headers)


def first_manifest(segment: int, oldest: int, sequence: int, chain: bytes, states: bytes) -> Manifest:
    """Return the manifest with which a new segment file starts.

    It lists no records, and states that everything in the earlier segments has been synced.
    """
    return Manifest(
        segment=segment,
        oldest=oldest,
        sequence=sequence,
        durable=sequence,
        start=DATA_AT,
        end=DATA_AT,
        previous=chain,
        chain=chain,
        states=states,
        headers=b"",
    )


def unpack_manifest(data: bytes | memoryview, at: int) -> Manifest:
    """Verify and decode the manifest at the sector-aligned offset `at`.

    Raises Unreadable with the damaged extent. The manifest's head fits in one sector and has its own CRC, so a
    corrupted body length is never trusted.
    """
    head = data[at + _HEAD_AT : at + _BODY_AT]
    stored_crc = data[at + len(MANIFEST_MAGIC) : at + _HEAD_AT]
    if (
        data[at : at + len(MANIFEST_MAGIC)] != MANIFEST_MAGIC
        or len(head) < _HEAD.size
        or _CRC.unpack(stored_crc)[0] != zlib.crc32(head)
    ):
        raise Unreadable(at, SECTOR)

    crc, groups, records, segment, oldest, sequence, durable, start, end, previous, chain = _HEAD.unpack(head)
    length = manifest_bytes(groups, records)
    body = bytes(data[at + _BODY_AT : at + length])
    if zlib.crc32(body) != crc:
        raise Unreadable(at, length)

    states = body[: groups * STATE_BYTES]
    headers = body[groups * STATE_BYTES :]
    return Manifest(segment, oldest, sequence, durable, start, end, previous, chain, states, headers)
