"""Turns the steps of a list into an iterator, for asyncio and for threads."""

import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from typing import Any, NoReturn, Protocol, cast


class Walk[Item](Protocol):
    """A list that is read in steps."""

    @property
    def ended(self) -> bool:
        """Whether all items have been returned."""

    async def step(self) -> Sequence[Item]:
        """Return the next items, of which there may be none."""


class Items[Item](AsyncIterator[Item]):
    """Iterates over the first `limit` items of a walk.

    Unlike a generator, it continues after an error, instead of ending as if the list were complete.
    """

    def __init__(self, walk: Walk[Item], limit: int | None) -> None:
        if limit is not None and limit < 0:
            raise ValueError(f"limit must be 0 or more; got {limit}")
        self.unread: deque[Item] = deque()
        self._walk = walk
        self._left = math.inf if limit is None else limit

    async def fill(self) -> bool:
        """Read until `unread` has an item. Return False if the list has ended instead."""
        while not self.unread and self._left > 0 and not self._walk.ended:
            found = await self._walk.step()
            wanted = int(min(len(found), self._left))
            self.unread.extend(found[:wanted])
            self._left -= len(found)
        return bool(self.unread)

    def __bool__(self) -> NoReturn:
        raise TypeError("this list has no truth value, because it is read while you iterate: collect it in a list")

    async def __anext__(self) -> Item:
        if not await self.fill():
            raise StopAsyncIteration
        return self.unread.popleft()


class BlockingItems[Item](Iterator[Item]):
    """Iterates over `Items` on another thread. `run` executes a coroutine on the client's event loop."""

    def __init__(self, run: Callable[[Coroutine[Any, Any, bool]], bool], items: AsyncIterator[Item]) -> None:
        self._run = run
        self._items = cast("Items[Item]", items)  # The public methods do not name this class.

    def __bool__(self) -> bool:
        return bool(self._items)  # This raises the same error.

    def __next__(self) -> Item:
        if not self._items.unread and not self._run(self._items.fill()):
            raise StopIteration
        return self._items.unread.popleft()
