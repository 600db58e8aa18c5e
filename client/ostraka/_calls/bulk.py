"""Reads or writes any number of keys, as concurrent single calls that the batcher combines.

1. The keys are taken from the caller's iterable one window at a time, which bounds the memory and the load.
2. A window starts after every call of the previous one has ended. No call is left running after an error.
3. The windows are made by plain generators, so the blocking client runs the caller's iterable on the caller's thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice
from types import TracebackType
from typing import Any, Final, Generic, Self, TypeAlias, TypeVar, cast

from ostraka._codec import Bytes, as_bytes
from ostraka.errors import OstrakaError, OutcomeUnknown, Permanent, Retryable

WINDOW_KEYS: Final = 1024
"""The maximum number of keys that one bulk call has in flight."""
FENCED_WINDOW_KEYS: Final = 16
"""The limit for fenced writes, which are slow cross-shard transactions if the lock is in another shard."""
WINDOW_BYTES: Final = 1 << 20
"""A window of puts ends with the key and value that bring it to this size."""

Result = TypeVar("Result")
Entry = TypeVar("Entry")
Items: TypeAlias = Mapping[Any, Bytes] | Iterable[tuple[Bytes, Bytes]]
"""The argument of `put_many`. The key type of a mapping is invariant, so it cannot be given as a union."""


def key_windows(keys: Iterable[Bytes]) -> Iterator[list[bytes]]:
    """Yield the keys to read in windows. Raises TypeError if one is invalid."""
    return _windows(keys, WINDOW_KEYS, "get")


def delete_windows(keys: Iterable[Bytes], *, is_fenced: bool) -> Iterator[list[bytes]]:
    """Yield the keys to delete in windows. Raises TypeError if one is invalid."""
    return _windows(keys, FENCED_WINDOW_KEYS if is_fenced else WINDOW_KEYS, "delete")


def _windows(keys: Iterable[Bytes], size: int, single_call: str) -> Iterator[list[bytes]]:
    if isinstance(keys, Bytes):
        raise TypeError(
            f"keys must be a list or another iterable of keys, not a single key: use {single_call}() for one key"
        )
    raw = map(as_bytes, keys)
    while window := list(islice(raw, size)):
        yield window


async def read_window(get: Callable[[bytes], Awaitable[Result]], keys: list[bytes]) -> list[Result]:
    """Read the keys concurrently, and return the results in order or raise the first error."""
    outcomes = await asyncio.gather(*map(get, keys), return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return cast("list[Result]", outcomes)


def item_windows(items: Items, *, is_fenced: bool = False) -> Iterator[Iterable[tuple[bytes, bytes]]]:
    """Yield the keys and values in windows, in which a repeated key has its last value. Raises TypeError."""
    window, size = dict[bytes, bytes](), 0
    for item in items.items() if isinstance(items, Mapping) else items:
        if not isinstance(item, tuple | list) or len(item) != 2:
            raise TypeError("items must be a mapping or an iterable of (key, value) pairs")
        key, value = as_bytes(item[0]), as_bytes(item[1])
        window[key] = value
        size += len(key) + len(value)
        if len(window) == (FENCED_WINDOW_KEYS if is_fenced else WINDOW_KEYS) or size >= WINDOW_BYTES:
            yield window.items()
            window, size = {}, 0
    if window:
        yield window.items()


class BulkWrite(Generic[Entry]):
    """Writes the windows of one `put_many` or `delete_many`.

    An error that leaves its `with` block is changed so that it never claims that nothing was written if something was.
    """

    def __init__(self, write_one: Callable[[Entry], Awaitable[int]], progress: str) -> None:
        """Prepare the call. `write_one` returns how many keys it has changed, and `progress` begins error messages."""
        self._write_one = write_one
        self._progress = progress
        self.changed = 0
        """The number of keys that have been put or deleted."""

    async def write(self, window: Iterable[Entry]) -> None:
        """Write the keys concurrently. Raises an error that says "not applied" only if that holds for every failure."""
        outcomes = await asyncio.gather(*map(self._write_one, window), return_exceptions=True)
        errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        self.changed += sum(outcome for outcome in outcomes if isinstance(outcome, int))
        if errors:
            raise next((error for error in errors if not isinstance(error, Retryable | Permanent)), errors[0])

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self.changed or not isinstance(error, Exception):
            return
        progress = f"{self._progress} at least {self.changed:,} of its keys"
        if isinstance(error, OstrakaError):
            raise OutcomeUnknown(f"{progress}; then {error.what}: {error.why}") from error
        error.add_note(f"{progress}.")
