"""Lists the retained versions of a key, newest first.

Reading backward makes the latest versions of a frequently written key cheap. A read of the key at a revision finds one
version, however old it is. Once two versions have shown how often the key is written, its changes are read in *pages*,
which are growing intervals of revisions. Where the key did not exist, growing intervals are searched for its delete.
"""

from datetime import datetime
from typing import Final, Literal, NamedTuple

from ostraka._protocol.browse.source import Source
from ostraka._util.public import public
from ostraka._util.unix_time import datetime_of
from ostraka.errors import Compacted
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka.v1.watch_pb2 import ChangesRequest, ChangesResponse, Event

EMPTY_REVISION: Final = 1
"""The revision that precedes every write."""
SEARCH_REVISIONS: Final = 1024
"""The length of the first interval that is searched for a delete."""
SEARCH_GROWTH: Final = 4
PAGE_GROWTH: Final = 8
PAGE_BYTES: Final = 256 << 10
"""The size at which pages stop growing. It is well below a node's limit, because a truncated page is useless."""


@public("ostraka")
class KeyVersion(NamedTuple):
    """One put or delete of a key, as returned by `Client.history`."""

    kind: Literal["put", "delete"]
    """Whether the key was put or deleted. A key whose lease or TTL ends is deleted."""
    value: bytes
    """The value that was put. It is empty for a delete."""
    revision: int
    """The revision of the key's shard that made the change."""
    version: int
    """The number of puts since the key was created. It is 1 for a new key, and 0 for a delete."""
    time: datetime | None
    """The approximate time of the change in UTC, by the clock of the shard's leader.

    It is None if the change precedes the retained history, or was made before the cluster recorded times.
    """


class VersionWalk:
    """The progress of listing a key's versions. A step that fails or is cancelled can be repeated.

    Attributes:
        revision: The highest revision that has not been examined, or None if the current one is not known yet.
        compact_revision: The oldest readable revision if the walk has ended there, or else None.
    """

    def __init__(self, source: Source, key: bytes, until: int | None = None, *, keys_only: bool = False) -> None:
        """Set up a list of the versions up to the revision `until`, which is by default the current one."""
        self.revision = until
        self.compact_revision: int | None = None
        self._source = source
        self._key = key
        self._keys_only = keys_only
        self._search_revisions = SEARCH_REVISIONS
        self._can_page = not keys_only  # Changes always have their values.
        self._page_revisions = 0
        """The length of the next page, or 0 if the next step reads a single version."""
        self._pages_after = EMPTY_REVISION
        """The revision up to which the changes are known to be unavailable."""
        self._has_found = False

    @property
    def ended(self) -> bool:
        """Whether all retained versions have been returned."""
        return self.compact_revision is not None or (self.revision is not None and self.revision <= EMPTY_REVISION)

    async def step(self) -> list[KeyVersion]:
        """Return the next versions, or nothing if the search for them needs another step or has ended."""
        if self.revision is None:
            self.revision = (await read_key(self._source, self._key)).range.read_revision
            return []

        after = max(self._pages_after, self.revision - self._page_revisions)
        if self._can_page and after < self.revision:
            return await self._read_page(after, self.revision)

        try:
            found = await self._version_at(self.revision)
        except Compacted as error:
            self.compact_revision = error.compact_revision
            return []

        if found is None:
            self.revision -= self._search_revisions
            self._search_revisions *= SEARCH_GROWTH
            return []

        if self._has_found and len(found.value) * PAGE_GROWTH <= PAGE_BYTES:
            self._page_revisions = PAGE_GROWTH * (self.revision + 1 - found.revision)
        self._has_found = True
        self.revision = found.revision - 1
        self._search_revisions = SEARCH_REVISIONS
        return [found]

    async def _read_page(self, after: int, until: int) -> list[KeyVersion]:
        """Return all versions in `(after, until]`, or nothing if the next step must try a shorter interval."""
        request = ChangesRequest(key=self._key, after=after, until=until, times=True)
        try:
            changes = (await self._source.read(Command(changes=request))).changes
        except Compacted as error:
            # Single reads find the versions at the end of the history, and report that end.
            self._pages_after = max(after + 1, error.compact_revision)
            return []

        if changes.through < until:  # The response lacks the newest versions, which must be returned first.
            self._page_revisions = (changes.through - after) // 2
            return []

        # After an empty page, a single read skips the rest of the gap.
        growth = min(PAGE_GROWTH, PAGE_BYTES / changes.ByteSize()) if changes.events else 0
        self._page_revisions = int(growth * (until - after))
        self.revision = after
        return _versions_of(changes)

    async def _version_at(self, revision: int) -> KeyVersion | None:
        """Return the last write up to a revision, or None if the key was absent in the whole searched interval."""
        reply = await read_key(self._source, self._key, revision, keys_only=self._keys_only)
        if reply.range.kvs:
            row = reply.range.kvs[0]
            return KeyVersion("put", row.value, row.mod_revision, row.version, _time_of(reply))

        after = max(EMPTY_REVISION, revision - self._search_revisions)
        deleted_at = await last_delete(self._source, self._key, after, revision)
        if not deleted_at:
            if after == EMPTY_REVISION:
                # `last_delete` skips compacted revisions silently, and the next step's read would reveal that. This is
                # the last step, so it makes that read itself, which raises Compacted if the history is incomplete.
                await read_key(self._source, self._key, after)
            return None

        if deleted_at != revision:  # For an absent key, a reply has the time of the revision that was read.
            reply = await read_key(self._source, self._key, deleted_at)
        return KeyVersion("delete", value=b"", revision=deleted_at, version=0, time=_time_of(reply))


async def read_key(source: Source, key: bytes, revision: int = 0, *, keys_only: bool = True) -> Reply:
    """Read one key as a range, by default in the current state and without its value."""
    return await source.read(Command(range=RangeRequest(key=key, revision=revision, keys_only=keys_only)))


async def last_delete(source: Source, key: bytes, after: int, until: int) -> int:
    """Return the last retained revision in `(after, until]` that deleted the key, or 0."""
    last = 0
    while after < until:
        request = ChangesRequest(key=key, after=after, until=until, no_puts=True)
        try:
            changes = (await source.read(Command(changes=request))).changes
        except Compacted as error:
            # The changes of the compaction revision itself are usually kept. If not, the next request fails too.
            after = max(after + 1, error.compact_revision - 1)
        else:
            if changes.events:
                last = changes.events[-1].kv.mod_revision
            after = changes.through
    return last


def _versions_of(changes: ChangesResponse) -> list[KeyVersion]:
    """Convert the events of one key to its versions, newest first."""
    times = {unix_ms: datetime_of(unix_ms) for unix_ms in set(changes.written_unix_ms) if unix_ms}
    versions = []
    for event, unix_ms in zip(changes.events, changes.written_unix_ms, strict=True):
        row = event.kv
        kind: Literal["put", "delete"] = "delete" if event.kind == Event.DELETE else "put"
        versions.append(KeyVersion(kind, row.value, row.mod_revision, row.version, times.get(unix_ms)))
    return versions[::-1]


def _time_of(reply: Reply) -> datetime | None:
    # The time is a field of `Reply`, because a `RangeResponse` is also part of log entries, on which all nodes of a
    # mixed cluster must agree.
    return datetime_of(reply.written_unix_ms) if reply.written_unix_ms else None
