"""The keys that a shard has, and the shards that were split off from it.

Rule 1. Whoever applies or answers decides whose a key is, by the state that it has then. What was known when a call
came in does not count.
Rule 2. A split is one entry. The shard keeps the keys below its key, and the state after the entry is also that after
which the new shard begins: with the same history, sessions, leases and locks.
Rule 3. Both let go of what is the other's with the entry that follows (`Leasing.divide`). Rows are no longer seen, and
removed from the store when there is time.
Rule 4. The number of a shard is used once. The system group allots it (`gateway/layout.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from ostraka.v1 import common_pb2
from ostraka_server.machine.reach import reach
from ostraka_server.machine.records import MalformedRecord, decoded
from ostraka_server.machine.results import Refused
from ostraka_server.wire.record_pb2 import Domain as Record

_NAME = b"domain"


class Birth(NamedTuple):
    """A shard that was split off by the entry at `slot`, with the keys of [start, end); an `end` of b"" means no
    end."""

    slot: int
    group: int
    start: bytes
    end: bytes
    revision: int
    """Of both shards then. What was before is the past of both."""


def births_in(records: Mapping[bytes, bytes], group: int) -> tuple[Birth, ...]:
    """The shards that were split off from `group`, whose records these are. Raises MalformedRecord."""
    record = decoded(Record, records.get(_NAME, b""))
    return _births(record) if record.group in (0, group) else ()  # else they are as its parent had them


def _births(record: Any) -> tuple[Birth, ...]:
    return tuple(Birth(each.slot, each.group, each.start, each.end, each.revision) for each in record.births)


class Domain:
    """A part of the machine's records."""

    def __init__(self, group: int) -> None:
        """`group`: whose machine it is."""
        self.group = group
        self.start = self.end = b""
        """An `end` of b"" means no end."""
        self.is_whole = True
        """Whether all keys are the shard's: what is asked first, since then there is no more to ask."""
        self.births: tuple[Birth, ...] = ()
        self.began = self.parent = 0
        """The slot of the parent's log after which the shard began, and the parent's number; both 0 for the first."""
        self._changed = False

    def load(self, records: Mapping[bytes, bytes]) -> None:
        record = decoded(Record, records.get(_NAME, b""))
        births = _births(record)
        if record.group in (0, self.group):
            self.start, self.end, self.births = record.start, record.end, births
            self.began, self.parent = record.began, record.parent
        else:
            birth = next((each for each in births if each.group == self.group), None)
            if birth is None:
                raise MalformedRecord(f"the checkpoint of shard {self.group} has the key range of shard {record.group}")
            self.start, self.end, self.births = birth.start, birth.end, ()
            self.began, self.parent, self._changed = birth.slot, record.group, True
        self.is_whole = not (self.start or self.end)

    def changed(self) -> Mapping[bytes, bytes | None]:
        if not self._changed:
            return {}
        self._changed = False
        record = Record(group=self.group, start=self.start, end=self.end, began=self.began, parent=self.parent)
        for birth in self.births:
            record.births.add(**birth._asdict())
        return {_NAME: record.SerializeToString()}

    @property
    def range(self) -> tuple[bytes, bytes]:
        """Start and end."""
        return self.start, self.end

    def has_divided(self, slot: int) -> bool:
        """Whether the entry of this slot, the last one applied, has split off a shard."""
        return bool(self.births) and self.births[-1].slot == slot

    @property
    def divided_at(self) -> int:
        """The slot of the last split that it came out of; 0 where there was none."""
        return self.births[-1].slot if self.births else self.began

    @property
    def other(self) -> int:
        """The shard that came out of that split beside it."""
        return self.births[-1].group if self.births else self.parent

    def has(self, key: bytes) -> bool:
        """Whether a key is the shard's."""
        return self.start <= key and (not self.end or key < self.end)

    def split(self, slot: int, group: int, at: bytes, revision: int) -> bool:
        """Give the keys from `at` on to a new shard; False where that cannot be."""
        taken = {self.group, self.parent, *(birth.group for birth in self.births)}
        if group in taken or at <= self.start or not self.has(at):
            return False
        self.births = (*self.births, Birth(slot, group, at, self.end, revision))
        self.end, self.is_whole, self._changed = at, False, True
        return True

    def refuse(self, kind: str, request: Any) -> Refused | None:
        """Why a request is not for this shard."""
        if self.is_whole or (about := reach(kind, request)) is None:
            return None
        start, end = about
        if self.start <= start and (not self.end or (end is not None and end <= self.end)):
            return None
        if (end is not None and end <= self.start) or (self.end and start >= self.end):
            return Refused(
                common_pb2.WRONG_SHARD,
                f"the requested keys or locks are not in shard {self.group}: refresh the shard layout and try again",
            )
        bounds = (
            f"from {self.start!r} on" if not self.end else f"from {self.start!r} up to, but not including, {self.end!r}"
        )
        return Refused(
            common_pb2.INVALID,
            f"the request names keys or locks in several shards, but shard {self.group} holds only those "
            f"{bounds}: send a separate request for each shard",
        )
