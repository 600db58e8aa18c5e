"""Decodes the payload of a Paxos log entry that has been decided (chosen)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from google.protobuf.message import DecodeError

from ostraka_server.levels import SUPPORTED, Level, UnknownLevel
from ostraka_server.wire.entry_pb2 import Entry, Split
from ostraka_server.wire.quota_pb2 import Metering


class UnknownEntry(UnknownLevel):
    """Raised if this release cannot execute a decided log entry.

    The shard's state is unchanged, and its replica must stop.
    """

    def __init__(self, slot: int, what: str) -> None:
        super().__init__(f"slot {slot} of the log holds {what}")


class DecodedEntry(NamedTuple):
    """The decoded payload of a Paxos log entry.

    It holds the feature level (format version), the proposal time by the leader's wall clock and by the clock for
    leases, the serialized commands in order, an optional shard split, the ballot under which it was proposed, the two
    fields that a recovery sets, whether its time is recorded even if it creates no revision, and its work for quotas.
    """

    level: int
    wall_ms: int
    group_ms: int
    commands: Sequence[bytes]
    split: Split | None = None
    ballot: tuple[int, int] = (0, 0)
    skip_to_revision: int = 0
    follows_loss: bool = False
    marks_time: bool = False
    metering: Metering | None = None


_NO_OP = DecodedEntry(Level.FIRST, 0, 0, ())


def decode_entry(slot: int, payload: bytes) -> DecodedEntry:
    """Decode the log entry that Paxos decided for `slot`. A no-op has no commands. Raises UnknownEntry."""
    if not payload:
        return _NO_OP
    try:
        entry = Entry.FromString(payload)
    except DecodeError as error:
        raise UnknownEntry(slot, "bytes that are not an entry") from error
    if entry.format not in SUPPORTED:
        raise UnknownEntry(slot, f"an entry of feature level {entry.format}")
    split = entry.split if entry.HasField("split") else None
    ballot = entry.round, entry.proposer
    return DecodedEntry(
        entry.format,
        entry.wall_ms,
        entry.group_ms,
        entry.commands,
        split,
        ballot,
        entry.skip_to_revision,
        entry.follows_loss,
        entry.marks_time,
        entry.metering if entry.format >= Level.QUOTAS and entry.HasField("metering") else None,
    )
