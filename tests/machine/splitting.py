"""Splits shards with the entries that a leader would propose."""

from ostraka_server.levels import Level
from ostraka_server.machine import Machine
from ostraka_server.wire.entry_pb2 import Entry, Split


def split_entry(group: int, at: bytes) -> bytes:
    """Return an entry that gives the keys from `at` on to the new shard `group`."""
    return Entry(format=Level.SHARDS, split=Split(group=group, at=at)).SerializeToString()


def split_shard(machine: Machine, group: int, at: bytes) -> None:
    """Apply a split in the machine's next slot."""
    machine.apply(machine.applied_slot + 1, split_entry(group, at))
