"""Reads ranges that exceed one native page, because etcd's clients expect a whole range in one response.

1. All pages of a response are read at one revision.
2. A response is complete, or the RPC fails. It never exceeds `etcd.response_bytes_max`.
3. The large responses that a node holds, including those that clients have not read yet, have at most
   `RESPONSES_HELD_MAX` times that size together. Further large reads wait, and hold no rows meanwhile.
4. A read is admitted once. Its further pages count toward the user's rate limit, but that limit does not reject them.
5. Rows are translated, sorted and freed in parts (`runs.py`), so that other requests run meanwhile.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Any

from ostraka.clock import next_turn, time_limit
from ostraka.errors import Status
from ostraka.v1 import kv_pb2 as kv
from ostraka.v1.common_pb2 import KeyValue
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply
from ostraka_server.api.etcd.keyspace import Keyspace, Rpc
from ostraka_server.api.etcd.runs import discard, in_parts, merged
from ostraka_server.api.etcd.translation import add_kvs
from ostraka_server.calls.call import NODE, current_caller
from ostraka_server.commands.table import RANGE
from ostraka_server.wire import etcd_pb2 as etcd

RESPONSES_HELD_MAX = 4

_RANKS = {
    kv.BY_VERSION: attrgetter("version"),
    kv.BY_CREATE_REVISION: attrgetter("create_revision"),
    kv.BY_MOD_REVISION: attrgetter("mod_revision"),
    kv.BY_VALUE: attrgetter("value"),
}

_Ranked = tuple[Any, bytes]
"""A row's sort key, and the row as a serialized `KeyValue` of etcd's API."""


def is_whole(request: kv.RangeRequest, page: kv.RangeResponse) -> bool:
    """Return whether a page has everything that the request selects."""
    return not page.more or len(page.kvs) == request.limit


async def copy_rows(to: etcd.RangeResponse, page: kv.RangeResponse, keyspace: Keyspace) -> None:
    """Append the rows of a page to a response, and set `more`."""
    async for part in in_parts(page.kvs):
        add_kvs(to.kvs, part, keyspace)
    to.more = page.more


class LargeReads:
    """Limits the memory of a node's large responses. A response reserves the maximum size until its size is known."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._bytes_max = keyspace.limits.response_bytes_max
        self._free_bytes = RESPONSES_HELD_MAX * self._bytes_max
        self._waiting: deque[asyncio.Future[None]] = deque()

    @property
    def has_capacity(self) -> bool:
        """Whether `begin` would not have to wait."""
        return self._free_bytes >= self._bytes_max

    @asynccontextmanager
    async def begin(self, rpc: Rpc) -> AsyncIterator[LargeResponse]:
        """Wait for memory, and provide the reader of one response. Raises EtcdError if the deadline passes first."""
        await self._reserve(rpc)
        response, held = LargeResponse(self._keyspace, rpc), 0
        try:
            yield response
            if rpc.when_sent is not None:
                held = response.size
                rpc.when_sent(lambda: self._release(held))
        finally:
            self._release(self._bytes_max - held)

    async def _reserve(self, rpc: Rpc) -> None:
        if self.has_capacity:
            self._free_bytes -= self._bytes_max
            return
        clock, granted = self._keyspace.clock, asyncio.get_running_loop().create_future()
        self._waiting.append(granted)
        try:
            async with time_limit(clock, self._keyspace.deadline(rpc) - clock.now()):
                await asyncio.shield(granted)
        except BaseException as error:
            if granted.done():
                self._release(self._bytes_max)
            else:
                self._waiting.remove(granted)
            if isinstance(error, TimeoutError):
                raise Known.TOO_MANY_REQUESTS.error() from None
            raise

    def _release(self, size: int) -> None:
        self._free_bytes += size
        while self._waiting and self.has_capacity:
            self._free_bytes -= self._bytes_max
            self._waiting.popleft().set_result(None)


class LargeResponse:
    """Reads the ranges of one response, which share its size limit."""

    def __init__(self, keyspace: Keyspace, rpc: Rpc) -> None:
        self.size = 0
        """The size of the rows that have been read so far."""
        self._keyspace = keyspace
        self._rpc = rpc

    async def read(
        self, to: etcd.RangeResponse, request: kv.RangeRequest, first: kv.RangeResponse | None = None
    ) -> None:
        """Read a range into `to`, except for the header. The request must have a revision.

        `first` is the request's first page, if it has been read already.
        """
        page = first or await self._read_page(request)
        to.count = page.count
        if request.sort_target != kv.BY_KEY and not is_whole(request, page):
            return await self._read_sorted(to, request)
        async for each in self._pages(request, page):
            self._charge(each.ByteSize())
            await copy_rows(to, each, self._keyspace)

    async def _read_sorted(self, to: etcd.RangeResponse, request: kv.RangeRequest) -> None:
        """Scan a range in key order and sort it here, because a native page in another order cannot be continued."""
        scan = kv.RangeRequest()
        scan.CopyFrom(request)
        scan.limit, scan.sort_target, scan.sort_order, scan.without_count = 0, kv.BY_KEY, kv.ASCENDING, True
        scan.keys_only &= request.sort_target != kv.BY_VALUE
        runs: list[list[_Ranked]] = []
        rows = size = 0
        try:
            async for page in self._pages(scan, await self._read_page(scan)):
                async for part in in_parts(page.kvs):
                    runs.append(run := self._sort(part, request)[: request.limit or None])
                    rows, size = rows + len(part), size + _size_of(run, request)
                if self.size + size > self._keyspace.limits.response_bytes_max:
                    if 0 < request.limit < rows:
                        runs, size = await _merge(runs, request)
                    self._check(size)
            runs, size = await _merge(runs, request)
            self._charge(size)
            async for ranked in in_parts(chain.from_iterable(runs)):
                for _, row in ranked:
                    to.kvs.add().MergeFromString(row)
            to.more = len(to.kvs) < rows
        finally:
            await discard(runs)

    def _sort(self, kvs: list[KeyValue], request: kv.RangeRequest) -> list[_Ranked]:
        """Return rows in the requested order. Ties stay in ascending key order, as in a native range."""
        add_kvs((translated := etcd.RangeResponse()).kvs, kvs, self._keyspace)
        rank_of, run = _RANKS[request.sort_target], []
        for row in translated.kvs:
            rank = rank_of(row)
            if request.keys_only:
                row.value = b""
            run.append((rank, row.SerializeToString()))
        return sorted(run, key=itemgetter(0), reverse=request.sort_order == kv.DESCENDING_TIES_ASCENDING)

    async def _pages(self, request: kv.RangeRequest, page: kv.RangeResponse) -> AsyncIterator[kv.RangeResponse]:
        """Yield the first page of a range, and then the remaining ones. Only a range in key order may have several."""
        rest = kv.RangeRequest()
        rest.CopyFrom(request)
        rest.without_count = True
        yield page
        while not is_whole(rest, page):
            if rest.sort_order == kv.DESCENDING:
                rest.range_end = page.kvs[-1].key
            else:
                rest.key = page.kvs[-1].key + b"\0"
            if rest.limit:
                rest.limit -= len(page.kvs)
            yield (page := await self._read_page(rest))

    async def _read_page(self, request: kv.RangeRequest) -> kv.RangeResponse:
        await next_turn()  # A serializable read can be immediate, so a series of them would block the event loop.
        caller = current_caller()
        if (rejection := caller.recheck(RANGE, request)) is not None:
            raise from_reply(rejection)
        page = (await self._keyspace.execute(Command(range=request), self._rpc, caller=NODE)).range
        caller.count_response(page)
        return page

    def _charge(self, size: int) -> None:
        self._check(size)
        self.size += size

    def _check(self, size: int) -> None:
        if self.size + size > (limit := self._keyspace.limits.response_bytes_max):
            raise EtcdError(
                Status.RESOURCE_EXHAUSTED,
                f"the response would exceed etcd.response_bytes_max ({limit} bytes): read the range in pages by "
                "setting a limit, or raise that setting",
            )


async def _merge(runs: list[list[_Ranked]], request: kv.RangeRequest) -> tuple[list[list[_Ranked]], int]:
    """Merge sorted runs up to the request's limit. Return the result in parts, and its size."""
    reverse = request.sort_order == kv.DESCENDING_TIES_ASCENDING
    parts = await merged(runs, itemgetter(0), reverse=reverse, limit=request.limit)
    return parts, sum([_size_of(part, request) async for part in in_parts(chain.from_iterable(parts))])


def _size_of(rows: list[_Ranked], request: kv.RangeRequest) -> int:
    """Return the size of rows. It includes values that are held only as sort keys."""
    size = sum(len(row) for _, row in rows)
    if request.keys_only and request.sort_target == kv.BY_VALUE:
        size += sum(len(rank) for rank, _ in rows)
    return size
