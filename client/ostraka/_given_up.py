"""Writes that were cancelled or stayed in doubt, by their keys: a copy of one may yet turn up.

The servers refuse it once a later write of its session has told them that its number is over. That is not told while a
lower number is under way, nor by a write in another session, as after a split. So the next write of the key looks here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Generic, NamedTuple, TypeVar

KEYS_KEPT: Final = 10_000
"""The latest. Later writes have all but surely told of the others."""

S = TypeVar("S")


class Numbered(NamedTuple, Generic[S]):
    """A write."""

    session: S
    sequence: int


class GivenUp(Generic[S]):
    """One client's."""

    def __init__(self) -> None:
        self._by_key: dict[bytes, Numbered[S]] = {}

    def add(self, keys: Iterable[bytes], write: Numbered[S]) -> None:
        """Nobody waits for it any more."""
        for key in filter(None, keys):
            before = self._by_key.pop(key, write)
            is_later = before.session is write.session and before.sequence > write.sequence
            self._by_key[key] = before if is_later else write
        while len(self._by_key) > KEYS_KEPT:
            del self._by_key[next(iter(self._by_key))]

    def of(self, keys: Iterable[bytes]) -> Mapping[bytes, Numbered[S]]:
        """Those of these keys."""
        known = self._by_key
        return {key: known[key] for key in keys if key in known} if known else {}

    def forget(self, writes: Mapping[bytes, Numbered[S]]) -> None:
        """The servers know that these are over."""
        for key, write in writes.items():
            if self._by_key.get(key) == write:
                del self._by_key[key]
