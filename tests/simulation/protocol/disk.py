"""The disk of one replica: a sequence of records, of which only the synced prefix is guaranteed to survive.

A record is present, absent, or has a damaged entry. The tests of the log cover torn records and flipped bits.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from random import Random

from ostraka_server.base.values import NO_BALLOT, Ballot, Entry, Faulty
from ostraka_server.rules.epochs import ends_epoch
from ostraka_server.rules.paxos import Durable
from tests.simulation.protocol.machine import Snapshot


@dataclass(frozen=True, slots=True)
class Promised:
    """The replica promised `ballot`. After the first epoch, this record is also a `Mark`."""

    ballot: Ballot
    decided_through: int = 0


@dataclass(frozen=True, slots=True)
class Accepted:
    """A vote, which implies a promise of the entry's ballot."""

    entry: Entry


@dataclass(frozen=True, slots=True)
class Learned:
    """A decided entry that was fetched from another replica. It is not a vote."""

    entry: Entry


@dataclass(frozen=True, slots=True)
class Mark:
    """States that every slot through `decided_through` is decided. Their entries precede this record."""

    decided_through: int


@dataclass(frozen=True, slots=True)
class Damaged:
    """Replaces an accepted or learned entry of which only the slot and the ballot are still readable."""

    faulty: Faulty


Record = Promised | Accepted | Learned | Mark | Damaged


class Loss(Enum):
    """The effect of a crash on unsynced records."""

    NONE = "none"
    """The process was killed, and the operating system still has all its writes."""
    TAIL = "tail"
    """The power failed: some prefix survives."""
    ANY = "any"
    """The power failed: any subset survives that includes the promises that are also marks."""


class Disk:
    """A simulated disk that calls `on_durable` with each record, in log order, when the record becomes durable."""

    def __init__(self, on_durable: Callable[[Record], None], store: Snapshot, base: int = 0) -> None:
        self.store = store
        """The last checkpoint of the state machine. It is written atomically."""
        self.base = base
        """The log is truncated through this slot."""
        self.synced = 0
        """Records [0, synced) survive a crash."""
        self._records: list[Record] = []
        self._last: dict[int, Entry | Faulty] = {}  # The entry in the last record of each slot.
        self._on_durable = on_durable

    @property
    def end(self) -> int:
        """The number of records appended."""
        return len(self._records)

    @property
    def lacks_store(self) -> bool:
        """Whether the store is older than the log's first entry, so that only a snapshot can restore the state."""
        return self.store.slot < self.base

    def append(self, records: Iterable[Record]) -> None:
        """Append records without making them durable."""
        for record in records:
            self._records.append(record)
            if isinstance(record, Accepted | Learned):
                self._last[record.entry.slot] = record.entry
            elif isinstance(record, Damaged):
                self._last[record.faulty.slot] = record.faulty

    def sync(self, end: int) -> None:
        """Make records [0, end) durable."""
        fresh = self._records[self.synced : end]
        self.synced = max(self.synced, end)
        for record in fresh:
            self._on_durable(record)

    def crash(self, loss: Loss, random: Random) -> int:
        """Decide which unsynced records survive a crash, and return the number of lost records."""
        unsynced = self._records[self.synced :]
        if loss is Loss.NONE:
            kept = unsynced
        elif loss is Loss.TAIL:
            kept = unsynced[: random.randint(0, len(unsynced))]
        else:
            kept = [record for record in unsynced if random.random() < 0.5 or _is_entering(record)]
        survived = self._records[: self.synced] + kept
        self._records.clear()
        self._last.clear()
        self.append(survived)
        self.sync(self.end)
        return len(unsynced) - len(kept)

    def recover(self) -> Durable:
        """Return the highest promise, the last mark, and the last record of each slot above the mark.

        As in the server, damaged entries that the store has applied are truncated.
        """
        self.base = max([self.base] + [each.slot for each in self.faulty if each.slot <= self.store.slot])
        promised, decided_through = NO_BALLOT, max(self.base, self.store.slot)
        for record in self._records:
            if isinstance(record, Promised):
                promised = max(promised, record.ballot)
                decided_through = max(decided_through, record.decided_through)
            elif isinstance(record, Accepted):
                promised = max(promised, record.entry.ballot)
            elif isinstance(record, Mark):
                decided_through = max(decided_through, record.decided_through)
        marked, faulty = decided_through, self.faulty
        if faulty:
            decided_through = min(decided_through, faulty[0].slot - 1)
        above = [self._last[slot] for slot in sorted(self._last) if slot > decided_through]
        last = self.entries(decided_through, decided_through) if decided_through > self.base else ()
        is_sealed = any(entry.ballot.epoch == promised.epoch and ends_epoch(entry) for entry in last)
        readable = tuple(each for each in above if isinstance(each, Entry))
        return Durable(promised, decided_through, readable, faulty, is_sealed, marked)

    @property
    def faulty(self) -> tuple[Faulty, ...]:
        """The slots whose last entry is damaged, in ascending order."""
        return tuple(sorted(each for each in self._last.values() if isinstance(each, Faulty) and each.slot > self.base))

    @property
    def readable(self) -> list[int]:
        """The slots whose last entry is readable."""
        return [slot for slot in sorted(self._last) if slot > self.base and isinstance(self._last[slot], Entry)]

    def holds(self, slot: int, payload: bytes) -> bool:
        """Return whether the store has applied the slot, or the log has a readable entry with this payload for it."""
        last = self._last.get(slot)
        return slot <= self.store.slot or (slot > self.base and isinstance(last, Entry) and last.payload == payload)

    def damage(self, slot: int) -> None:
        """Simulate bit rot that makes the slot's last durable record unreadable."""
        assert self.synced == self.end, "the machine must be down"
        for place, record in reversed(list(enumerate(self._records))):
            if isinstance(record, Accepted | Learned) and record.entry.slot == slot:
                faulty = Faulty(slot, record.entry.ballot)
                self._records[place], self._last[slot] = Damaged(faulty), faulty
                return
        raise AssertionError(f"nothing readable for slot {slot}")

    def entries(self, first: int, through: int) -> tuple[Entry, ...]:
        """Return the last entry of each slot in [first, through]. Raises KeyError if one is missing or damaged."""
        assert first > self.base, "the entry is truncated"
        slots = range(first, through + 1)
        found = tuple(entry for slot in slots if isinstance(entry := self._last[slot], Entry))
        if len(found) < len(slots):
            raise KeyError(f"a damaged entry in {first} to {through}")
        return found


def _is_entering(record: Record) -> bool:
    """The real log writes its promise and its mark together, so no vote of a new epoch survives without the mark."""
    return isinstance(record, Promised) and record.decided_through > 0
