"""Splits shards with the entries that a leader would propose."""

from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.rules.machine import Machine
from ostraka_server.wire.entry_pb2 import Entry, Split


def split_entry(group: int, at: bytes, level: int = HIGHEST) -> bytes:
    """Return an entry that gives the keys from `at` on to the new shard `group`."""
    return Entry(format=level, split=Split(group=group, at=at)).SerializeToString()


def split_shard(machine: Machine, group: int, at: bytes) -> None:
    """Apply a split in the machine's next slot, at the machine's feature level if that has splits."""
    machine.apply(machine.applied_slot + 1, split_entry(group, at, max(machine.level, Level.SHARDS)))
