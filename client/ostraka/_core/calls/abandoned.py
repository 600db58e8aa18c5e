"""Remembers abandoned writes (cancelled, or with an unknown outcome), which may still reach a node late.

The nodes reject that copy once a later write of the same session has reported that its sequence number has ended. No
write reports this while a lower number is still in flight, and neither does a write in another session, for example
after a split. The next write to the same key therefore checks these records first.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

KEYS_MAX: Final = 10_000
"""The number of keys whose abandoned writes are remembered.

For older keys, later writes have almost certainly made the nodes reject any delayed copy.
"""


class AbandonedWrite[S](NamedTuple):
    """Identifies a write that was cancelled or has an unknown outcome, and one key that it may still change."""

    key: bytes
    session: S
    sequence: int


class AbandonedWrites[S]:
    """Tracks one client's writes that were cancelled or have an unknown outcome, indexed by key."""

    def __init__(self) -> None:
        self._by_key: OrderedDict[bytes, dict[S, int]] = OrderedDict()
        """For each key and client session, the highest sequence number of an abandoned write."""

    def add(self, keys: Iterable[bytes], session: S, sequence: int) -> None:
        """Record that the client has stopped waiting for a write to `keys`, which may still be applied."""
        for key in filter(None, keys):  # The empty key cannot exist, so no write changes it.
            sequences = self._by_key.setdefault(key, {})
            # Removing and inserting the key instead would briefly hide it from other threads, which call `mentions`.
            self._by_key.move_to_end(key)
            sequences[session] = max(sequence, sequences.get(session, 0))
        while len(self._by_key) > KEYS_MAX:
            oldest = next(iter(self._by_key))
            del self._by_key[oldest]

    def of(self, keys: Iterable[bytes]) -> Sequence[AbandonedWrite[S]]:
        """Return the writes to any of `keys` that the client stopped waiting for and that may still be applied."""
        if not self._by_key:
            return ()

        writes = []
        for key in keys:
            if key in self._by_key:
                for session, sequence in self._by_key[key].items():
                    writes.append(AbandonedWrite(key, session, sequence))
        return writes

    def mentions(self, keys: Iterable[bytes]) -> bool:
        """Return whether any of `keys` has an abandoned write. This is thread-safe."""
        return bool(self._by_key) and any(key in self._by_key for key in keys)

    def forget(self, writes: Iterable[AbandonedWrite[S]]) -> None:
        """Stop tracking abandoned writes that can no longer be applied, because the nodes would now reject them."""
        for key, session, sequence in writes:
            sequences = self._by_key.get(key, {})
            if sequences.get(session) == sequence:
                del sequences[session]
                if not sequences:
                    del self._by_key[key]
