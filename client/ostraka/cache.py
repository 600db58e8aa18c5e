"""A local copy of a key range, which a watch keeps up to date.

Rule 1. The copy changes by whole revisions of a shard, and a reload replaces it in one step. No reader on any thread
sees a part of either.
Rule 2. The copy stays readable during an outage and during a reload. Only `sync` shows whether it is current.
"""

from __future__ import annotations

import _thread
import asyncio
import logging
from collections.abc import Generator, ItemsView, Iterator, KeysView, Mapping, Sequence, ValuesView
from types import TracebackType
from typing import Any, Final, Self

from ostraka._codec import Bytes, Duration, as_bytes, key_value, seconds_of
from ostraka._feed.cursor import Cursor
from ostraka._feed.feed import Batch, Feed, InitialPage
from ostraka.errors import (
    ClientClosed,
    Compacted,
    FutureRevision,
    OstrakaError,
    PermissionDenied,
    Unauthenticated,
)
from ostraka.position import Position
from ostraka.transport import process
from ostraka.v1.watch_pb2 import Event, WatchRequest
from ostraka.values import KeyValue
from ostraka.watches import Startup, Watching, close_when_dropped, describe_keys

RELOAD_PAUSE_S: Final = 1.0
"""The time between two attempts to reload a cache."""

_logger: Final = logging.getLogger("ostraka")


class Mirror:
    """Holds the keys of a cache, and updates them on the client's event loop. Other threads read under `lock`."""

    def __init__(self, watching: Watching, request: WatchRequest, timeout: float) -> None:
        self.name = f"the cache of {describe_keys(request)}"
        self.lock = _thread.RLock()  # A signal handler can read the cache on a thread that is already reading it.
        self.entries: dict[bytes, KeyValue] = {}
        self.cursor: Cursor | None = None
        """The position of `entries`, or None before they are loaded."""
        self.is_closed = False
        self.denial: OstrakaError | None = None
        """The error with which access control has ended the cache."""
        self._watching = watching
        self._request = request
        self._timeout = timeout
        self._feed = watching.feed(request, timeout, self.name)
        self._is_reloading = False
        self._startup = Startup(watching.background)
        self._task: asyncio.Task[None] | None = None
        self._waiting: dict[asyncio.Event, None] = {}
        process.restart_after_fork(self)

    def _restart_in_child(self) -> None:
        self.lock = _thread.RLock()  # Another thread may have held it.

    @property
    def is_inherited(self) -> bool:
        """Whether the cache is open but no longer updated, because this process was forked."""
        return self._watching.successor is not None and not self.is_closed

    def replacement(self) -> Cache:
        """Return a new cache of the same keys for this process."""
        watching = self._watching
        while watching.successor is not None:
            watching = watching.successor
        return Cache(watching, self._request, self._timeout)

    async def start(self) -> None:
        """Load the keys, unless they are loaded, and follow their changes from then on."""
        if self.cursor is None and not self.is_closed:
            await self._startup.run(self._start)
        if self.cursor is None:
            raise ClientClosed(f"{self.name} was closed before it was loaded")

    async def sync(self, timeout: Duration | None) -> None:
        """Wait until the entries include every write that has been acknowledged."""
        timeout = seconds_of(timeout)
        if timeout is not None and not timeout > 0:
            raise ValueError(f"timeout must be positive; got {timeout}")
        self._check_open()
        clock, seconds = self._watching.clock, timeout or self._timeout
        deadline, changed = clock.now() + seconds, asyncio.Event()
        reader = self._watching.feed(self._request, seconds, self.name)
        goal = await reader.current_position()
        timer, self._waiting[changed] = clock.call_at(deadline, changed.set), None
        try:
            while not self._has_reached(goal, reader.cluster):
                if clock.now() >= deadline:
                    why = f"{self.name} did not catch up with the cluster within {seconds:g} s"
                    raise self._watching.caller.timed_out(why)
                changed.clear()
                await changed.wait()
        finally:
            timer.cancel()
            del self._waiting[changed]

    def close(self) -> None:
        """Stop following the changes."""
        self.is_closed = True
        if self._watching.successor is not None:  # The tasks belong to the parent of this process.
            return
        self._startup.cancel()
        self._feed.close()
        if self._task is not None:
            self._task.cancel()
        self._notify()

    def _check_open(self) -> None:
        if self.denial is not None:
            raise self.denial.again()
        if self.is_closed:
            raise ClientClosed(f"{self.name} is closed, so it is no longer updated")

    def _has_reached(self, goal: Cursor, cluster: int) -> bool:
        """Return whether the entries have reached a position of this cluster. If not, make the feed catch up."""
        self._check_open()
        if self.cursor is None or self._is_reloading or cluster != self._feed.cluster:
            return False
        if self.cursor.has_reached(goal):
            return True
        self._feed.hurry(goal)
        return False

    async def _start(self) -> None:
        await self._load()
        self._task = self._watching.background.start(self._follow())

    async def _load(self) -> None:
        feed = self._watching.feed(self._request, self._timeout, self.name)
        try:
            cursor, entries = await feed.start(), await self._read_all(feed)
        except BaseException:
            feed.close()
            raise
        with self.lock:
            self._feed, self.entries, self.cursor, self._is_reloading = feed, entries, cursor, False
        self._notify()

    async def _read_all(self, feed: Feed) -> dict[bytes, KeyValue]:
        entries: dict[bytes, KeyValue] = {}
        while True:
            await feed.wait(self._watching.clock.now() + self._timeout)
            if not (pages := feed.take()):
                why = f"{self.name} could not be loaded: no response within {self._timeout:g} s"
                raise self._watching.caller.timed_out(why)
            for page in pages:
                _apply(page.events, entries)
                if isinstance(page, InitialPage) and page.is_last:
                    return entries

    async def _follow(self) -> None:
        try:
            while True:
                try:
                    if self._is_reloading:
                        await self._load()
                    await self._feed.wait()
                    self._advance(self._feed.take())
                except ClientClosed:
                    return
                except (Unauthenticated, PermissionDenied) as error:
                    _logger.warning("%s has ended: %s: %s", self.name, error.what, error.why)
                    self.denial = error.again()
                    return
                except OstrakaError as error:
                    await self._prepare_reload(error)
        finally:
            if self._watching.successor is None:  # Otherwise the next read continues with the successor.
                self.close()

    async def _prepare_reload(self, error: OstrakaError) -> None:
        is_expected = isinstance(error, Compacted | FutureRevision) and not self._is_reloading
        if not self._is_reloading:
            _logger.warning("%s is being reloaded: %s: %s", self.name, error.what, error.why)
        self._is_reloading = True
        if not is_expected:
            await self._watching.caller.pause(self._watching.clock.now() + RELOAD_PAUSE_S)

    def _advance(self, batches: Sequence[Batch | InitialPage]) -> None:
        with self.lock:
            for batch in batches:
                assert isinstance(batch, Batch), "the initial state precedes all changes"
                assert self.cursor is not None
                _apply(batch.events, self.entries)
                self.cursor = self.cursor.advanced(batch.start, batch.end, batch.through)
        self._notify()

    def _notify(self) -> None:
        for changed in self._waiting:
            changed.set()


def _apply(events: Sequence[Event], entries: dict[bytes, KeyValue]) -> None:
    for event in events:
        if event.kind == Event.DELETE:
            entries.pop(event.kv.key, None)
        else:
            entry = key_value(event.kv)
            entries[entry.key] = entry


class CacheView(Mapping[bytes, bytes]):
    """The methods for reading a cache, which are the same for asyncio and for threads. None of them blocks."""

    def __init__(self, mirror: Mirror) -> None:
        self._mirror = mirror

    def __repr__(self) -> str:
        return f"<ostraka.Cache: {self._mirror.name}, with {len(self._mirror.entries)} keys>"

    def __getitem__(self, key: Bytes) -> bytes:
        if (found := self.entry(key)) is None:
            raise KeyError(key)
        return found.value

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        with self._loaded().lock:
            return len(self._mirror.entries)

    def get(self, key: Bytes, default: Any = None) -> Any:
        """Return the value of a key, or `default` if the key does not exist. Pass the whole key, with its prefix."""
        return default if (found := self.entry(key)) is None else found.value

    def entry(self, key: Bytes) -> KeyValue | None:
        """Return a key with its value and revisions, or None if it does not exist."""
        raw = as_bytes(key)
        with self._loaded().lock:
            return self._mirror.entries.get(raw)

    def snapshot(self) -> dict[bytes, bytes]:
        """Return a copy of the keys and values, in key order. Use it to read several keys from the same state.

        `dict(cache)` reads the keys one by one, so on another thread it can find that a key has just been deleted.
        """
        with self._loaded().lock:
            entries = list(self._mirror.entries.values())
        return {entry.key: entry.value for entry in sorted(entries)}

    def keys(self) -> KeysView[bytes]:
        """Return the keys of a `snapshot`."""
        return self.snapshot().keys()

    def values(self) -> ValuesView[bytes]:
        """Return the values of a `snapshot`."""
        return self.snapshot().values()

    def items(self) -> ItemsView[bytes, bytes]:
        """Return the keys and values of a `snapshot`."""
        return self.snapshot().items()

    @property
    def position(self) -> Position:
        """The position that the cache has reached."""
        cursor = self._loaded().cursor
        assert cursor is not None
        return Position(cursor.wire())

    @property
    def closed(self) -> bool:
        """Whether the cache or its client was closed. The cache then keeps its last state."""
        return self._mirror.is_closed

    def _loaded(self) -> Mirror:
        process.check_fork()
        if self._mirror.is_inherited:
            self._reload_in_child()
        if self._mirror.denial is not None:
            raise self._mirror.denial.again()
        if self._mirror.cursor is None:
            raise RuntimeError("the cache is not loaded yet: use `await client.cache(...)` or `async with`")
        return self._mirror

    def _reload_in_child(self) -> None:
        raise ClientClosed("the cache was loaded before the process was forked: call `cache` again in the child")


class Cache(CacheView):
    """A read-only mapping from keys to values that a watch keeps up to date. Get one from `Client.cache`.

    Keys may be passed as str or bytes, and are returned as bytes. Any task or thread may read the cache. It usually
    lags by milliseconds, and keeps its last state during an outage; `sync` waits until it is current. If its position
    is compacted, it reloads itself. It is closed at the end of its block, or when nothing references it any more. If
    its user loses access, it ends, and every read raises `PermissionDenied` or `Unauthenticated`.

    Example:
        async with client.cache(prefix="flags/") as flags:
            await client.put("flags/dark-mode", "on")
            await flags.sync()
            assert flags["flags/dark-mode"] == b"on"
    """

    def __init__(self, watching: Watching, request: WatchRequest, timeout: float) -> None:
        """Create a cache. Applications use `Client.cache` instead."""
        super().__init__(Mirror(watching, request, timeout))

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._mirror.cursor is None:
            close_when_dropped(self, self._mirror.close)
            await self._mirror.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def sync(self, timeout: Duration | None = None) -> None:
        """Wait until the cache reflects every write that was acknowledged before this call, by any client.

        Args:
            timeout: The time limit in seconds. The default is the one with which the cache was created.

        Raises:
            Retryable: The cluster did not respond in time, so the cache may be stale.
            ClientClosed: The cache or its client was closed.
        """
        await self._loaded().sync(timeout)

    async def close(self) -> None:
        """Stop updating the cache. It stays readable. Closing a closed cache has no effect."""
        self._mirror.close()
