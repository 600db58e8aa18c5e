"""Writes that were cancelled or stayed in doubt, by their keys: a copy of one may yet turn up.

The servers refuse it once a later write of its session has told them that its number is over. That is not told while a
lower number is under way, nor by a write in another session, as after a split. So the next write of the key looks here.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

KEYS_KEPT: Final = 10_000
"""The latest. Later writes have all but surely told of the others."""

S = TypeVar("S")


class Numbered(NamedTuple, Generic[S]):
    """A write, by one of its keys."""

    key: bytes
    session: S
    sequence: int


class GivenUp(Generic[S]):
    """One client's."""

    def __init__(self) -> None:
        self._by_key: dict[bytes, dict[S, int]] = {}
        """Of each session the highest number."""

    def add(self, keys: Iterable[bytes], session: S, sequence: int) -> None:
        """Nobody waits for this write any more."""
        for key in filter(None, keys):
            numbers = self._by_key[key] = self._by_key.pop(key, {})
            numbers[session] = max(sequence, numbers.get(session, 0))
        while len(self._by_key) > KEYS_KEPT:
            del self._by_key[next(iter(self._by_key))]

    def of(self, keys: Iterable[bytes]) -> Sequence[Numbered[S]]:
        """Those of these keys."""
        known = self._by_key
        return [Numbered(key, *each) for key in keys if key in known for each in known[key].items()] if known else ()

    def forget(self, writes: Iterable[Numbered[S]]) -> None:
        """The servers know that these are over."""
        for key, session, sequence in writes:
            numbers = self._by_key.get(key, {})
            if numbers.get(session) == sequence:
                del numbers[session]
                if not numbers:
                    del self._by_key[key]
