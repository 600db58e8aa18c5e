"""The key range of a shard, and the child shards that were split from it.

Rule 1. The replica that applies a write or serves a read checks key ownership against its state at that time. The shard
layout that was known when the call arrived does not count.
Rule 2. A split is one entry. The parent keeps the keys below the split key. The child starts from the parent's state
after that entry, with the same history, sessions, leases and locks.
Rule 3. With the next entry, each shard drops the other's leases and locks (`Lessor.finish_split`). The other's rows
become invisible, and are removed from the store in the background.
Rule 4. A shard number is never reused. The system group allocates it (`gateway/routing.py`).
Rule 5. A pinned shard is not split. A pin names the exact key range, so it fails if a split was applied before it.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import PinRequest
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.rules.epochs import FIRST_EPOCH, Configuration, encode_voters
from ostraka_server.rules.machine.configuration import recorded_configuration
from ostraka_server.rules.machine.records import MalformedRecord, decoded
from ostraka_server.wire.record_pb2 import Birth
from ostraka_server.wire.record_pb2 import Domain as Record

KEY_RANGE_RECORD = b"domain"


class ChildShard(NamedTuple):
    """A shard with the keys [start, end) that was split off by the log entry at `slot`.

    An `end` of b"" means unbounded.
    """

    slot: int
    group: int
    start: bytes
    end: bytes
    revision: int
    """The revision of the parent and the child shard at their split. They share all history up to it."""
    configuration: Configuration | None = None
    """The epoch and the voters with which the child starts, or None if that is the first epoch.

    The parent keeps them in later epochs, because a replica of the child votes in this one even without a store.
    There are no voters if a recovery has repeated the split of a child that has survived. No node then creates it.
    """


def children_in(records: Mapping[bytes, bytes], group: int) -> tuple[ChildShard, ...]:
    """Return the shards that were split from `group`, according to its metadata records. Raises MalformedRecord."""
    record = decoded(Record, records.get(KEY_RANGE_RECORD, b""))
    return _children(record) if _is_own(record, group) else ()


def _is_own(record: Record, group: int) -> bool:
    """Return whether a record describes `group`. A new child shard still has the record of its parent."""
    return record.group in (0, group)  # A missing record has group 0.


def _children(record: Record) -> tuple[ChildShard, ...]:
    return tuple(map(_child, record.births))


def _child(record: Birth) -> ChildShard:
    configuration = None
    if record.epoch > FIRST_EPOCH and not record.voters:  # A recovery has repeated the split of a surviving child.
        configuration = Configuration(record.epoch, {}, record.slot)
    elif record.epoch:
        configuration = recorded_configuration(record.epoch, record.voters, record.slot)
    return ChildShard(record.slot, record.group, record.start, record.end, record.revision, configuration)


def _record_of(child: ChildShard) -> Birth:
    record = Birth(slot=child.slot, group=child.group, start=child.start, end=child.end, revision=child.revision)
    if child.configuration is not None:
        record.epoch = child.configuration.epoch
        record.voters.extend(encode_voters(child.configuration.voters))
    return record


class KeyRange:
    """Tracks a shard's key range and the shards that were split from it. The state is saved in checkpoints."""

    def __init__(self, group: int) -> None:
        """Create the record of the key range and the splits of the shard with the number `group`."""
        self.group = group
        self.start = b""
        self.end = b""
        """The bounds of the shard's keys, [start, end). An `end` of b"" means unbounded."""
        self.has_all_keys = True
        """Whether the shard holds all keys. Callers test this first, because it makes range checks unnecessary."""
        self.is_pinned = False
        self.children: tuple[ChildShard, ...] = ()
        self.began = 0
        """The log slot at which this shard was split from its parent, or 0 for the first shard."""
        self.parent = 0
        """The number of the parent, or 0 for the first shard."""
        self.first_configuration: Configuration | None = None
        """The configuration that the parent's record gives this shard, while the checkpoint is still the parent's."""
        self._changed = False

    def load(self, records: Mapping[bytes, bytes]) -> None:
        record = decoded(Record, records.get(KEY_RANGE_RECORD, b""))
        children = _children(record)
        if _is_own(record, self.group):
            self.start = record.start
            self.end = record.end
            self.children = children
            self.began = record.began
            self.parent = record.parent
            self.is_pinned = record.pinned
        else:
            # Directly after a split, a child is loaded from its parent's checkpoint.
            child = next((shard for shard in children if shard.group == self.group), None)
            if child is None:
                raise MalformedRecord(f"the checkpoint of shard {self.group} has the key range of shard {record.group}")
            self.start = child.start
            self.end = child.end
            self.children = ()
            self.began = child.slot
            self.parent = record.group
            self._changed = True
            self.first_configuration = child.configuration
        self.has_all_keys = not (self.start or self.end)

    def changed(self) -> Mapping[bytes, bytes | None]:
        if not self._changed:
            return {}
        self._changed = False
        record = Record(group=self.group, start=self.start, end=self.end, began=self.began, parent=self.parent)
        record.pinned = self.is_pinned
        record.births.extend(map(_record_of, self.children))
        return {KEY_RANGE_RECORD: record.SerializeToString()}

    @property
    def range(self) -> tuple[bytes, bytes]:
        """The shard's key range as (start, end). An end of b"" means unbounded."""
        return self.start, self.end

    def was_split_at(self, slot: int) -> bool:
        """Return whether the entry at `slot`, which must be the last one applied, split the shard."""
        return bool(self.children) and self.children[-1].slot == slot

    @property
    def split_slot(self) -> int:
        """The slot of the latest split that involved this shard, or 0 if there was none."""
        return self.children[-1].slot if self.children else self.began

    @property
    def sibling(self) -> int:
        """The other shard that resulted from the latest split that involved this shard."""
        return self.children[-1].group if self.children else self.parent

    def assign(self, start: bytes, end: bytes, began: int) -> None:
        """Set the key range of a shard that does not get its state from a parent."""
        self.start = start
        self.end = end
        self.began = began
        self.has_all_keys = not (start or end)
        self._changed = True

    def has(self, key: bytes) -> bool:
        """Return whether the key belongs to this shard."""
        return self.start <= key and (not self.end or key < self.end)

    def is_exactly(self, start: bytes, end: bytes) -> bool:
        """Return whether the shard has the keys in [start, end) and no others."""
        # The lowest key is one zero byte, so a range that starts there equals one with an empty start.
        return (self.start or b"\0", self.end) == (start or b"\0", end)

    def pin(self, request: PinRequest) -> Rejected | None:
        """Pin the shard or remove its pin. Return an error if it has another key range than the request."""
        if not self.is_exactly(request.key, request.end):
            why = f"shard {self.group} does not have exactly the keys to be pinned: see `ostraka shards`"
            return Rejected(common_pb2.INVALID, why)
        self.is_pinned = not request.release
        self._changed = True
        return None

    def split(
        self, slot: int, group: int, at: bytes, revision: int, configuration: Configuration | None = None
    ) -> bool:
        """Move the keys from `at` on to a new shard with the same voters. Return False if the split is invalid."""
        used_groups = {self.group, self.parent, *(child.group for child in self.children)}
        divides_range = at > self.start and self.has(at)
        if self.is_pinned or group in used_groups or not divides_range:
            return False
        inherited = None if configuration is None else configuration._replace(began=slot)
        self.children = (*self.children, ChildShard(slot, group, at, self.end, revision, inherited))
        self.end = at
        self.has_all_keys = False
        self._changed = True
        return True

    def check(self, spec: CommandSpec[Any], request: Any) -> Rejected | None:
        """Return an error if the request is not entirely within this shard, or else None."""
        if self.has_all_keys or (bounds := spec.bounds(request)) is None:
            return None

        start, end = bounds
        ends_within = not self.end or (end is not None and end <= self.end)
        if self.start <= start and ends_within:
            return None

        is_below = end is not None and end <= self.start
        is_above = self.end and start >= self.end
        if is_below or is_above:
            return Rejected(
                common_pb2.WRONG_SHARD,
                f"the requested keys or locks are not in shard {self.group}: refresh the shard layout and try again",
            )

        upper_bound = f"up to, but not including, {self.end!r}" if self.end else "on"
        return Rejected(
            common_pb2.INVALID,
            f"the request names keys or locks in several shards, but shard {self.group} holds only those "
            f"from {self.start!r} {upper_bound}: send a separate request for each shard",
        )
