"""Reads Paxos entries from the log's segment files, using one index per group. The last file read stays open."""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from ostraka_server.base.values import Ballot, Entry
from ostraka_server.replica.disk.log.errors import Damage, EntryDamaged, EntryLost
from ostraka_server.replica.disk.log.files import File, LogDirectory
from ostraka_server.replica.disk.log.format import (
    HEADER_BYTES,
    Manifest,
    Unreadable,
    payload_at,
    segment_name,
    unpack_header,
)
from ostraka_server.replica.disk.log.index import OldRecords, RecordLocation, RetainedEntries, SlotIndex

_EMPTY_INDEX = SlotIndex()
"""The index of any group without entries. It must not be changed."""


class FaultySlot(NamedTuple):
    """A slot whose accepted entry is unreadable, with the entry's ballot and the hash of its payload."""

    slot: int
    ballot: Ballot
    hash: bytes


class LogReader:
    """Indexes the log records that have been written to disk, and reads Paxos entries back by group and slot."""

    def __init__(self, directory: LogDirectory) -> None:
        self._directory = directory
        self._indexes: dict[int, SlotIndex] = {}
        self._faulty: dict[int, dict[int, FaultySlot]] = {}
        self._opened: tuple[int, File] | None = None
        """The number and the file of the segment that was read last."""

    def note(self, batch: Manifest) -> None:
        """Add a batch of written log records to the index.

        A new record for a slot whose entry is damaged repairs that slot.
        """
        for at, record in batch.records():
            if record.group not in self._indexes:
                self._indexes[record.group] = SlotIndex()
            self._indexes[record.group].note(record, batch.segment, at)
            if record.group in self._faulty:
                self._faulty[record.group].pop(record.slot, None)

    def note_damage(self, damage: Damage) -> None:
        """Mark an entry that recovery could not read as damaged, unless a later record has replaced it."""
        location = self._indexes[damage.group].find(damage.slot)
        if location is not None and (location.segment, location.at) == (damage.segment, damage.offset):
            faulty = FaultySlot(damage.slot, damage.ballot, damage.hash)
            self._faulty.setdefault(damage.group, {})[damage.slot] = faulty

    def faulty(self, group: int) -> tuple[FaultySlot, ...]:
        """Return the group's slots whose entries are known to be unreadable, in ascending order."""
        return tuple(sorted(self._faulty.get(group, {}).values()))

    def faulty_slot(self, group: int, slot: int) -> FaultySlot | None:
        """Return the description of the slot's damaged entry, or None if it has no such entry."""
        return self._faulty.get(group, {}).get(slot)

    def faulty_count(self, group: int) -> int:
        """Return the number of the group's damaged entries. Another thread may use the reader meanwhile."""
        return len(self._faulty.get(group, ()))

    def held(self, group: int) -> RetainedEntries:
        """Return the number and size of the group's entries."""
        return self._indexes.get(group, _EMPTY_INDEX).held

    def read(self, group: int, first: int, through: int, max_bytes: int) -> list[Entry]:
        """Return the entries in [first, through], stopping at the first gap or damaged entry.

        The payloads total at most `max_bytes`, except that the first entry is returned regardless of its size. Raises
        EntryDamaged or EntryLost if an entry cannot be read back.
        """
        index = self._indexes.get(group, _EMPTY_INDEX)
        faulty = self._faulty.get(group, {})
        entries: list[Entry] = []
        size = 0
        for slot in range(first, through + 1):
            location = index.find(slot)
            if location is None or slot in faulty:
                break
            size += location.length
            if entries and size > max_bytes:
                break
            entries.append(self._read_entry(group, slot, location))
        return entries

    def above(self, group: int, slot: int) -> Iterator[Entry]:
        """Yield the group's entries above `slot` in slot order, skipping gaps and damaged ones. Raises EntryDamaged."""
        faulty = self._faulty.get(group, {})
        for later_slot, location in self._indexes.get(group, _EMPTY_INDEX).above(slot):
            if later_slot not in faulty:
                yield self._read_entry(group, later_slot, location)

    def last_missing_slot(self, group: int, first: int, through: int) -> int:
        """Return the highest slot in [first, through] that has no readable entry, or first - 1 if all have one."""
        index = self._indexes.get(group, _EMPTY_INDEX)
        faulty = self._faulty.get(group, {})
        for slot in range(through, first - 1, -1):
            if index.find(slot) is None or slot in faulty:
                return slot
        return first - 1

    def drop(self, group: int, through: int) -> None:
        """Remove the group's slots up to and including `through` from the index."""
        index = self._indexes.get(group)
        if index is not None:
            index.drop(through)
            if not index.held.entries:
                del self._indexes[group]
        faulty = self._faulty.get(group, {})
        self._faulty[group] = {slot: entry for slot, entry in faulty.items() if slot > through}

    def live_bytes_by_segment(self) -> Counter[int]:
        """Return, for each segment, the total bytes of the records that are neither replaced nor truncated."""
        live_bytes: Counter[int] = Counter()
        for index in self._indexes.values():
            live_bytes.update(index.segments)
        return live_bytes

    def records_before(self, segment: int) -> dict[int, OldRecords]:
        """Return `SlotIndex.before` for each group. This is safe to call while another thread uses the reader."""
        return {group: index.before(segment) for group, index in self._indexes.copy().items()}

    def has_faulty(self, segment: int) -> bool:
        """Return whether `segment` holds a damaged entry, which cannot be copied to another segment."""
        for group, slots in self._faulty.items():
            located = (self._indexes[group].find(slot) for slot in slots)
            if any(location is not None and location.segment == segment for location in located):
                return True
        return False

    def entries_in(self, segment: int) -> Iterator[tuple[int, Entry]]:
        """Yield (group, entry) for each entry in `segment` that is still needed. Raises EntryDamaged."""
        for group, index in self._indexes.items():
            if segment in index.segments:
                for slot, location in index.above(0):
                    if location.segment == segment:
                        yield group, self._read_entry(group, slot, location)

    def close_file(self) -> None:
        """Close the open file. The next read reopens it."""
        if self._opened:
            _, file = self._opened
            file.close()
            self._opened = None

    def _read_entry(self, group: int, slot: int, location: RecordLocation) -> Entry:
        try:
            data = memoryview(self._file(location.segment).read(location.at, HEADER_BYTES + location.length))
            record = unpack_header(data, 0)
            if (record.group, record.slot, record.ballot) != (group, slot, location.ballot):
                raise Unreadable(0, len(data))
            return Entry(slot, record.ballot, bytes(payload_at(data, 0, record)))
        except (OSError, Unreadable) as error:
            damage = Damage("entry", location.segment, location.at, group, slot, location.ballot)
            is_lost = self._directory.is_lost(segment_name(location.segment))
            raise (EntryLost if is_lost else EntryDamaged)(damage) from error

    def _file(self, segment: int) -> File:
        if self._opened:
            opened_segment, file = self._opened
            if opened_segment == segment:
                return file

        self.close_file()
        file = self._directory.open(segment_name(segment))
        self._opened = (segment, file)
        return file
