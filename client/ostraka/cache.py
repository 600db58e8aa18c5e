"""A local copy of a key range, which a watch keeps up to date.

Rule 1. The copy changes by whole revisions of a shard, and a reload replaces it in one step. No reader on any thread
sees a part of either.
Rule 2. The copy stays readable during an outage and during a reload. It is not readable from a denial until the next
successful reload, because its user may no longer see the keys.
Rule 3. After any interruption, the copy counts as current only once it has reached a position that was read later.
Rule 4. Only closing the cache or its client ends the attempts to update it. `_client/lifecycle.py` runs them.
Rule 5. The copy is not readable before its first load, because it would report existing keys as missing.
Rule 6. Each event loop that awaits an asyncio cache has a copy of its own. Other code reads the newest copy.
"""

from __future__ import annotations

import _thread
import asyncio
import logging
import weakref
from collections.abc import Callable, Container, Generator, ItemsView, Iterator, KeysView, Mapping, Sequence, ValuesView
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, Literal, Self, TypeAlias, TypeVar, overload

from ostraka._cache.states import Freshness, Progress, Service
from ostraka._calls.caller import ClusterCaller
from ostraka._calls.watching import RETRY_PAUSE_S
from ostraka._client.lifecycle import DENIALS, LifeCycle, Watching
from ostraka._client.watch_support import close_when_dropped
from ostraka._codec import Bytes, Duration, as_bytes, key_value, seconds_of
from ostraka._feed.cursor import Cursor
from ostraka._feed.feed import Batch, Feed, InitialPage
from ostraka._shared.announcements import announce, announce_assignment
from ostraka._shared.key_ranges import END_OF_KEYS
from ostraka.errors import ClientClosed, OstrakaError, Retryable
from ostraka.position import Position
from ostraka.transport import process
from ostraka.v1.watch_pb2 import Event, WatchRequest
from ostraka.values import KeyValue
from ostraka.watches import describe_keys

__all__ = ["Cache"]

INHERITED_WAIT_S: Final = 1.0
"""The time for which a forked process waits for the cluster to respond, before it reads the inherited keys."""

READER_WAIT_S: Final = 0.05
"""The time after which the event loop updates a copy of the entries instead of waiting for a reader. That reader may be
running a finalizer or signal handler that is waiting for the loop."""

Default = TypeVar("Default")
Track: TypeAlias = Callable[[KeyValue, KeyValue | None], KeyValue]
"""Returns the object to store for an entry, given the one that it replaces. A typed cache adds its values."""

_SUPERSEDED: Final = Service.SET_ASIDE, Service.INHERITED, Service.OUTDATED

_logger: Final = logging.getLogger("ostraka")
mirrors: Final[set[weakref.ref[Mirror]]] = set()
"""The copies of all caches of this process. Unlike a WeakSet, this set can be copied while other threads change it."""


class Mirror:
    """Holds the keys of a cache, and updates them on the client's event loop. Other threads read under `lock`.

    A mirror is one *copy* of the keys. It is bound to one *core*, which has a client's connections on one event loop.
    `_cache/states.py` describes its states.
    """

    def __init__(
        self, watching: Watching, request: WatchRequest, timeout: float, *, in_background: bool, track: Track | None
    ) -> None:
        self.name = f"the cache of {describe_keys(request)}"
        self.lock = _thread.RLock()  # A signal handler can read the cache on a thread that is already reading it.
        self.entries: dict[bytes, KeyValue] = {}
        self.cursor: Cursor | None = None
        """The position of `entries`, or None before they are loaded."""
        self._progress = Progress()
        self._end: Literal[Service.CLOSED, Service.OUTDATED] | None = None
        """The copy's state once it has been closed."""
        self.denial: OstrakaError | None = None
        """The error with which access control has rejected the latest attempt to update the cache."""

        self._watching = watching
        self._request = request
        self._timeout = timeout
        self._track = track
        self._in_background = in_background
        """Whether the first load is treated like a reload, for which nothing waits and which is retried."""
        self._failure: OstrakaError | None = None
        """The error that has caused the latest attempt to load the keys."""
        self._feed = watching.feed(request, timeout, self.name)
        self._life = LifeCycle(
            self.name, watching, self._follow, prepare_retry=self._prepare_reload, release=self._release
        )
        self._applying: Sequence[Batch | InitialPage] = ()
        """The batches that are being applied. If the process forks meanwhile, the child applies them again."""

        self._catching_up: asyncio.Task[None] | None = None
        self._has_response = False
        """Whether the cluster has responded to a load."""
        self._was_forked = False
        self._was_inherited = False
        """Whether the copy replaces one of the parent of this process."""
        self._has_warned = False
        """Whether a lookup outside the cached range has been logged."""

        process.restart_after_fork(self)
        mirrors.add(weakref.ref(self, mirrors.discard))

    def _restart_in_child(self) -> None:
        self.lock = _thread.RLock()  # Another thread may have held it.
        # The fork may have interrupted the loop thread in the middle of a revision.
        self._apply_batches(self._applying)
        self._was_forked = True

    @property
    def caller(self) -> ClusterCaller:
        """The object that sends this copy's requests."""
        return self._watching.caller

    @property
    def service(self) -> Service:
        """Whether the copy serves its cache, or the reason why it does not."""
        if self._end is not None:
            return self._end
        if self._watching.successor is None:
            return Service.ACTIVE
        return Service.INHERITED if self._was_forked else Service.SET_ASIDE

    def mark_closed(self) -> None:
        """Record that the copy is no longer updated. Any thread may call this."""
        if self._end is None:
            announce(self, Mirror._mark_outdated)  # The test kit reopens a cache that a test has closed.
            self._end = Service.CLOSED

    def _mark_outdated(self) -> None:
        self._end = Service.OUTDATED

    @property
    def is_closed(self) -> bool:
        """Whether the copy has been closed, even if the test kit has reopened its cache."""
        return self._end is not None

    @property
    def is_superseded(self) -> bool:
        """Whether the cache is open, but needs another copy."""
        return self.service in _SUPERSEDED

    @property
    def must_be_replaced(self) -> bool:
        """Whether the copy is superseded permanently."""
        return self.service in (Service.INHERITED, Service.OUTDATED)

    @property
    def has_lost_its_loop(self) -> bool:
        """Whether the copy is no longer updated, because its event loop has ended or its client has been closed."""
        if self.is_superseded or not (self.has_started and self._life.has_begun):
            return False
        return self._life.has_ended or not self._watching.caller.is_active

    @property
    def is_current(self) -> bool:
        """Whether the entries follow the cluster's changes, as far as the client knows."""
        is_updated = self.service is Service.ACTIVE and not self.has_lost_its_loop
        return is_updated and self._progress.state is Freshness.CURRENT

    def replacement(self) -> Cache:
        """Return a cache of the same keys for the client's new connections. `resume` starts it.

        After a fork it has the inherited entries. Otherwise it starts empty, because they may be another cluster's.
        """
        watching = self._watching
        while watching.successor is not None:
            watching = watching.successor

        cache = Cache(
            lambda: watching, self._request, self._timeout, in_background=self._in_background, track=self._track
        )
        new_mirror = cache._mirror
        if self._was_forked:
            new_mirror._was_inherited = True
            new_mirror.entries = self.entries
            new_mirror.cursor = self.cursor
            new_mirror.denial = self.denial
            if self.cursor is not None:
                new_mirror._progress.inherit()
        return cache

    async def resume(self, owner: Cache) -> None:
        """Reload inherited entries in the background, and wait for that unless the cluster is unavailable.

        `owner` is the cache of this copy, as `replacement` has returned it.
        """
        if self.cursor is None:
            await owner  # No entries were inherited, so this is an ordinary first load.
            if not self._was_inherited:
                return
        elif not self._life.has_begun:
            close_when_dropped(owner, self.close)
            self._life.mark_started()  # The inherited keys are readable, so a failure is only an interruption.
            self._life.start_in_background()
        began = self._watching.clock.now()

        def has_reload_ended() -> bool:
            return self.is_closed or self._progress.is_following or self._progress.interruptions > 0

        # A silent cluster delays the reader only briefly. One that has responded gets the whole timeout.
        has_ended = await self._life.wait_until(has_reload_ended, began + INHERITED_WAIT_S)
        if not has_ended and self._has_response:
            await self._life.wait_until(has_reload_ended, began + self._timeout)

    async def start(self) -> None:
        """Load the keys, unless they are loaded, and follow their changes from then on."""
        if self._in_background and not self.is_closed:
            self._life.start_in_background()
            return
        if self.cursor is None and not self.is_closed:
            await self._life.start()
        self.check_loaded()

    @property
    def has_started(self) -> bool:
        """Whether the keys are loaded, or are being loaded in the background."""
        return self.cursor is not None or (self._in_background and self._life.has_begun)

    def check_started(self) -> None:
        """Raise RuntimeError unless the cache has started."""
        if not self.has_started:
            raise RuntimeError("the cache is not loaded yet: use `await client.cache(...)` or `async with`")

    def warn_if_outside(self, key: bytes) -> None:
        """Log one warning if a lookup asks for a key that the cache can never contain, such as one without a prefix."""
        start = self._request.key
        end = self._request.range_end
        if not end:
            is_inside = key == start
        elif end == END_OF_KEYS:
            is_inside = start <= key
        else:
            is_inside = start <= key < end

        if not is_inside and not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "%s can never contain the key %.100r: look up whole keys, with their prefix", self.name, key
            )

    def check_loaded(self) -> None:
        """Raise the reason why the keys have not been loaded yet, if they have not."""
        if self.cursor is not None:
            return
        if self.is_closed:
            raise ClientClosed(f"{self.name} was closed before it was loaded")
        failure = self._failure
        if failure is not None:
            raise type(failure)(f"{self.name} is not loaded yet: {failure.why}", detail=failure.detail)
        raise Retryable(f"{self.name} is not loaded yet; `sync()` waits for that")

    async def sync(self, timeout: Duration | None) -> None:
        """Wait until the entries include every write that has been acknowledged."""
        timeout = seconds_of(timeout)
        if timeout is not None and not timeout > 0:
            raise ValueError(f"timeout must be positive; got {timeout}")

        # Access may have been granted since an earlier denial, so only a new denial is raised.
        tolerated = self.denial
        self._check_open(tolerated)
        if tolerated is not None:
            self._life.retry_now()

        limit_s = self._timeout if timeout is None else timeout
        deadline = self._watching.clock.now() + limit_s
        reader = self._watching.feed(self._request, limit_s, self.name)  # It only reads a position, and never starts.
        try:
            goal = await reader.current_position()
            interruptions = self._progress.interruptions  # Reaching the goal makes up only for these interruptions.
            has_reached_goal = partial(self._has_reached, goal, reader.cluster, tolerated)
            if not await self._life.wait_until(has_reached_goal, deadline):
                why = f"{self.name} did not catch up with the cluster within {limit_s:g} s"
                raise self._watching.caller.timed_out(why)
        except Retryable:
            if self.is_current:  # The feed has not noticed this outage yet.
                self._on_interruption()
            raise
        self._progress.catch_up(interruptions)

    def close(self) -> None:
        """Stop following the changes."""
        self.mark_closed()
        self._life.stop()

    def _release(self) -> None:
        """Clean up after the attempts to update the copy have ended."""
        if self._watching.successor is None:  # Otherwise the next read continues with the successor.
            self.mark_closed()
        if self._catching_up is not None:
            self._catching_up.cancel()

    def _on_interruption(self) -> None:
        """Record that the entries may have fallen behind, and start to catch up."""
        self._progress.interrupt()
        if not self._life.has_ended and (self._catching_up is None or self._catching_up.done()):
            self._catching_up = self._watching.background.start(self._catch_up())
        self._life.notify()

    async def _catch_up(self) -> None:
        """Repeat `sync` until the entries are current again, or until a reload takes over.

        A successful request alone would not show that the backlog has been applied.
        """
        while self._progress.is_following and not (self.is_current or self._watching.caller.is_closed):
            with suppress(OstrakaError):
                await self.sync(None)
            if not self.is_current:
                await self._watching.caller.pause(self._watching.clock.now() + RETRY_PAUSE_S)

    def _check_open(self, tolerated: OstrakaError | None) -> None:
        """Raise an error if the copy is closed, or has a denial other than `tolerated`."""
        if self.denial is not None and (self.denial is not tolerated or self.is_closed):
            raise self.denial.again()
        if self.is_closed:
            raise ClientClosed(f"{self.name} is closed, so it is no longer updated")

    def _has_reached(self, goal: Cursor, cluster: int, tolerated: OstrakaError | None) -> bool:
        """Return whether the entries have reached a position of this cluster. If not, make the feed catch up."""
        self._check_open(tolerated)
        if self.cursor is None or not self._progress.is_following or cluster != self._feed.cluster:
            return False
        if self.cursor.has_reached(goal):
            return True
        self._feed.hurry(goal)
        return False

    async def _follow(self) -> None:
        """Load the keys, and apply their changes until an error ends the feed."""
        feed = self._watching.feed(self._request, self._timeout, self.name, self._on_interruption)
        try:
            await self._load(feed)
            while True:
                await feed.wait()
                self._apply_batches(feed.take())
                self._life.notify()
        finally:
            feed.close()

    async def _load(self, feed: Feed) -> None:
        """Read all keys, and then replace the entries in one step."""
        interruptions = self._progress.interruptions
        cursor = await feed.start()
        self._has_response = True
        entries = await self._read_all(feed)

        self._feed = feed
        self.entries = entries
        self.cursor = cursor
        self.denial = None
        self._progress.load(interruptions)
        if not self.is_current:
            self._on_interruption()
        self._life.mark_started()
        self._life.mark_healthy()

    async def _read_all(self, feed: Feed) -> dict[bytes, KeyValue]:
        entries: dict[bytes, KeyValue] = {}
        while True:
            await feed.wait(self._watching.clock.now() + self._timeout)
            pages = feed.take()
            if not pages:
                why = f"{self.name} could not be loaded: no response within {self._timeout:g} s"
                raise self._watching.caller.timed_out(why)
            for page in pages:
                self._apply_events(page.events, entries, earlier=self.entries)
                if isinstance(page, InitialPage) and page.is_last:
                    return entries

    def _prepare_reload(self, error: OstrakaError) -> bool:
        """Record the error of an attempt. A cache continues after any error, so the result is always True."""
        self._failure = error.again()
        if isinstance(error, DENIALS):
            self.denial = error.again()
        self._progress.fail()
        return True

    def _apply_batches(self, batches: Sequence[Batch | InitialPage]) -> None:
        """Apply batches, so that a reader sees either all or none of them."""
        lock = self.lock  # A fork replaces the attribute.
        is_locked = lock.acquire(timeout=READER_WAIT_S)
        try:
            self._applying = batches
            # If a reader has not released the lock in time, it keeps the old dict, and the changes go to a new one.
            entries = self.entries if is_locked else self.entries.copy()
            cursor = self.cursor
            for batch in batches:
                assert isinstance(batch, Batch), "the initial state precedes all changes"
                assert cursor is not None
                self._apply_events(batch.events, entries, earlier=entries)
                cursor = cursor.advanced(batch.start, batch.end, batch.through)
            self.entries = entries
            self.cursor = cursor
            self._applying = ()
        finally:
            if is_locked:
                lock.release()

    def _apply_events(
        self, events: Sequence[Event], entries: dict[bytes, KeyValue], earlier: Mapping[bytes, KeyValue]
    ) -> None:
        """Apply events to `entries`.

        `earlier` has the entries that the events replace. It is `entries` itself, except during a load.
        """
        for event in events:
            if event.kind == Event.DELETE:
                entries.pop(event.kv.key, None)
                continue

            entry = key_value(event.kv)
            if self._track is not None:
                entry = self._track(entry, earlier.get(entry.key))
            entries[entry.key] = entry


class _KeyContainer(Container[Bytes]):
    """Makes type checkers accept a str before `in`, although the keys of the mapping are bytes."""


class CacheView(_KeyContainer, Mapping[bytes, bytes]):
    """The methods for reading a cache, which are the same for asyncio and for threads. None of them sends a request."""

    _mirror: Mirror

    def __repr__(self) -> str:
        return f"<ostraka.Cache: {self._mirror.name}, with {len(self._mirror.entries)} keys>"

    def __getitem__(self, key: Bytes) -> bytes:
        found = self.entry(key)
        if found is None:
            raise KeyError(key)
        return found.value

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        mirror = self._loaded()
        with mirror.lock:
            return len(mirror.entries)

    @overload
    def get(self, key: Bytes, default: None = None) -> bytes | None: ...

    @overload
    def get(self, key: Bytes, default: Default) -> bytes | Default: ...

    def get(self, key: Bytes, default: Any = None) -> Any:
        """Return the value of a key, or `default` if the key does not exist. Pass the whole key, with its prefix."""
        found = self.entry(key)
        return default if found is None else found.value

    @overload
    def text(self, key: Bytes, default: None = None) -> str | None: ...

    @overload
    def text(self, key: Bytes, default: Default) -> str | Default: ...

    def text(self, key: Bytes, default: object = None) -> object:
        """Like `get`, but decode the value as UTF-8. Raises UnicodeDecodeError if it is not valid UTF-8."""
        found = self.entry(key)
        return default if found is None else found.text

    def json(self, key: Bytes, default: object = None) -> Any:
        """Like `get`, but parse the value as JSON. Raises ValueError if it is not valid JSON in UTF-8."""
        found = self.entry(key)
        return default if found is None else found.json()

    def entry(self, key: Bytes) -> KeyValue | None:
        """Return a key with its value and revisions, or None if it does not exist."""
        raw = as_bytes(key)
        mirror = self._loaded()
        with mirror.lock:
            found = mirror.entries.get(raw)
        if found is None:
            mirror.warn_if_outside(raw)
        return found

    def snapshot(self) -> dict[bytes, bytes]:
        """Return a copy of the keys and values, in key order. Use it to read several keys from the same state.

        `dict(cache)` reads the keys one by one, so on another thread it can find that a key has just been deleted.
        """
        return {entry.key: entry.value for entry in entries_of(self)}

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
    def current(self) -> bool:
        """Whether the cache is following the cluster's changes, as far as the client knows. This never raises.

        It is false from the time that the client notices an outage or a denial until the cache has caught up, and also
        during a load and after `close`. A current cache can still lag by milliseconds; `sync` gives a guarantee.
        """
        with suppress(OstrakaError, RuntimeError):
            return self._loaded().is_current
        return False

    @property
    def closed(self) -> bool:
        """Whether the cache or its client was closed. The cache then keeps its last state."""
        return self._mirror.service is Service.CLOSED

    def _loaded(self) -> Mirror:
        """Return the copy to read, or raise the reason why it is not readable."""
        mirror = self._started_mirror()

        # Unlike an outage, a denial may never end, so the last state is not served.
        denial = mirror.denial
        if denial is not None:
            raise denial.again()
        mirror.check_loaded()
        return mirror

    def _started_mirror(self) -> Mirror:
        """Return the caller's copy, which has started but may not be loaded yet."""
        process.check_fork()
        if self._mirror.is_superseded:
            self._replace_superseded_mirror()
        mirror = self._mirror
        mirror.check_started()
        return mirror

    def _replace_superseded_mirror(self) -> None:
        """Replace a superseded copy. Only the blocking cache can do that during a read, so it overrides this."""
        if self._mirror.service is Service.OUTDATED:
            raise ClientClosed("the cache was closed during an earlier test: `await` it again")
        raise ClientClosed("the cache was loaded before the process was forked: `await` it again in the child")


def entries_of(cache: CacheView) -> list[KeyValue]:
    """Return the entries of one state of a cache, in key order."""
    mirror = cache._loaded()
    with mirror.lock:
        entries = list(mirror.entries.values())
    return sorted(entries)


class Cache(CacheView):
    """A read-only mapping from keys to values that a watch keeps up to date. Get one from `Client.cache`.

    Keys may be passed as str or bytes, and are returned as bytes. Any task or thread may read the cache. It usually
    lags by milliseconds, and keeps its last state during an outage; `current` shows that, and `sync` waits until it has
    caught up. If its position is compacted, it reloads itself. It is closed at the end of its block, or when nothing
    references it any more. While its user lacks access, every read raises `PermissionDenied` or `Unauthenticated`.

    Example:
        async with client.cache(prefix="flags/") as flags:
            await client.put("flags/dark-mode", "on")
            await flags.sync()
            assert flags["flags/dark-mode"] == b"on"
    """

    def __init__(
        self,
        watching: Callable[[], Watching],
        request: WatchRequest,
        timeout: float,
        *,
        in_background: bool,
        track: Track | None = None,
    ) -> None:
        """Create a cache. Applications use `Client.cache` instead."""
        self._current_watching = watching
        self._new_mirror = partial(Mirror, request=request, timeout=timeout, in_background=in_background, track=track)
        self._mirror = self._new_mirror(watching())
        """The newest copy, which code without a copy of its own reads."""
        self._mirrors: dict[asyncio.AbstractEventLoop | None, Mirror] = {}
        """The copy of each event loop that has awaited the cache. A shared one would stop when its loop ends."""
        self._finalizers: dict[Mirror, weakref.finalize[..., Any]] = {}
        """For each copy, the finalizer that closes it when the cache is garbage collected."""
        self._is_closed = False
        self._has_warned = False
        """Whether a read of a copy whose event loop has ended has been logged."""

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._start(self._own_mirror())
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
        if self._mirror.has_started:  # That may have happened on another event loop.
            mirror = self._own_mirror()
            if not mirror.has_started:
                await self._start(mirror)
        await self._started_mirror().sync(timeout)

    async def close(self) -> None:
        """Stop updating the cache. It stays readable. Closing a closed cache has no effect."""
        announce_assignment(self, "_is_closed")
        self._is_closed = True
        for mirror in {self._mirror, *self._mirrors.copy().values()}:
            mirror.close()

    async def _start(self, mirror: Mirror) -> None:
        """Start a copy unless it is loaded, and make it the newest one."""
        if mirror.cursor is None:
            if mirror not in self._finalizers:
                self._finalizers[mirror] = close_when_dropped(self, mirror.close)
            await mirror.start()
            self._mirror = mirror

    @property
    def closed(self) -> bool:
        """Whether the cache or its client was closed, or its event loops have ended. It then keeps its last state."""
        self._prefer_live_mirror()
        return super().closed

    def _prefer_live_mirror(self) -> None:
        """Let code without a copy of its own read one that is still updated, if the newest one is not."""
        if len(self._mirrors) > 1 and self._mirror.has_lost_its_loop:
            for mirror in self._mirrors.copy().values():
                if mirror.is_current:
                    self._mirror = mirror
                    return

    def _own_mirror(self) -> Mirror:
        """Return the copy of the running event loop, which is created on first use."""
        process.check_fork()
        loop = asyncio.get_running_loop()
        watching = self._current_watching()
        mirror = self._mirrors.get(loop)
        if mirror is not None and not mirror.must_be_replaced:
            return mirror

        # A closed cache gets no new copy. Neither does one that is set aside while its client visits another cluster.
        if self._is_closed or (self._mirror.service is Service.SET_ASIDE and self._mirror.has_started):
            return self._mirror

        self._forget_closed_loops()
        if self._mirror.service is Service.OUTDATED:
            mirror = self._new_mirror(watching)
        elif self._mirror._watching is watching:  # The newest copy already uses the core of this loop.
            mirror = self._mirror
        else:
            mirror = self._new_mirror(watching)
            # These are not readable. The load passes them to `track`, so a typed cache keeps its last valid values.
            mirror.entries = self._mirror.entries
        self._mirrors[loop] = mirror
        return mirror

    def _forget_closed_loops(self) -> None:
        for loop, mirror in self._mirrors.copy().items():
            if loop is None or loop.is_closed():
                self._mirrors.pop(loop, None)
                finalizer = self._finalizers.pop(mirror, None)
                if finalizer is not None:
                    finalizer.detach()

    def _started_mirror(self) -> Mirror:
        """Return the copy of the running event loop if it has started, and otherwise the newest copy."""
        process.check_fork()
        self._prefer_live_mirror()
        loop = asyncio._get_running_loop()  # Outside a loop this is None, for which there is no copy.
        own = self._mirrors.get(loop)
        if own is not None and not own.is_superseded:
            if own.has_started:
                return own
        elif loop is not None:
            self._warn_if_loop_has_ended()
        return super()._started_mirror()

    def _warn_if_loop_has_ended(self) -> None:
        """Log one warning if an event loop without a copy of its own reads one that is no longer updated."""
        if self._mirror.has_lost_its_loop and not self._is_closed and not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "%s is no longer updated, because its event loop has ended: `await` the cache on each loop, or use the "
                "cache of an ostraka.Client, whose reads do not block",
                self._mirror.name,
            )
