"""Remembers the writes that were cancelled or stayed in doubt, because a copy of such a write may still arrive.

The nodes reject that copy once a later write of the same session has reported that its sequence number has ended. No
write reports this while a lower number is still in flight, and neither does a write in another session, for example
after a split. The next write to the same key therefore checks these records first.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

KEYS_MAX: Final = 10_000
"""The number of keys whose abandoned writes are remembered.

For older keys, later writes have almost certainly made the nodes reject any delayed copy.
"""

S = TypeVar("S")


class AbandonedWrite(NamedTuple, Generic[S]):
    """One key of an abandoned write, and the write's identity."""

    key: bytes
    session: S
    sequence: int


class AbandonedWrites(Generic[S]):
    """The abandoned writes of one client, indexed by key."""

    def __init__(self) -> None:
        self._by_key: dict[bytes, dict[S, int]] = {}
        """For each key and session, the highest abandoned sequence number."""

    def add(self, keys: Iterable[bytes], session: S, sequence: int) -> None:
        """Record a write for whose result nobody is waiting any more."""
        for key in filter(None, keys):
            sequences = self._by_key[key] = self._by_key.pop(key, {})
            sequences[session] = max(sequence, sequences.get(session, 0))
        while len(self._by_key) > KEYS_MAX:
            del self._by_key[next(iter(self._by_key))]

    def of(self, keys: Iterable[bytes]) -> Sequence[AbandonedWrite[S]]:
        """Return the abandoned writes to any of these keys."""
        known = self._by_key
        return (
            [AbandonedWrite(key, *each) for key in keys if key in known for each in known[key].items()] if known else ()
        )

    def forget(self, writes: Iterable[AbandonedWrite[S]]) -> None:
        """Remove writes that the nodes are now certain to reject."""
        for key, session, sequence in writes:
            sequences = self._by_key.get(key, {})
            if sequences.get(session) == sequence:
                del sequences[session]
                if not sequences:
                    del self._by_key[key]
