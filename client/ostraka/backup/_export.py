"""Reads a large shard from one replica in storage order, and sorts its rows.

In key order, each value costs a random read, and each page searches more history than the one before. Storage order
visits each page of the store once. The client sorts the rows, because verifying and restoring read them in key order.

1. The replica lists the ids of the rows in its key index that were not written after the cut. Each is a row of the cut.
2. It reads these rows in the order of their ids. A row that was replaced meanwhile may be missing or have another
   lease.
3. It then reads its history, which has every row of the cut that step 1 or 2 has missed, with the right lease.
4. A key range is accepted only if its rows have the row sum that the replica computed before. No other step needs to
   be right, and after any failure the caller reads the remaining ranges in key order.

An export needs the row sums of the confirmation, and a route to the replica's advertised address.
Its memory is the spool's buffers, one key range, and 2 bytes for each key of the shard. The spool is next to the
backup, and shrinks as the backup grows.

The node keeps no state for an export, which therefore survives its restart. It also pins no snapshot, because that
would stop the truncation of the replica's log, and let its write-ahead file grow.
"""

import logging
from array import array
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from ostraka._protocol import row_hash, row_sum
from ostraka._protocol.pacing import BulkPacer
from ostraka._protocol.row_hash import RowFields
from ostraka._util.clock import next_turn
from ostraka.backup._confirmation import HashedReplica
from ostraka.backup._pages import PAGE_KEYS, row_fields
from ostraka.backup._source import READ_REPLICA_STORAGE, describe_node
from ostraka.backup._spool import Spool
from ostraka.backup.job import Job
from ostraka.errors import OstrakaError
from ostraka.v1.backup_pb2 import ReadReplicaStorageRequest as Request
from ostraka.v1.backup_pb2 import ReadReplicaStorageResponse as Response
from ostraka.v1.check_pb2 import HashRangeResponse

KEYS_MIN: Final = 500_000
"""A shard with fewer keys is read in key order."""

RANGE_BYTES_MAX: Final = 64 << 20
"""A larger range is not sorted in memory. Its values are so large that key order costs little more."""

BUCKET_IDS: Final = 4096
"""The number of consecutive ids that form a bucket, and the approximate number of rows in one request."""

REQUESTS_MIN: Final = 3
"""The number of requests for rows that are in flight. A distant replica gets more."""

TIMEOUT_S: Final = 30.0
"""The shortest timeout of a request. No other replica could serve it instead."""

log = logging.getLogger("ostraka.backup")


class Export:
    """The export of one replica."""

    def __init__(self, job: Job, replica: HashedReplica, directory: Path) -> None:
        """Prepare an export with temporary files in `directory`. The replica's hashes must be row sums."""
        self._job = job
        self._replica = replica
        self._directory = directory
        self._buckets = defaultdict[int, "array[int]"](lambda: array("H"))
        """The ids that are to be read. Under `id // BUCKET_IDS`, each is stored as its remainder, in 2 bytes."""
        self._half_keys = 0
        """The remainder of the progress that `_advance` has not reported yet."""

    async def run(self, add: Callable[[list[RowFields]], None]) -> list[HashRangeResponse]:
        """Pass the rows of as many ranges as possible to `add`, in key order. Return these ranges."""
        if sum(part.keys for part in self._replica.parts) < KEYS_MIN:
            return []

        accepted = []
        async for part, rows in self._verified_ranges():
            for first in range(0, len(rows), PAGE_KEYS):
                add(rows[first : first + PAGE_KEYS])
                await next_turn()
            self._advance(len(rows))
            rows.clear()  # Otherwise they would stay in memory while the next range is sorted.
            accepted.append(part)
        return accepted

    async def _verified_ranges(self) -> AsyncIterator[tuple[HashRangeResponse, list[RowFields]]]:
        """Yield each range whose rows have the replica's row sum, with those rows. Log a failure, and stop."""
        try:
            # The client may have no route to the node's advertised address. This request tests the route, because it
            # is not retried, whereas the later ones would be retried for a minute.
            await describe_node(self._job.client, self._replica.address)

            parts = await self._collect_ids()
            if not parts:
                return

            with closing(Spool(self._directory, [(part.start, part.end) for part in parts])) as spool:
                await self._read_rows(spool)

                # The history has the rows of the cut that were replaced or deleted since.
                async for page in self._pages(Request(history=Request.History())):
                    spool.add(map(row_fields, page.kvs))
                keys_read_by_id = sum(map(len, self._buckets.values()))
                keys_from_history = sum(part.keys for part in parts) - keys_read_by_id
                self._advance(max(0, keys_from_history))

                for number, part in enumerate(parts):
                    rows = await self._job.run_blocking(partial(_take_verified, spool, number, part))
                    if rows is not None:
                        yield part, rows
        except (OstrakaError, OSError) as error:
            log.warning("the backup reads shard %d in key order, which is slower: %s", self._replica.shard, error)

    async def _collect_ids(self) -> list[HashRangeResponse]:
        """Fill the buckets with the ids of the ranges that can be exported, and return those ranges."""
        parts = []
        for part in self._replica.parts:
            ids = await self._exportable_ids(part)
            if ids:
                parts.append(part)
            for row_id in ids:
                self._buckets[row_id // BUCKET_IDS].append(row_id % BUCKET_IDS)
        return parts

    async def _exportable_ids(self, part: HashRangeResponse) -> list[int]:
        """Return the ids of a range's rows, or none if the range is too large to be sorted in memory."""
        ids = list[int]()
        size_bytes = 0
        async for page in self._pages(Request(keys=Request.Keys(start=part.start, end=part.end))):
            ids += page.ids
            size_bytes += page.size_bytes

        # The size omits the rows that were replaced since the cut. The estimate for all rows is
        # `size_bytes * part.keys / len(ids)`, which is compared without the division.
        is_too_large = size_bytes * part.keys > RANGE_BYTES_MAX * len(ids)
        return [] if is_too_large else ids

    async def _read_rows(self, spool: Spool) -> None:
        """Add the rows with the collected ids to the spool."""

        async def read(ids: Sequence[int]) -> None:
            async for page in self._pages(Request(rows=Request.Rows(ids=ids))):
                spool.add(map(row_fields, page.kvs))
            self._advance(len(ids))

        # A request without ids measures the round trip.
        pacer = BulkPacer(self._job.core.clock, lambda key: read(()), TIMEOUT_S)
        await pacer.measure(b"")
        await pacer.for_each(self._ascending_ids(), read, REQUESTS_MIN)

    async def _ascending_ids(self) -> AsyncIterator[Sequence[int]]:
        """Yield the collected ids in storage order, in batches for one request each."""
        ids = list[int]()
        for bucket, offsets in sorted(self._buckets.items()):
            if len(ids) + len(offsets) > BUCKET_IDS:
                yield ids
                ids = []
            ids += [bucket * BUCKET_IDS + offset for offset in sorted(offsets)]
        yield ids

    async def _pages(self, request: Request) -> AsyncIterator[Response]:
        core = self._job.core
        timeout = max(core.timeout, TIMEOUT_S)
        call = partial(core.caller.call_node, self._replica.address, READ_REPLICA_STORAGE)
        request.shard = self._replica.shard
        request.revision = self._replica.parts[0].revision
        while True:
            page = await self._job.retry(partial(call, request, timeout=timeout))
            yield page
            if not page.HasField("rest"):
                return
            request = page.rest

    def _advance(self, keys: int) -> None:
        """Report progress. A key counts half when it is read, and half when it is written."""
        whole, self._half_keys = divmod(self._half_keys + keys, 2)
        self._job.observer.advance(whole)


def _take_verified(spool: Spool, number: int, part: HashRangeResponse) -> list[RowFields] | None:
    """Return the rows of a range, or None if they are not those that the replica has summed."""
    rows = spool.take(number)
    if len(rows) != part.keys or row_sum.sum_rows(rows) != row_hash.decode(part.hash):
        return None
    return rows
