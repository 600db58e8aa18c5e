"""Reads the keys and leases that etcd had at one revision, and checks that no program has written since."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final

from ostraka._protocol.key_ranges import END_OF_KEYS, SMALLEST_KEY, next_key, prefix_end
from ostraka._protocol.pacing import BulkPacer, growing
from ostraka._transport import etcd_source_pb2 as pb
from ostraka._transport.http2 import MESSAGE_BYTES_MAX
from ostraka.backup.model import TTL_MS_MAX, Lease
from ostraka_cli.etcd.connection import LEASES, RANGE, TIME_TO_LIVE, Etcd, ResponseTooLarge, SourceError

PAGE_KEYS_MIN: Final = 4
"""The size of the first page. That many values of 1.5 MiB fit into a response."""
PAGE_KEYS_MAX: Final = 512
"""The most keys in a page. The limit bounds etcd's memory for a page in which large values follow small ones."""
PAGE_SCALE_MAX: Final = 4
"""The factor by which that bound grows for a distant etcd. At 120 ms, rows then arrive as fast as they are stored."""
PAGE_BYTES: Final = 2 << 20
"""The intended size of a page. A response has at most 8 MiB."""

LEASE_READS_MAX: Final = 16
"""The number of leases that are read concurrently from a nearby etcd."""

COUNTED_KEYS_MAX: Final = 8192
"""etcd visits every key of a range to count it, whatever the limit. A range with more keys is narrowed."""

_LATEST_REVISION: Final = 0
_PAGE_GROWTH_MAX: Final = 4
"""The factor by which the number of keys can grow from one page to the next."""
_SHOWN_KEY_LENGTH_MAX: Final = 200


class Source:
    """The state of etcd at one revision. Its methods raise SourceError."""

    def __init__(self, etcd: Etcd, revision: int, keys: int) -> None:
        self.revision: Final = revision
        self.keys: Final = keys
        """The number of keys, as etcd has counted them."""
        self.checked_revision = revision
        """The revision through which only the ends of leases have changed etcd's keys."""
        self._etcd = etcd
        self._pacer = BulkPacer(etcd.clock, lambda _: self.current_revision())

    @classmethod
    async def current(cls, etcd: Etcd) -> Source:
        """Return the state that includes every write that etcd has acknowledged."""
        response = await etcd.call(RANGE, pb.RangeRequest(key=SMALLEST_KEY, range_end=END_OF_KEYS, count_only=True))
        return cls(etcd, response.header.revision, response.count)

    def pages(self) -> AsyncIterator[Sequence[pb.KeyValue]]:
        """Yield all keys in order."""
        return self._pages(self.revision, on_too_large=_raise)

    def latest_pages(self, on_too_large: Callable[[SourceError], None]) -> AsyncIterator[Sequence[pb.KeyValue]]:
        """Yield each page at etcd's latest revision, which no compaction overtakes. Skip a key that is too large."""
        return self._pages(_LATEST_REVISION, on_too_large)

    async def _pages(
        self, revision: int, on_too_large: Callable[[SourceError], None]
    ) -> AsyncIterator[Sequence[pb.KeyValue]]:
        """Yield the keys at a revision, which may be `_LATEST_REVISION`.

        etcd counts all keys of a range, even for one page, so ranges without an end would take quadratic time. Each
        request therefore covers only the remaining keys that have the prefix `scope`. A scope with many keys is
        narrowed to the common prefix of the last page, and widened by one byte when it is exhausted. Each key is then
        counted at most about 128 times for each level of the keys' hierarchy.
        """
        start = SMALLEST_KEY
        scope = b""
        limit = PAGE_KEYS_MIN
        keys_max = growing(PAGE_KEYS_MAX, PAGE_SCALE_MAX)
        while True:
            began = self._pacer.clock.now()
            end = prefix_end(scope)
            request = pb.RangeRequest(key=start, range_end=end, limit=limit, revision=revision)
            try:
                page = await self._etcd.call(RANGE, request)
            except ResponseTooLarge:
                if limit == 1:  # A single value is too large, so only its key can be read.
                    request.keys_only = True
                    for kv in (await self._etcd.call(RANGE, request)).kvs:
                        on_too_large(_unreadable(kv.key))
                        start = next_key(kv.key)

                # The retry requests a small page, or a single key if the page was already small.
                limit = PAGE_KEYS_MIN if limit > PAGE_KEYS_MIN else 1
                continue

            kvs = page.kvs
            if kvs:
                limit_and_usage = (keys_max, len(kvs))
                await self._pacer.after_batch(start, began, limit_and_usage)  # This adjusts `keys_max`.
                yield kvs
                limit = _next_limit(kvs, limit, int(keys_max.size))

            if page.more:
                start = next_key(kvs[-1].key)
                if page.count > COUNTED_KEYS_MAX:
                    scope = _common_prefix(kvs[0].key, kvs[-1].key)
            elif end == END_OF_KEYS:
                return
            else:  # The scope is exhausted. After "ab", for example, the keys from "ac" on are read in the scope "a".
                start = end
                scope = end[:-1]

    async def lease_ids(self) -> list[int]:
        """Return the ids of the leases that one member knows."""
        try:
            return [lease.ID for lease in (await self._etcd.call(LEASES, pb.Empty())).leases]
        except ResponseTooLarge:
            raise SourceError(
                f"etcd's list of leases exceeds {MESSAGE_BYTES_MAX} bytes, which is about 600,000 leases: wait until "
                "enough of them have expired"
            ) from None

    async def for_each_lease(self, ids: Sequence[int], read: Callable[[int], Awaitable[None]]) -> None:
        """Call `read` for the leases concurrently."""

        async def lease_ids() -> AsyncIterator[int]:
            for lease_id in ids:
                yield lease_id

        if len(ids) > LEASE_READS_MAX:
            await self._pacer.measure(SMALLEST_KEY)
        await self._pacer.for_each(lease_ids(), read, LEASE_READS_MAX)

    async def lease(self, lease_id: int) -> Lease | None:
        """Return a lease as etcd's leader knows it, or None if it has ended."""
        response = await self._etcd.call(TIME_TO_LIVE, pb.LeaseId(ID=lease_id))
        if response.grantedTTL <= 0:
            return None
        if response.grantedTTL * 1000 > TTL_MS_MAX:
            raise SourceError(
                f"lease {lease_id:016x} has a TTL of {response.grantedTTL} seconds, but the maximum is 366 days: write "
                "its keys again with a shorter lease or without one, and revoke it"
            )

        # etcd rounds down, and reports a huge number while it changes its leader.
        remaining_s = min(max(0, response.TTL + 1), response.grantedTTL)
        return Lease(lease_id, response.grantedTTL * 1000, remaining_s * 1000)

    async def current_revision(self) -> int:
        """Return the revision that etcd has now."""
        return (await self._etcd.call(RANGE, pb.RangeRequest(key=SMALLEST_KEY, count_only=True))).header.revision

    async def check_unchanged(self) -> None:
        """Raise SourceError if a later revision has done anything but delete the keys of a lease that has ended.

        This advances `checked_revision`, so each revision is checked only once.
        """
        current = await self.current_revision()
        if current < self.checked_revision:
            raise SourceError(f"etcd's revision has gone back to {current}: do not restore etcd during the import")
        if current == self.checked_revision:
            return

        # A watch shows exactly what the later revisions have done.
        request = pb.WatchCreateRequest(key=SMALLEST_KEY, range_end=END_OF_KEYS, prev_kv=True, fragment=True)
        request.start_revision = self.checked_revision + 1

        async def check(response: pb.WatchResponse) -> bool:
            await self._check_events(response.events)

            # A fragment may end inside a revision. The request is updated because a retry sends it again.
            if response.events and not response.fragment:
                self.checked_revision = response.events[-1].kv.mod_revision
                request.start_revision = self.checked_revision + 1
            return self.checked_revision >= current

        await self._etcd.watch(request, check)

    async def _check_events(self, events: Sequence[pb.Event]) -> None:
        """Raise SourceError unless every event deletes a key whose lease has ended."""
        ended_ids = set[int]()
        for event in events:
            is_delete = event.type == pb.Event.DELETE
            lease_id = event.prev_kv.lease
            deletes_leased_key = is_delete and lease_id != 0
            if deletes_leased_key and (lease_id in ended_ids or await self._has_ended(lease_id)):
                ended_ids.add(lease_id)
                continue
            raise SourceError(
                f"etcd's revision has advanced during the import, because the key {shown(event.kv.key)} was "
                f"{'deleted' if is_delete else 'written'} at revision {event.kv.mod_revision}: stop every program that "
                "writes to etcd. Leases may continue to expire"
            )

    async def _has_ended(self, lease_id: int) -> bool:
        """Return whether a lease has ended. The leader may still have one whose keys another member has deleted."""
        return (await self._etcd.call(TIME_TO_LIVE, pb.LeaseId(ID=lease_id))).TTL <= 0


def _next_limit(page: Sequence[pb.KeyValue], limit: int, keys_max: int) -> int:
    """Return the number of keys to request next, assuming that they are as large as those in `page`."""
    size = sum(len(kv.key) + len(kv.value) for kv in page)
    fitting_keys = len(page) * PAGE_BYTES // size
    return max(1, min(_PAGE_GROWTH_MAX * limit, keys_max, fitting_keys))


def _unreadable(key: bytes) -> SourceError:
    return SourceError(
        f"the key {shown(key)} cannot be stored, because its value exceeds {MESSAGE_BYTES_MAX} bytes: delete it in "
        "etcd, or shorten its value"
    )


def _raise(error: SourceError) -> None:
    raise error from None


def _common_prefix(one: bytes, other: bytes) -> bytes:
    differences = (place for place, (left, right) in enumerate(zip(one, other, strict=False)) if left != right)
    return one[: next(differences, len(other))]


def shown(key: bytes) -> str:
    """Format a key, which may be binary or very long, for a message."""
    try:
        text: str | bytes = key.decode()
    except UnicodeDecodeError:
        text = key
    quoted = repr(text[:_SHOWN_KEY_LENGTH_MAX]).removeprefix("b")
    return f"{quoted}..." if len(text) > _SHOWN_KEY_LENGTH_MAX else quoted
