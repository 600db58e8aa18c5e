"""A round-robin queue, which keeps a connection with many requests from delaying the other connections."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Generic, TypeVar

_T = TypeVar("_T", bound=Hashable)


class FairQueue(Generic[_T]):
    """Keeps the order of each connection's items, and serves the connections round robin."""

    def __init__(self) -> None:
        self._items: OrderedDict[str, OrderedDict[_T, None]] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._items)

    def __contains__(self, peer: str) -> bool:
        return peer in self._items

    @property
    def first(self) -> _T:
        """The item whose turn it is. The queue must not be empty."""
        return next(iter(next(iter(self._items.values()))))

    def add(self, peer: str, item: _T) -> None:
        """Append an item to those of a connection."""
        self._items.setdefault(peer, OrderedDict())[item] = None

    def pop(self, peer: str | None = None) -> _T:
        """Remove and return `first`, or the oldest item of `peer`. Its connection then has the last turn."""
        if peer is None:
            peer = next(iter(self._items))
        item = next(iter(self._items[peer]))
        self._items.move_to_end(peer)
        self.discard(peer, item)
        return item

    def discard(self, peer: str, item: _T) -> None:
        """Remove an item if it is in the queue."""
        if (items := self._items.get(peer)) is not None:
            items.pop(item, None)
            if not items:
                del self._items[peer]
