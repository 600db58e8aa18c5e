"""Range scans: the keys of a range, read page by page while they are iterated, all of one revision.

The first page is read with the caller's options, and tells the revision that it read, or the position where the keys
are in several shards. Later pages ask for that one. Any node that has reached it can answer, since the past does not
change."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Final, Self

from ostraka._codec import END_OF_KEYS, key_values, next_key
from ostraka.clock import next_turn
from ostraka.errors import ServerFault, TooLarge
from ostraka.position import Position
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.kv_pb2 import BY_KEY, DESCENDING, RangeRequest, RangeResponse
from ostraka.values import KeyValue

PAGE_KEYS: Final = 2000
"""With values of 128 bytes some 7 ms of a node's event loop."""
TURNS_TO_SEND: Final = 3
"""Turns of the loop from a call to its frame: its task begins, the writer wakes, the transport sends."""


class Scan(AsyncIterator[KeyValue]):
    """The keys that `range` returns: iterate over it, or call `page` for many keys at a time. For one task at a time.

    You may stop at any point: nodes keep nothing for a scan."""

    def __init__(
        self,
        read: Callable[[RangeRequest], Coroutine[Any, Any, RangeResponse]],
        request: RangeRequest,
        limit: int | None,
        page_size: int = PAGE_KEYS,
    ) -> None:
        """`read` makes one call. `request` names the range; the scan changes it as it goes."""
        self._read = read
        self._request = request
        self._request.without_count = True
        self._left: float = math.inf if limit is None else limit
        self._page_size = page_size
        self._more = True
        self._prefetch: asyncio.Task[RangeResponse] | None = None
        self._undelivered: RangeResponse | None = None  # read, but its caller was cancelled before it was returned
        self._unread: deque[KeyValue] = deque()
        self.revision = 0
        """The revision that all pages show; 0 before the first page. Where the keys are in several shards, the highest
        of theirs: `position` has all."""
        self.position: Position | None = None
        """The same of every shard that has keys of the range, to read them as they were again; None before the first
        page."""

    @property
    def ended(self) -> bool:
        """Whether the last page was read."""
        return not self._more or self._left <= 0

    async def page(self) -> list[KeyValue]:
        """The next keys, as many as one answer holds; none once `ended`. Raises what a get raises. After an error or a
        cancellation, call it again."""
        if self._undelivered is None:
            if self.ended:
                return []
            first = self.revision == 0
            answer = await self._next()
            self._advance(answer)
            self._undelivered = answer
            if not first and not self.ended:  # after a second page, callers mostly want a third
                self._prefetch = asyncio.create_task(self._ask())
                self._prefetch.add_done_callback(_ignore_outcome)
                for _ in range(TURNS_TO_SEND):  # so that the node reads it while the caller handles these keys
                    await next_turn()
        answer, self._undelivered = self._undelivered, None
        return key_values(answer.kvs)

    async def _next(self) -> RangeResponse:
        """The next page: the one that was prefetched, if any."""
        prefetch, self._prefetch = self._prefetch, None
        return await (self._ask() if prefetch is None else prefetch)

    async def _ask(self) -> RangeResponse:
        if self._request.sort_target == BY_KEY:
            self._request.limit = int(min(self._left, self._page_size))
        elif self._left < math.inf:
            self._request.limit = int(self._left)
        return await self._read(self._request)

    def _advance(self, answer: RangeResponse) -> None:
        """Make the request ask for what follows `answer`."""
        request = self._request
        self._more = answer.more
        self._left -= len(answer.kvs)
        if answer.more and not answer.kvs:
            raise ServerFault("a page of a range holds no keys, yet announces more")
        if self.position is None:
            self.revision = max((part.revision for part in answer.position.parts), default=answer.read_revision)
            if answer.HasField("position"):
                self.position = Position(answer.position)
                request.position.CopyFrom(answer.position)
            else:
                end = b"" if request.range_end == END_OF_KEYS else request.range_end
                self.position = Position.at(answer.read_revision, request.key, end)
        if self.ended:
            return
        if request.sort_target != BY_KEY:
            raise TooLarge(
                "the keys do not fit one answer, and only the order of keys can be read in pages: set a limit="
            )
        if request.sort_order == DESCENDING:
            request.range_end = answer.kvs[-1].key
        else:
            request.key = next_key(answer.kvs[-1].key)
        request.strength = SERIALIZABLE
        request.revision = 0 if request.HasField("position") else self.revision
        request.max_staleness_ms = request.min_revision = request.at_unix_ms = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyValue:
        while not self._unread:
            if self.ended:
                raise StopAsyncIteration
            self._unread.extend(await self.page())
        return self._unread.popleft()


def _ignore_outcome(prefetch: asyncio.Task[RangeResponse]) -> None:
    """Where a scan is not read to its end, nobody else asks for the error of its last page; asyncio would log that."""
    if not prefetch.cancelled():
        prefetch.exception()
