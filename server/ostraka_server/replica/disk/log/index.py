"""An in-memory index from each Paxos slot to its latest record in the log files. It uses 16 bytes per slot."""

from array import array
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from ostraka_server.base.values import Ballot
from ostraka_server.replica.disk.log.format import HEADER_BYTES, RecordHeader

# The index consists of *chunks*, which are arrays with two 64-bit words for each of `_CHUNK_SLOTS` consecutive slots:
#
#   chunk[2 * position]      segment (24 bits)        | offset (40 bits), or 0 if the slot has no record
#   chunk[2 * position + 1]  ballot number (32 bits)  | payload length (32 bits)
_CHUNK_SLOTS = 512
_OFFSET_BITS = 40
_OFFSET_MASK = (1 << _OFFSET_BITS) - 1
_LENGTH_BITS = 32
_LENGTH_MASK = (1 << _LENGTH_BITS) - 1
_EMPTY_CHUNK = array("Q", bytes(16 * _CHUNK_SLOTS))


class RetainedEntries(NamedTuple):
    """The number of a group's log entries that have not been truncated, and their size on disk."""

    entries: int = 0
    bytes: int = 0


class OldRecords(NamedTuple):
    """The size of a group's live records in the oldest segments, and a slot that none of them exceeds."""

    size: int
    through_slot: int


class RecordLocation(NamedTuple):
    """Where a log record is on disk: its segment file, its offset and its payload length, together with its ballot."""

    ballot: Ballot
    segment: int
    at: int
    length: int


class SlotIndex:
    """Maps one group's slots to their records in the log. A later record for a slot replaces the earlier one."""

    def __init__(self) -> None:
        self._chunks: dict[int, array[int]] = {}
        self._ballots: list[Ballot] = []
        self._ballot_numbers: dict[Ballot, int] = {}
        self._slots = 0
        self._last_slots: dict[int, int] = {}  # The highest slot written to each segment that has live records.
        self.segments: Counter[int] = Counter()
        """For each segment, the total bytes of its live records, which are the latest records of their slots."""

    @property
    def held(self) -> RetainedEntries:
        """The number of slots that have a record, and the total size of those records."""
        return RetainedEntries(self._slots, self.segments.total())

    def before(self, segment: int) -> OldRecords:
        """Summarize the live records before `segment`.

        This iterates over copies, so it is safe to call while another thread changes the index.
        """
        live_bytes = sum(size for number, size in dict(self.segments).items() if number < segment)
        through_slot = max((slot for number, slot in self._last_slots.copy().items() if number < segment), default=0)
        return OldRecords(live_bytes, through_slot)

    def note(self, record: RecordHeader, segment: int, at: int) -> None:
        """Record that `record` is at offset `at` of `segment`."""
        # Ballots rarely change, so a slot stores only the number of its ballot in `_ballots`.
        ballot = record.ballot
        ballot_number = self._ballot_numbers.get(ballot)
        if ballot_number is None:
            ballot_number = len(self._ballots)
            self._ballot_numbers[ballot] = ballot_number
            self._ballots.append(ballot)

        chunk_number, position = divmod(record.slot, _CHUNK_SLOTS)
        chunk = self._chunks.get(chunk_number)
        if chunk is None:
            chunk = _EMPTY_CHUNK[:]
            self._chunks[chunk_number] = chunk

        self._forget(chunk, position)
        self._slots += 1
        self.segments[segment] += record.size
        self._last_slots[segment] = max(record.slot, self._last_slots.get(segment, 0))
        chunk[2 * position] = segment << _OFFSET_BITS | at
        chunk[2 * position + 1] = ballot_number << _LENGTH_BITS | record.length

    def find(self, slot: int) -> RecordLocation | None:
        """Return the location of the slot's latest record, or None if it has none."""
        chunk_number, position = divmod(slot, _CHUNK_SLOTS)
        chunk = self._chunks.get(chunk_number)
        if chunk is None or not chunk[2 * position]:
            return None
        segment_and_offset = chunk[2 * position]
        ballot_and_length = chunk[2 * position + 1]
        segment = segment_and_offset >> _OFFSET_BITS
        at = segment_and_offset & _OFFSET_MASK
        ballot = self._ballots[ballot_and_length >> _LENGTH_BITS]
        return RecordLocation(ballot, segment, at, ballot_and_length & _LENGTH_MASK)

    def above(self, slot: int) -> Iterator[tuple[int, RecordLocation]]:
        """Yield (slot, location) for every slot above `slot` that has a record, in ascending order."""
        for chunk_number in sorted(self._chunks):
            first = chunk_number * _CHUNK_SLOTS
            for later_slot in range(max(first, slot + 1), first + _CHUNK_SLOTS):
                location = self.find(later_slot)
                if location is not None:
                    yield later_slot, location

    def drop(self, through: int) -> None:
        """Remove all slots up to and including `through`."""
        for chunk_number in sorted(self._chunks):
            last_position = through - chunk_number * _CHUNK_SLOTS
            if last_position < 0:
                return
            chunk = self._chunks[chunk_number]
            if last_position >= _CHUNK_SLOTS - 1:
                self._forget_all(chunk)
                del self._chunks[chunk_number]
            else:
                for position in range(last_position + 1):
                    self._forget(chunk, position)

    def _forget_all(self, chunk: array[int]) -> None:
        """Subtract a chunk from the totals. Most need no loop over their slots, which would delay the log."""
        places, lengths = chunk[::2], chunk[1::2]
        segment = min(places) >> _OFFSET_BITS
        ballot_number = min(lengths) >> _LENGTH_BITS
        is_uniform = max(places) >> _OFFSET_BITS == segment and max(lengths) >> _LENGTH_BITS == ballot_number
        if is_uniform and min(places):
            payload_bytes = sum(lengths) - _CHUNK_SLOTS * (ballot_number << _LENGTH_BITS)
            self._subtract(segment, _CHUNK_SLOTS, payload_bytes)
        else:
            for position in range(_CHUNK_SLOTS):
                self._forget(chunk, position)

    def _subtract(self, segment: int, records: int, payload_bytes: int) -> None:
        self._slots -= records
        self.segments[segment] -= records * HEADER_BYTES + payload_bytes
        if not self.segments[segment]:
            del self.segments[segment]
            del self._last_slots[segment]

    def _forget(self, chunk: array[int], position: int) -> None:
        segment_and_offset = chunk[2 * position]
        if segment_and_offset:
            self._subtract(segment_and_offset >> _OFFSET_BITS, 1, chunk[2 * position + 1] & _LENGTH_MASK)
            chunk[2 * position] = 0
