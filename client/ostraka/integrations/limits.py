"""A storage for the `limits` library, which Flask-Limiter and slowapi use. It needs `pip install 'ostraka[limits]'`.

Importing this module registers the schemes `ostraka` and `ostrakas`, and both with the prefix `async+`:

    import ostraka.integrations.limits

    storage = limits.storage.storage_from_string("ostraka://db1:7401,db2:7401")

Windows are measured by the TTLs of keys, so no decision depends on a caller's clock. DESIGN.md explains the keys.
"""

import functools
import hashlib
import uuid
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime
from enum import Enum, auto
from typing import Any, Concatenate, Final, NamedTuple, cast
from urllib.parse import parse_qs, quote

import limits.aio.storage as asynchronous
import limits.storage as blocking
from limits.errors import ConfigurationError

from ostraka import Client, KeyValue, OstrakaError, aio
from ostraka.integrations._outages import Breaker, Start, in_a_task, in_a_thread
from ostraka.txn import Compare, Get, Increment, Put, Range, Txn, absent, create_revision, mod_revision, value

__all__ = ["AsyncStorage", "Storage"]


_PREFIX: Final = "rate-limits/"
_TIMEOUT_S: Final = 1.0
_TTL_S_MIN: Final = 0.1
"""The shortest TTL that the cluster accepts."""
_NAME_LENGTH_MAX: Final = 256
"""The length at which the name of a limit is truncated in its keys. A hash of the whole name is then appended."""
_ATTEMPTS: Final = 4
"""A hit is rejected after this many lost races. It loses one only if others fill the window or start a new one."""
_ZERO: Final = 10**18
"""The origin of the counters that are compared. The cluster compares bytes, so the numbers need a constant width."""
_COUNTER_LIMIT: Final = 2**63
"""A number that exceeds every counter, and has as many digits as `_ZERO`."""
_TALLY_EXTRA_S: Final = 10
"""How much longer than a hit a moving window's tally lives, so that slow callers rarely see it replaced."""


def _guarded[Method: Callable[..., Coroutine[Any, Any, Any]]](method: Method) -> Method:
    """Make a method for one limit fail immediately during an outage."""

    @functools.wraps(method)
    async def call(self: _Windows, key: str, *args: Any, **kwargs: Any) -> Any:
        with self._breaker.guard(self._base(key)):
            return await method(self, key, *args, **kwargs)

    return cast(Method, call)


class _Outcome(Enum):
    """The result of one attempt to count a hit in a sliding window."""

    ADMITTED = auto()
    REJECTED = auto()
    LOST_RACE = auto()


class _MovingWindow(NamedTuple):
    """One snapshot of the keys of a moving window. Each hit is a key that expires after the window's length."""

    tally: KeyValue | None
    """A counter that each admitted hit increases by its cost. Its growth reveals the hits that follow this snapshot."""
    oldest_hit: KeyValue | None
    used: int
    """The total cost of the hits."""


class _Windows:
    """The three strategies, written once for the asyncio client."""

    def __init__(self, client: aio.Client, key_prefix: str, start_probe: Start) -> None:
        if not key_prefix:
            raise ConfigurationError("key_prefix must not be empty, because reset() deletes every key that has it")
        self._client = client
        self._prefix = key_prefix
        self._breaker = Breaker(lambda key: self._client.get(key), start_probe)

    def _base(self, key: str) -> str:
        """Return the prefix of the keys of one limit. It is not a prefix of the keys of any other limit."""
        name = quote(key, safe="/:@", errors="surrogatepass")
        if len(name) > _NAME_LENGTH_MAX:
            name = f"{name[:_NAME_LENGTH_MAX]}={hashlib.sha256(name.encode()).hexdigest()}"
        return f"{self._prefix}{name}#"

    async def _remaining_s(self, key: str | bytes, seconds_max: float) -> float:
        return min(await self._client.ttl(key) or 0.0, seconds_max)

    async def check(self) -> bool:
        try:
            with self._breaker.guard(self._prefix):
                await self._client.get(self._prefix)
        except OstrakaError:
            return False
        return True

    @_guarded
    async def clear(self, key: str) -> None:
        await self._client.delete(prefix=self._base(key))

    async def reset(self) -> int:
        return (await self._client.delete(prefix=self._prefix, atomic=False)).deleted

    # -- fixed window

    @_guarded
    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return await self._client.increment(self._base(key), amount, ttl=expiry)

    @_guarded
    async def get(self, key: str) -> int:
        found = await self._client.get(self._base(key))
        return int(found.value) if found else 0

    @_guarded
    async def get_expiry(self, key: str) -> float:
        return (await self._client.ttl(self._base(key)) or 0.0) + _unix_time()

    # -- moving window

    async def _read_hits(self, base: str) -> _MovingWindow:
        """Read a moving window. The hits that cost 1 have their own prefix, so that they need only be counted."""
        tally = Get(base + "tally")
        units = Range(prefix=base + "unit/", limit=1)
        others = Range(prefix=base + "cost/")
        read = await self._client.txn(then=[tally, units, others])

        oldest = min((*read[units].kvs, *read[others].kvs), key=_hit_id, default=None)
        used = read[units].count + sum(int(hit.value) for hit in read[others].kvs)
        return _MovingWindow(read[tally], oldest, used)

    @_guarded
    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if not 0 < amount <= limit:  # The decision does not depend on other hits, and nothing is stored.
            return amount <= limit

        base = self._base(key)
        for _ in range(_ATTEMPTS):
            window = await self._read_hits(base)
            if window.used + amount > limit:
                return False

            hit = _new_hit(base, window.tally, expiry, amount)
            if window.tally is None:
                admitted = await self._add_first_hit(base, hit, expiry)
            else:
                admitted = await self._add_hit(window.tally, hit, amount, spare=limit - window.used - amount)
            if admitted:
                return True
        return False

    async def _add_hit(self, tally: KeyValue, hit: Put, amount: int, spare: int) -> bool:
        """Store a hit and return True, unless the hits since the read of `tally` cost more than `spare`."""
        # Unlike a comparison of revisions, this lets concurrent hits all succeed while there is capacity.
        still_fits = [create_revision(tally.key) == tally.create_revision, _has_grown_at_most(tally, spare)]
        return bool(await self._client.txn(still_fits, then=[Increment(tally.key, amount), hit]))

    async def _add_first_hit(self, base: str, hit: Put, expiry: int) -> bool:
        """Create the missing tally, and store a hit only if no other hit exists. Return whether it was stored."""
        # Without a tally, nothing reveals the hits since the read. If there are any, the next attempt uses the tally.
        put_tally = Put(base + "tally", str(_ZERO), ttl=expiry + _TALLY_EXTRA_S)
        is_unused = [absent(put_tally.key), absent(prefix=base + "unit/"), absent(prefix=base + "cost/")]
        prepare_retry = Txn([absent(put_tally.key)], then=[put_tally])
        return bool(await self._client.txn(is_unused, then=[put_tally, hit], otherwise=[prepare_retry]))

    @_guarded
    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the Unix time of the oldest hit, and the total cost of the hits."""
        window = await self._read_hits(self._base(key))
        age_s = 0.0
        if window.oldest_hit is not None:
            age_s = expiry - await self._remaining_s(window.oldest_hit.key, expiry)
        return _unix_time() - age_s, window.used

    # -- sliding window counter

    async def _read_counters(self, base: str) -> tuple[KeyValue | None, KeyValue | None]:
        """Return `previous`, which expires when the latest window ends, and `latest`, which expires a window later."""
        previous = Get(base + "previous")
        latest = Get(base + "latest")
        read = await self._client.txn(then=[previous, latest])
        return read[previous], read[latest]

    @_guarded
    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if not 0 < amount <= limit:
            return amount <= limit
        base = self._base(key)
        for _ in range(_ATTEMPTS):
            previous, latest = await self._read_counters(base)
            if previous and latest:
                outcome = await self._add_to_window(previous, latest, limit, expiry, amount)
            else:
                outcome = await self._begin_window(base, previous, latest, limit, expiry, amount)
            if outcome is not _Outcome.LOST_RACE:
                return outcome is _Outcome.ADMITTED
        return False

    async def _add_to_window(
        self, previous: KeyValue, latest: KeyValue, limit: int, expiry: int, amount: int
    ) -> _Outcome:
        """Count a hit in the current window, unless the hit would exceed the limit."""
        is_same_window = mod_revision(previous.key) == previous.mod_revision
        spare = limit - _count(latest) - amount

        # The previous window counts in proportion to the time that remains of the latest one.
        carried = _count(previous)
        if 0 <= spare < carried:  # Only then does the decision depend on the time.
            remaining_s = await self._remaining_s(previous.key, expiry)
            carried = int(carried * remaining_s / expiry)
            # A TTL cannot be read in a transaction, so the time may be that of the next window.
            if spare < carried and not await self._client.txn([is_same_window]):
                return _Outcome.LOST_RACE
        if spare < carried:
            return _Outcome.REJECTED

        still_fits = [is_same_window, _has_grown_at_most(latest, spare - carried)]
        if await self._client.txn(still_fits, then=[Increment(latest.key, amount)]):
            return _Outcome.ADMITTED
        return _Outcome.LOST_RACE

    async def _begin_window(
        self, base: str, previous: KeyValue | None, latest: KeyValue | None, limit: int, expiry: int, amount: int
    ) -> _Outcome:
        """Begin a window with a hit, unless the hit would exceed the limit."""
        # If `latest` still exists, its window has ended and becomes the previous one.
        remaining_s = await self._remaining_s(latest.key, expiry) if latest else 0.0
        if remaining_s:
            carried = _count(latest)
            ttl = max(remaining_s, _TTL_S_MIN)
        else:
            carried = 0
            ttl = expiry
        fits = int(carried * remaining_s / expiry) + amount <= limit

        start = [
            Put(base + "previous", str(_ZERO + carried), ttl=ttl),
            Put(base + "latest", str(_ZERO + amount), ttl=ttl + expiry),
        ]
        is_unchanged = [
            mod_revision(base + "previous") == (previous.mod_revision if previous else 0),
            mod_revision(base + "latest") == (latest.mod_revision if latest else 0),
        ]
        # A rejection is validated too, because the TTL may have been that of a newer window.
        if await self._client.txn(is_unchanged, then=start if fits else []):
            return _Outcome.ADMITTED if fits else _Outcome.REJECTED
        return _Outcome.LOST_RACE

    @_guarded
    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count and the TTL of the previous window, followed by those of the current one."""
        previous, latest = await self._read_counters(self._base(key))
        if not latest:
            return 0, 0.0, 0, 0.0
        remaining_s = await self._remaining_s((previous or latest).key, expiry)
        if not previous:  # The latest window has ended, so it counts as the previous one.
            return _count(latest), remaining_s, 0, remaining_s + expiry
        return _count(previous), remaining_s, _count(latest), remaining_s + expiry

    @_guarded
    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self._client.delete(prefix=self._base(key))


def _new_hit(base: str, tally: KeyValue | None, expiry: int, amount: int) -> Put:
    """Return the put of a moving window's hit. Its id begins with the tally's revision, so the ids sort by age."""
    revision = tally.mod_revision if tally else 0
    hit_id = f"{revision:016x}{uuid.uuid4().hex[:16]}"
    folder = "unit" if amount == 1 else "cost"
    return Put(f"{base}{folder}/{hit_id}", str(amount), ttl=expiry)


def _hit_id(hit: KeyValue) -> bytes:
    _, _, hit_id = hit.key.rpartition(b"/")
    return hit_id


def _count(counter: KeyValue | None) -> int:
    return int(counter.value) - _ZERO if counter else 0


def _has_grown_at_most(counter: KeyValue, growth: int) -> Compare:
    """Return a compare that is true if the counter has grown by at most `growth` since it was read."""
    too_high = min(int(counter.value) + growth + 1, _COUNTER_LIMIT)
    return value(counter.key) < str(too_high)


def _unix_time() -> float:
    return datetime.now(UTC).timestamp()


def _connect[AnyClient: (Client, aio.Client)](kind: type[AnyClient], uri: str, options: dict[str, Any]) -> AnyClient:
    """Create a client from a storage URI, or from the environment if the URI is only a scheme."""
    url = uri.removeprefix("async+")
    _, _, query = url.partition("?")
    if "timeout" not in parse_qs(query):
        options = {"timeout": _TIMEOUT_S} | options
    try:
        return kind.from_env(**options) if url == "ostraka://" else kind.from_url(url, **options)
    except (TypeError, ValueError) as error:
        raise ConfigurationError(f"invalid Ostraka storage: {error}") from None


class AsyncStorage(
    _Windows, asynchronous.Storage, asynchronous.MovingWindowSupport, asynchronous.SlidingWindowCounterSupport
):
    """The storage `async+ostraka://`, for the strategies in `limits.aio`. Its arguments are those of `Storage`.

    Attributes:
        client: The `ostraka.aio.Client`. It works on any event loop.
    """

    STORAGE_SCHEME = ["async+ostraka", "async+ostrakas"]  # noqa: RUF012
    base_exceptions = OstrakaError

    def __init__(
        self, uri: str = "ostraka://", wrap_exceptions: bool = False, key_prefix: str = _PREFIX, **options: Any
    ) -> None:
        self.client = _connect(aio.Client, uri, options)
        _Windows.__init__(self, self.client, key_prefix, in_a_task)
        asynchronous.Storage.__init__(self, uri, wrap_exceptions)


class _NeverSuspending:
    """Gives the blocking client's methods the form of coroutines, which finish in their first step."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
        async def call(*args: Any, **kwargs: Any) -> Any:
            return getattr(self._client, name)(*args, **kwargs)

        return call


def _blocking[**Parameters, Result](
    method: Callable[Concatenate[_Windows, Parameters], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Storage, Parameters], Result]:
    """Turn a coroutine of `_Windows` into a method of `Storage`. With `_NeverSuspending`, it needs no event loop."""

    @functools.wraps(method)
    def call(self: Storage, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        try:
            method(self._windows, *args, **kwargs).send(None)
        except StopIteration as finished:
            return cast(Result, finished.value)
        raise AssertionError(f"{method.__name__} waited for something other than the client")

    return call


class Storage(blocking.Storage, blocking.MovingWindowSupport, blocking.SlidingWindowCounterSupport):
    """The storage `ostraka://`. Threads can share it, and it keeps working after a fork.

    Args:
        uri: A URL for `Client.from_url`, or just "ostraka://" for `Client.from_env`.
        wrap_exceptions: If true, raise `limits.errors.StorageError` instead of an `OstrakaError`.
        key_prefix: The prefix of all keys. `reset` deletes every key that has it.
        options: Arguments of `Client`, such as `token`. The default `timeout` is 1 second.

    Attributes:
        client: The `ostraka.Client`.

    Raises:
        limits.errors.ConfigurationError: An argument is invalid.
    """

    STORAGE_SCHEME = ["ostraka", "ostrakas"]  # noqa: RUF012
    base_exceptions = OstrakaError

    def __init__(
        self, uri: str = "ostraka://", wrap_exceptions: bool = False, key_prefix: str = _PREFIX, **options: Any
    ) -> None:
        self.client = _connect(Client, uri, options)
        self._windows = _Windows(cast(aio.Client, _NeverSuspending(self.client)), key_prefix, in_a_thread)
        super().__init__(uri, wrap_exceptions)

    check = _blocking(_Windows.check)
    clear = _blocking(_Windows.clear)
    reset = _blocking(_Windows.reset)
    incr = _blocking(_Windows.incr)
    get = _blocking(_Windows.get)
    get_expiry = _blocking(_Windows.get_expiry)
    acquire_entry = _blocking(_Windows.acquire_entry)
    get_moving_window = _blocking(_Windows.get_moving_window)
    acquire_sliding_window_entry = _blocking(_Windows.acquire_sliding_window_entry)
    get_sliding_window = _blocking(_Windows.get_sliding_window)
    clear_sliding_window = _blocking(_Windows.clear_sliding_window)
