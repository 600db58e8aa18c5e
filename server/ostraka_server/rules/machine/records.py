"""Small named records in which a checkpoint stores a shard's state other than rows, such as leases and sessions.

All records are loaded when a machine is created, and changed ones are written with each flush. Each component uses its
own name prefix. The values are messages from `wire/record.proto`.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from google.protobuf.message import DecodeError, Message

type Stored = Mapping[bytes, bytes] | None
"""The records of a checkpoint by name, if they have been read."""


class MalformedRecord(ValueError):
    """Raised if a metadata record in a shard's checkpoint is invalid, so the shard's state cannot be loaded."""


class Part(Protocol):
    """A component of a shard's state machine, such as its lease table, that saves its state in checkpoints."""

    def load(self, records: Mapping[bytes, bytes]) -> None:
        """Load the state from all records of a checkpoint.

        It is called once, before anything else. Raises MalformedRecord.
        """

    def changed(self) -> Mapping[bytes, bytes | None]:
        """Return the records that changed since the previous call, with None for a deleted record."""


class Records:
    """Loads the state machine's components (such as leases) from a checkpoint, and collects their changes."""

    def __init__(self, stored: Mapping[bytes, bytes], parts: Sequence[Part]) -> None:
        self._parts = parts
        for part in parts:
            part.load(stored)

    def changed(self) -> dict[bytes, bytes | None]:
        """Return the metadata records that must be written to the next checkpoint, with None for a deleted record.

        Each change is returned only once.
        """
        *others, largest = sorted((part.changed() for part in self._parts), key=len)
        changed = dict(largest)  # This copy is much faster than an update, which matters after a large delete.
        for records in others:
            changed.update(records)
        return changed


def named(records: Mapping[bytes, bytes], prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records whose names start with `prefix`, sorted by name and with the prefix removed."""
    for name in sorted([name for name in records if name.startswith(prefix)]):
        yield name[len(prefix) :], records[name]


def decoded[M: Message](message: type[M], data: bytes) -> M:
    """Parse a metadata record of the checkpoint. Raises MalformedRecord."""
    try:
        return message.FromString(data)
    except DecodeError as error:
        raise MalformedRecord(f"a record in the checkpoint is not a valid {message.DESCRIPTOR.name} message") from error
