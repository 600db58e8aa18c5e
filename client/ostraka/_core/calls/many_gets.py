"""Reads the keys of a `get_many` as one snapshot, unless its options name a revision or allow stale data.

One response of one shard is already a snapshot. In any other case, the keys are read at the position of a snapshot.
"""

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import batched, groupby
from math import inf
from typing import Final

from ostraka._core.calls.batcher import CALLS_MAX, Batcher
from ostraka._core.calls.bulk import TIMEOUT_S_MIN, WINDOW_BYTES, WINDOW_KEYS, BulkRead, WindowSize, key_windows
from ostraka._core.calls.caller import ClusterCaller
from ostraka._core.calls.snapshots import take_snapshot
from ostraka._protocol.codec import ReadOptions, at_ms_of, by_key
from ostraka._protocol.key_ranges import next_key
from ostraka._protocol.pacing import BulkPacer
from ostraka._protocol.position import Position
from ostraka._protocol.values import KeyValue
from ostraka.errors import InvalidRequest, TooLarge
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import RangeResponse

ONE_REQUEST_KEYS_MAX: Final = 4096
"""The number of keys that a node reads for one request."""
NAMED_BYTES_MAX: Final = 4096
"""A request for a snapshot names keys singly up to this total size, and otherwise one range for each shard."""

_NO_OPTIONS: Final = ReadOptions()


class ManyGets:
    """Executes one `get_many`. `get` reads a key with options and a timeout, in a request of its own."""

    def __init__(
        self,
        caller: ClusterCaller,
        batcher: Batcher,
        get: Callable[[ReadOptions, float, bytes], Awaitable[KeyValue | None]],
        options: ReadOptions,
        pacer: BulkPacer,
        timeout: float,
    ) -> None:
        self._caller = caller
        self._batcher = batcher
        self._get = get
        self._options = options
        self._pacer = pacer
        self._timeout = timeout
        self._deadline = inf

    async def read(self, keys: list[bytes]) -> list[KeyValue | None]:
        """Return the results in the order of the keys, or raise the first error."""
        # The timeout is that of a batch, so the snapshot and the reads of a single batch share it.
        if len(keys) <= WINDOW_KEYS:
            self._deadline = self._pacer.clock.now() + self._timeout

        options = self._options
        if options.revision is not None or options.serializable or options.max_staleness is not None:
            return await self._read_each(keys, options)

        unread = sorted(set(keys))
        if len(unread) < 2:
            return await self._read_each(keys, options)

        found: dict[bytes, KeyValue | None] = {}
        page = await self._read_in_one_shard(unread) if options == _NO_OPTIONS else None
        if page is not None:
            found.update(by_key(page))
            if page.count >= len(unread):
                return list(map(found.get, keys))
            position = Position.at(page.read_revision, b"", b"")._in_cluster(page.header.cluster)
            del unread[: page.count]
        else:
            at_ms = 0 if options.at is None else at_ms_of(options.at)
            try:
                position = await take_snapshot(self._caller, list(self._ranges_of(unread)), self._next_timeout(), at_ms)
            except InvalidRequest:  # The read of the invalid key reports the problem in the caller's terms.
                await self._read_each(unread, options)
                raise

        if options.min_revision is None:
            results = await self._read_at(position, unread)
        else:
            results = await self._read_each(unread, replace(options, at=None, revision=position))
        found.update(zip(unread, results, strict=True))
        return list(map(found.get, keys))

    def _next_timeout(self) -> float:
        """Return the timeout of the requests that begin now."""
        left_s = self._deadline - self._pacer.clock.now()
        return min(self._timeout, max(left_s, TIMEOUT_S_MIN))

    async def _read_in_one_shard(self, keys: Sequence[bytes]) -> RangeResponse | None:
        """Read the first of the sorted keys with one request. Return None if one request cannot name them all."""
        router = self._caller.router
        is_small = len(keys) <= ONE_REQUEST_KEYS_MAX and sum(map(len, keys)) <= WINDOW_BYTES
        if not is_small or router.shard_of(keys[0]) != router.shard_of(keys[-1]):
            return None

        command = Command()
        command.gets.keys.extend(keys)
        command.gets.takes_columns = True
        try:
            reply = await self._caller.read(command.SerializeToString(), keys[0], timeout=self._timeout)
        except InvalidRequest:  # The shard has been split. If a key is invalid instead, its own read reports that.
            router.stale = True
            return None
        except TooLarge:
            return None
        return reply.range

    def _ranges_of(self, keys: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Yield ranges that contain the sorted keys. They avoid other shards, whose outage must not fail the read."""
        group_of = bytes if sum(map(len, keys)) <= NAMED_BYTES_MAX else self._caller.router.shard_of
        for _, grouped in groupby(keys, group_of):
            group = list(grouped)
            yield group[0], next_key(group[-1])

    async def _read_at(self, position: Position, keys: list[bytes]) -> list[KeyValue | None]:
        """Read sorted keys in batches. A task for each key would cost more than the node's work."""
        starts = [part.start for part in position.wire.parts]
        shard_of = self._caller.router.shard_of

        def batches_of(window: list[bytes]) -> Iterator[list[bytes]]:
            # The position may have been taken before or after a split that the router knows.
            for _, grouped in groupby(window, lambda key: (bisect_right(starts, key), shard_of(key))):
                yield from map(list, batched(grouped, CALLS_MAX, strict=False))

        read_batch = partial(self._batcher.get_batch_at, position)
        bulk = BulkRead(read_batch, batches_of, WindowSize(), self._pacer, self._next_timeout())
        return await _read_windows(keys, bulk)

    async def _read_each(self, keys: list[bytes], options: ReadOptions) -> list[KeyValue | None]:
        is_batched = options == _NO_OPTIONS

        async def read_one(group: list[bytes], timeout: float) -> list[KeyValue | None]:
            (key,) = group
            return [await (self._batcher.get(key, timeout) if is_batched else self._get(options, timeout, key))]

        limits = WindowSize(is_batched=is_batched)
        return await _read_windows(keys, BulkRead(read_one, _singly, limits, self._pacer, self._next_timeout()))


async def _read_windows(keys: list[bytes], bulk: BulkRead[KeyValue | None]) -> list[KeyValue | None]:
    results: list[KeyValue | None] = []
    for window in key_windows(keys, bulk.limits):
        results += await bulk.read(window)
    return results


def _singly(keys: list[bytes]) -> list[list[bytes]]:
    return [[key] for key in keys]
