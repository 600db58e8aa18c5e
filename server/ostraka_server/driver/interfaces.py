"""What the driver asks of the log, and of the groups that it turns."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from ostraka_server.shard.group import Group
from ostraka_server.shard.snapshots.messages import SnapshotMessage
from ostraka_server.values import Ballot, Entry, ReplicaId


class Log(Protocol):
    """The acceptor log, as the driver uses it: one call at a time."""

    def promise(self, group: int, ballot: Ballot) -> None: ...
    def accept(self, group: int, slot: int, ballot: Ballot, payload: bytes) -> None: ...
    def decided(self, group: int, through: int) -> None: ...
    def flush(self) -> None: ...
    def read(self, group: int, first: int, through: int, max_bytes: int) -> Sequence[Entry]: ...
    def truncate(self, group: int, base: int) -> None: ...


class Hosted(Protocol):
    """A group with what works beside it on this node (`hosted_group.py`)."""

    @property
    def group(self) -> Group: ...

    def notice_applied(self) -> None:
        """The machine may have applied something, which the store will need."""

    def take_snapshot_message(self, sender: ReplicaId, message: SnapshotMessage) -> None:
        """Another replica asks for a snapshot, or sends some of one."""

    def offer_snapshot(self, to: ReplicaId, ballot: Ballot) -> None:
        """`to` asked for entries that the log does not hold any more."""
