"""Reads or writes any number of keys, in groups of one shard, or as single calls that the batcher combines.

1. The keys are taken from the caller's iterable one window at a time, which bounds the memory and the load.
2. A window starts after every call of the previous one has ended. No call is left running after an error.
3. The windows are made by plain generators, so the blocking client runs the caller's iterable on the caller's thread.
4. Windows grow if the cluster is distant (`_protocol/pacing.py`). They never overlap, so the last value of a key wins.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import chain, groupby
from types import TracebackType
from typing import Any, Final, Self, cast

from ostraka._protocol.codec import Bytes, as_bytes
from ostraka._protocol.pacing import SCALE_MAX, BulkPacer, growing
from ostraka._util.clock import Clock
from ostraka.errors import DeadlineExceeded, OstrakaError, Permanent, Retryable, TooLarge, _PartlyApplied

WINDOW_KEYS: Final = 1024
"""The number of keys that one bulk call has in flight at first."""
GROUP_KEYS: Final = 128
"""The number of writes in one transaction. It costs much less than a command for each, especially with a fence."""
WINDOW_BYTES: Final = 1 << 20
"""A window ends with the key or value that brings it to this size, or to the size to which it has grown."""
UNBATCHED_SCALE_MAX: Final = 3
"""Limits the growth for gets with options. Each is a request of its own, of which a stream can have 4,096."""
TIMEOUT_S_MIN: Final = 0.001
"""The timeout of a request that begins at the deadline, so that it fails like any other."""

type ReadFirst[Result] = Callable[[list[bytes], float], Awaitable[Sequence[Result]]]
"""Reads keys within a timeout, and returns the results of at least the first one, in order."""
type Items = Mapping[Any, Bytes] | Iterable[tuple[Bytes, Bytes]]
"""The argument of `put_many`. The key type of a mapping is invariant, so it cannot be given as a union."""


class WindowSize:
    """The current limits of the windows of one bulk call."""

    def __init__(self, *, is_batched: bool = True) -> None:
        self.keys = growing(WINDOW_KEYS, SCALE_MAX if is_batched else UNBATCHED_SCALE_MAX)
        self.bytes = growing(WINDOW_BYTES)
        self.is_last = False
        """Whether the input has ended, so that no further window needs a size. The generator of the windows sets it."""

    def is_full(self, key_count: int, size_bytes: int) -> bool:
        """Return whether a window with this many keys and bytes has reached a limit."""
        return key_count >= self.keys.size or size_bytes >= self.bytes.size

    async def adapt(self, pacer: BulkPacer, began: float, last_key: bytes, key_count: int, size_bytes: int) -> None:
        """Adapt the limits to a window that has just ended with `last_key`, unless it was the last one."""
        if not self.is_last:
            await pacer.after_batch(last_key, began, (self.keys, key_count), (self.bytes, size_bytes))


def key_windows(keys: Iterable[Bytes], limits: WindowSize | None = None) -> Iterator[list[bytes]]:
    """Yield the keys to read in windows. Raises TypeError if one is invalid."""
    return _windows(keys, limits or WindowSize(), single_call="get")


def listed_keys(keys: Iterable[Bytes]) -> list[bytes]:
    """Return the keys to read as a list. Raises TypeError if one is invalid."""
    return [key for window in key_windows(keys) for key in window]


def delete_windows(keys: Iterable[Bytes], limits: WindowSize) -> Iterator[list[bytes]]:
    """Yield the keys to delete in windows. Raises TypeError if one is invalid."""
    return _windows(keys, limits, single_call="delete")


def _windows(keys: Iterable[Bytes], limits: WindowSize, *, single_call: str) -> Iterator[list[bytes]]:
    """Yield the keys in windows. `single_call` is the method that the error for a single key recommends."""
    if isinstance(keys, Bytes):
        raise TypeError(
            f"keys must be a list or another iterable of keys, not a single key: use {single_call}() for one key"
        )
    window = list[bytes]()
    size_bytes = 0
    for key in map(as_bytes, keys):
        window.append(key)
        size_bytes += len(key)
        if limits.is_full(len(window), size_bytes):
            yield window
            window = []
            size_bytes = 0
    if window:
        limits.is_last = True
        yield window


async def read_window[Keys: (bytes, list[bytes]), Result](
    get: Callable[[Keys], Awaitable[Result]], keys: Iterable[Keys]
) -> list[Result]:
    """Read keys or groups of keys concurrently, and return the results in order or raise the first error."""
    outcomes = await asyncio.gather(*map(get, keys), return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return cast("list[Result]", outcomes)


class BulkRead[Result]:
    """Reads the windows of one `get_many`."""

    def __init__(
        self,
        read_first: ReadFirst[Result],
        groups_of: Callable[[list[bytes]], Iterable[list[bytes]]],
        limits: WindowSize,
        pacer: BulkPacer,
        timeout: float,
    ) -> None:
        """Prepare the call. `groups_of` divides a window into consecutive keys that `read_first` accepts together."""
        self.limits = limits
        self._read_first = read_first
        self._groups_of = groups_of
        self._pacer = pacer
        self._timeout = timeout

    async def read(self, keys: list[bytes]) -> list[Result]:
        """Read the groups of the keys concurrently, and return the results in order or raise the first error."""
        window = _WindowRead(self._read_first, self._pacer.clock, self._timeout, key_count=len(keys))
        results = await read_window(window.read_group, self._groups_of(keys))
        await self.limits.adapt(self._pacer, window.began, keys[-1], len(keys), sum(map(len, keys)))
        return list(chain.from_iterable(results))


class _WindowRead[Result]:
    """Reads the keys of one window, and repeats the reads that time out while the window is making progress.

    The size of the values is unknown in advance. A window that has grown therefore gets one timeout for every
    `WINDOW_KEYS` keys, as long as values are still arriving in the second half of each timeout.
    """

    def __init__(self, read_first: ReadFirst[Result], clock: Clock, timeout: float, *, key_count: int) -> None:
        self._read_first = read_first
        self._clock = clock
        self._timeout = timeout
        self._retries_max = (key_count - 1) // WINDOW_KEYS
        self.began = clock.now()
        self._progressed_at = self.began
        """The time at which the latest value of any key has arrived."""

    async def read_group(self, keys: list[bytes]) -> list[Result]:
        """Read one group of the window. The requests that follow a full response share the timeout of the first."""
        results: list[Result] = []
        sent_at = self.began
        left_s = self._timeout
        retries_left = self._retries_max
        while len(results) < len(keys):
            try:
                results += await self._read_first(keys[len(results) :], left_s)
            except DeadlineExceeded:
                is_stalled = self._progressed_at < sent_at + self._timeout / 2
                if not retries_left or is_stalled:
                    raise
                sent_at = self._clock.now()
                left_s = self._timeout
                retries_left -= 1
            else:
                self._progressed_at = self._clock.now()
                left_s = max(sent_at + self._timeout - self._progressed_at, TIMEOUT_S_MIN)
        return results


def item_windows(items: Items, limits: WindowSize) -> Iterator[Collection[tuple[bytes, bytes]]]:
    """Yield the keys and values in windows, in which a repeated key has its last value. Raises TypeError."""
    window = dict[bytes, bytes]()
    size_bytes = 0
    pairs = items.items() if isinstance(items, Mapping) else items
    for item in pairs:
        if not isinstance(item, (tuple, list)) or len(item) != 2:
            raise TypeError("items must be a mapping or an iterable of (key, value) pairs")
        key, value = as_bytes(item[0]), as_bytes(item[1])
        window[key] = value
        size_bytes += len(key) + len(value)
        if limits.is_full(len(window), size_bytes):
            yield window.items()
            window = {}
            size_bytes = 0
    if window:
        limits.is_last = True
        yield window.items()


class PartialWrite:
    """Counts the keys that a call has changed if it is not atomic.

    If keys were changed, an OstrakaError from its `with` block is replaced, because it could claim that nothing was.
    Any other exception, including a cancellation or an interruption, gets a note with the count.
    """

    def __init__(self, progress: str) -> None:
        """Start counting. `progress` begins error messages."""
        self._progress = progress
        self.changed = 0
        """The number of keys that have been put or deleted."""

    def add(self, keys: int) -> None:
        """Count further keys that have been put or deleted."""
        self.changed += keys

    def note_on(self, error: BaseException) -> None:
        """Add the count to an exception, unless it is 0 or the exception already has it."""
        note = f"{self._describe()}."
        if self.changed and note not in getattr(error, "__notes__", ()):
            error.add_note(note)

    def _describe(self) -> str:
        return f"{self._progress} at least {self.changed:,} of its keys"

    def __enter__(self) -> Self:
        awaited = _awaited.get()
        if awaited is not None:
            awaited.append(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.changed and isinstance(error, OstrakaError):
            raise _PartlyApplied(f"{self._describe()}; then {error.what}: {error.why}") from error
        if error is not None:
            self.note_on(error)


_awaited: Final = ContextVar[list[PartialWrite] | None]("ostraka_partial_writes", default=None)
"""Collects the partial writes of the blocking call whose task has copied this context."""


@contextmanager
def awaiting_partial_write() -> Iterator[None]:
    """Add the count of a `PartialWrite` on the loop thread to an exception that interrupts the waiting thread."""
    awaited: list[PartialWrite] = []
    before = _awaited.set(awaited)
    try:
        yield
    except OstrakaError:
        raise  # Its message has the count.
    except BaseException as error:
        for write in awaited.copy():
            write.note_on(error)
        raise
    finally:
        _awaited.reset(before)


class BulkWrite[Entry: bytes | tuple[bytes, bytes]](PartialWrite):
    """Writes the windows of one `put_many` or `delete_many`."""

    def __init__(
        self,
        write_one: Callable[[Entry], Awaitable[int]],
        progress: str,
        limits: WindowSize,
        pacer: BulkPacer,
        *,
        write_group: Callable[[list[Entry]], Awaitable[int]] | None,
        shard_of: Callable[[Entry], int],
    ) -> None:
        """Prepare the call. The writers return how many keys they have changed. `progress` begins error messages.

        With `write_group`, the keys of one shard are written in groups.
        """
        super().__init__(progress)
        self._write_one = write_one
        self._write_group = write_group
        self._shard_of = shard_of
        self._pacer = pacer
        self.limits = limits

    async def write(self, window: Collection[Entry]) -> None:
        """Write the keys concurrently. Raises an error that says "not applied" only if that holds for every failure."""
        began = self._pacer.clock.now()
        if self._write_group is None:
            outcomes = await asyncio.gather(*map(self._write_one, window), return_exceptions=True)
        else:
            # Concurrent groups with the same key would conflict, and a group in two shards needs a two-phase commit.
            by_shard = [list(entries) for _, entries in groupby(sorted(set(window)), self._shard_of)]
            outcomes = await self._write_groups(by_shard, GROUP_KEYS)
        errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        self.add(sum(outcome for outcome in outcomes if isinstance(outcome, int)))
        if errors:
            # Retryable and Permanent both mean "not applied", which would be false if another write is in doubt.
            uncertain = (error for error in errors if not isinstance(error, Retryable | Permanent))
            raise next(uncertain, errors[0])

        # The entry of a delete is only a key.
        entries: Collection[bytes | tuple[bytes, bytes]] = window
        items = [entry if isinstance(entry, tuple) else (entry, b"") for entry in entries]
        size_bytes = sum([len(key) + len(value) for key, value in items])
        last_key, _ = items[-1]
        await self.limits.adapt(self._pacer, began, last_key, len(items), size_bytes)

    async def _write_groups(self, by_shard: list[list[Entry]], size: int) -> list[int | BaseException]:
        """Write groups of `size` entries concurrently, and return each outcome. A group that is too large is halved."""

        async def write(group: list[Entry]) -> list[int | BaseException]:
            assert self._write_group is not None
            try:
                return [await (self._write_group(group) if len(group) > 1 else self._write_one(group[0]))]
            except OstrakaError as error:
                if isinstance(error, TooLarge) and len(group) > 1:
                    return await self._write_groups([group], (len(group) + 1) // 2)
                return [error]

        groups = (entries[start : start + size] for entries in by_shard for start in range(0, len(entries), size))
        outcomes = await asyncio.gather(*map(write, groups), return_exceptions=True)
        return [each for outcome in outcomes for each in (outcome if isinstance(outcome, list) else [outcome])]
