"""Lists the retained versions of a key, newest first, by reading it at the revision before each version.

Reading backward makes the latest versions of a frequently written key cheap. Where the key did not exist, growing
intervals of changes are searched for its delete.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final, Literal, NamedTuple

from ostraka._browse.source import Source
from ostraka._shared.unix_time import datetime_of
from ostraka.errors import Compacted
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka.v1.watch_pb2 import ChangesRequest

EMPTY_REVISION: Final = 1
"""The revision that precedes every write."""
SEARCH_REVISIONS: Final = 1024
"""The length of the first interval that is searched for a delete."""
SEARCH_GROWTH: Final = 4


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

    It is None if the change precedes the retained history, or if the cluster has not been upgraded to 0.7 or later.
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

    @property
    def ended(self) -> bool:
        """Whether all retained versions have been returned."""
        return self.compact_revision is not None or (self.revision is not None and self.revision <= EMPTY_REVISION)

    async def step(self) -> list[KeyVersion]:
        """Return the next version, or nothing if the search for it needs another step or has ended."""
        if self.revision is None:
            self.revision = (await read_key(self._source, self._key)).range.read_revision
            return []

        try:
            found = await self._version_at(self.revision)
        except Compacted as error:
            self.compact_revision = error.compact_revision
            return []

        if found is None:
            self.revision -= self._search_revisions
            self._search_revisions *= SEARCH_GROWTH
            return []

        self.revision = found.revision - 1
        self._search_revisions = SEARCH_REVISIONS
        return [found]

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


def _time_of(reply: Reply) -> datetime | None:
    # The time is a field of `Reply`, because a `RangeResponse` is also part of log entries, on which all nodes of a
    # mixed cluster must agree.
    return datetime_of(reply.written_unix_ms) if reply.written_unix_ms else None
