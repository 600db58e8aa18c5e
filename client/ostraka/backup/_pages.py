"""Reads the rows at a cut, and the changes between two cuts, in pages of bounded size.

Every request names its own revision and key, so it can be repeated at any node after a failure. The SDK's scans and
watches do not fit: a scan omits the leases of its keys, and a watch keeps a whole revision of every shard in memory.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from ostraka._core.calls.pacing import pacer_for
from ostraka._core.calls.scan import TURNS_TO_SEND
from ostraka._core.calls.snapshots import read_range
from ostraka._protocol.feed.cursor import Cursor
from ostraka._protocol.key_ranges import END_OF_KEYS, SMALLEST_KEY, next_key
from ostraka._protocol.pacing import BulkPacer, growing
from ostraka._protocol.position import Position
from ostraka._protocol.row_hash import RowFields
from ostraka._protocol.values import Event
from ostraka._util.background import Background, ignore_outcome
from ostraka._util.clock import next_turn
from ostraka.backup._cuts import NewBackupNeeded, TakenCut
from ostraka.backup._source import Source
from ostraka.backup.job import Job
from ostraka.errors import ServerFault
from ostraka.v1 import watch_pb2
from ostraka.v1.common_pb2 import SERIALIZABLE, ResponseHeader
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse
from ostraka.v1.watch_pb2 import ChangesRequest, ChangesResponse

PAGE_KEYS: Final = 3000
"""The number of rows in a page. For each page, a node searches the history of every flush since the cut.

Larger pages are no faster, unless the cluster is distant.
"""
PAGE_SCALE_MAX: Final = 8
"""The factor by which a page from a distant cluster can grow. A node also limits its size in bytes."""

CHANGE_PAGES_AT_ONCE_MAX: Final = 8
"""The number of key ranges whose changes are read concurrently from a distant cluster."""

CHANGES_TIMEOUT_S: Final = 30.0
"""The shortest timeout of a request for changes, for which a node may have to scan a whole shard."""

row_fields: Final = attrgetter("key", "value", "create_revision", "mod_revision", "version", "lease")


async def copy_rows(
    job: Job, cut: TakenCut, add: Callable[[list[RowFields]], None], without: Sequence[tuple[bytes, bytes]] = ()
) -> None:
    """Pass the rows at a cut to `add` in key order, except those in the ranges `without`.

    The shards are read one at a time, with at most two pages in memory. A retry continues at the page that failed.
    Raises Compacted if the hold was lost.
    """
    # After a division at the bounds of the excluded ranges, each part lies either inside one of them or outside all.
    cursor = _cursor(cut.position).divided(key for bounds in without for key in bounds)
    parts = [(start, end, revision) for start, end, revision in cursor.parts() if not _is_in_any(start, without)]

    copier = _RowCopier(job, cut.source, add)
    try:
        for start, end, revision in parts:
            await copier.copy(start, end, revision)
    finally:
        await copier.close()


class _RowCopier:
    """Copies key ranges in pages. The node reads the next page while the current one is being written."""

    def __init__(self, job: Job, source: Source, add: Callable[[list[RowFields]], None]) -> None:
        self._job = job
        self._source = source
        self._add = add
        self._background = Background()
        self._pacer = _pacer(job)
        self._page_keys = growing(least=PAGE_KEYS, scale_max=PAGE_SCALE_MAX)

    async def copy(self, start: bytes, end: bytes, revision: int) -> None:
        """Pass the rows that the range [start, end) had at a revision to `add`."""
        pending = self._start_reading(start, end, revision)
        while True:
            page = await pending
            check_cluster(page.header, self._source)
            if page.more:
                pending = self._start_reading(next_key(page.kvs[-1].key), end, revision)
                for _ in range(TURNS_TO_SEND):  # The request must be sent before `add` blocks the event loop.
                    await next_turn()

            self._add(list(map(row_fields, page.kvs)))
            self._job.observer.advance(len(page.kvs))
            if not page.more:
                return

    async def close(self) -> None:
        """Cancel the read that is in flight, if there is one."""
        await self._background.cancel()

    def _start_reading(self, start: bytes, end: bytes, revision: int) -> asyncio.Task[RangeResponse]:
        task = self._background.start(self._job.retry(partial(self._read_page, start, end, revision)))
        ignore_outcome(task)  # If `add` fails, the task is never awaited.
        return task

    async def _read_page(self, start: bytes, end: bytes, revision: int) -> RangeResponse:
        began = self._pacer.clock.now()
        page = await _read_rows(self._job, start, end, revision, int(self._page_keys.size))
        if page.more:
            # The pacer adapts the size of the next page to the time that these rows have taken.
            await self._pacer.after_batch(start, began, (self._page_keys, len(page.kvs)))
        return page


async def copy_changes(job: Job, previous: Position, cut: TakenCut, add: Callable[[list[Event]], None]) -> None:
    """Pass the changes after `previous` and up to a cut to `add`. The changes of each key are in order.

    A page may end inside a revision. From a distant cluster, several key ranges are read concurrently.

    Raises:
        Compacted: The cluster no longer has all of these changes.
        NewBackupNeeded: The cluster has not reached `previous`.
    """
    after = _cursor(previous)
    until = _cursor(cut.position)
    if not until.has_reached(after):
        raise NewBackupNeeded("the cluster's state is older than the backup's latest cut, so it has lost some writes")

    requests = [
        ChangesRequest(key=start, range_end=end or END_OF_KEYS, after=revision, until=until.revision_of(start))
        for start, end, revision in after.divided(until.starts).parts()
    ]

    async def copy_page(request: ChangesRequest) -> None:
        remaining = await _copy_page_of_changes(job, cut.source, request, add)
        requests.extend(remaining)

    # The requests cover disjoint keys, so their pages can be added in any order.
    pacer = _pacer(job)
    concurrent_pages = growing(least=1, scale_max=CHANGE_PAGES_AT_ONCE_MAX)
    background = Background()
    try:
        while requests:
            began = pacer.clock.now()
            count = min(len(requests), int(concurrent_pages.size))
            tasks = [background.start(copy_page(requests.pop())) for _ in range(count)]
            for task in tasks:
                ignore_outcome(task)  # The first error ends the copy.
            await asyncio.gather(*tasks)
            if requests:
                # The pacer adapts the number of concurrent pages to the time that these pages have taken.
                await pacer.after_batch(requests[-1].key, began, (concurrent_pages, count))
    finally:
        await background.cancel()


async def _copy_page_of_changes(
    job: Job, source: Source, request: ChangesRequest, add: Callable[[list[Event]], None]
) -> list[ChangesRequest]:
    """Pass the first page of a request to `add`. Return the requests for the rest, which may reuse `request`."""
    page = await job.retry(partial(_read_changes, job, request))
    check_cluster(page.header, source)
    remaining = []
    if page.end:  # The shard has split, and the page covers only its lower half.
        remaining.append(_split_off(request, page.end))

    events = [_event(event) for event in page.events]
    add(events)
    job.observer.advance(len(events))
    if page.through >= request.until:
        return remaining

    request.after = page.through
    request.from_key = page.next_key

    # The history has no index by revision, so a node scans the whole key range for each page. Halving the range avoids
    # quadratic time.
    if events:
        middle = sorted(event.key for event in events)[len(events) // 2]
        if middle > request.key:
            remaining.append(_split_off(request, middle))
    remaining.append(request)
    return remaining


def _is_in_any(key: bytes, ranges: Sequence[tuple[bytes, bytes]]) -> bool:
    return any(start <= key and (not end or key < end) for start, end in ranges)


def _split_off(request: ChangesRequest, key: bytes) -> ChangesRequest:
    """Limit a request to the keys below `key`, and return the same request for its other keys."""
    upper = ChangesRequest()
    upper.CopyFrom(request)
    upper.key = key
    request.range_end = key
    return upper


def _pacer(job: Job) -> BulkPacer:
    return pacer_for(lambda: job.core.caller, job.core.clock, job.core.timeout)


async def _read_rows(job: Job, start: bytes, end: bytes, revision: int, limit: int) -> RangeResponse:
    request = RangeRequest(key=start, range_end=end or END_OF_KEYS, position=Position.at(revision, start, end).wire)
    request.limit = limit
    request.strength = SERIALIZABLE
    request.without_count = True
    page = await read_range(job.core.caller, request, job.core.timeout)
    if page.more and not page.kvs:
        raise ServerFault("the node returned an empty page of a range scan but reported that more keys follow")
    return page


async def _read_changes(job: Job, request: ChangesRequest) -> ChangesResponse:
    command = Command(changes=request).SerializeToString()
    timeout = max(job.core.timeout, CHANGES_TIMEOUT_S)
    reply, _ = await job.core.caller.find_replica(command, request.key, timeout=timeout)
    return reply.changes


def _cursor(position: Position) -> Cursor:
    return Cursor.within(position.wire, SMALLEST_KEY, b"")


def _event(wire: watch_pb2.Event) -> Event:
    kv = wire.kv
    if wire.kind == watch_pb2.Event.DELETE:
        return Event("delete", kv.key, b"", kv.mod_revision)
    return Event("put", kv.key, kv.value, kv.mod_revision, kv.create_revision, kv.version, kv.lease)


def check_cluster(header: ResponseHeader, source: Source) -> None:
    """Raise NewBackupNeeded unless a response comes from the cluster that is being backed up."""
    if f"{header.cluster:016x}" != source.cluster_id:
        raise NewBackupNeeded("another cluster has replaced the one that was being backed up")
