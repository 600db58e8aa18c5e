"""Lists the keys and folders directly under a prefix. A folder is the part of a key up to its next delimiter."""

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from ostraka._protocol.browse.source import Source, Span
from ostraka._protocol.codec import ReadOptions
from ostraka._protocol.key_ranges import END_OF_KEYS, SMALLEST_KEY, next_key, prefix_end
from ostraka._protocol.position import Position
from ostraka._util.public import public
from ostraka.v1.access_pb2 import READ, AccessGrant
from ostraka.v1.kv_pb2 import RangeRequest

FIRST_READ_KEYS: Final = 64
READ_KEYS_MAX: Final = 2000
KEYS_PER_ENTRY: Final = 64
"""Reading this many keys of a folder costs less than the request that would skip them."""


@public("ostraka")
class ListEntry(NamedTuple):
    """A key or a folder, as returned by `Client.ls`."""

    key: bytes
    """The whole key. For a folder, it is the prefix of the folder's keys, which ends with the delimiter."""
    is_folder: bool
    """True for a folder, which you can list by passing `key` to `ls`. Its remaining fields are 0."""
    mod_revision: int = 0
    """The revision of the key's shard at which the key was last modified."""
    version: int = 0
    """The number of puts since the key was created."""
    lease: int = 0
    """The id of the key's lease, or 0 if the key is permanent."""


_entry_of: Final[Callable[[tuple[bytes, bool, int, int, int]], ListEntry]] = partial(tuple.__new__, ListEntry)
"""Builds a `ListEntry` several times as fast as its constructor."""


class LevelWalk:
    """The progress of listing one level, in key order. A step that fails or is cancelled can be repeated.

    Attributes:
        cursor: The lowest key that has been neither listed nor skipped.
        position: The snapshot that is being listed, or None before the first step.
    """

    def __init__(self, source: Source, prefix: bytes, delimiter: bytes, first: bytes = b"") -> None:
        """Set up a list that starts at the key `prefix + first`."""
        self.cursor = prefix + first
        self.position: Position | None = None
        self._source = source
        self._prefix = prefix
        self._delimiter = delimiter
        self._spans: deque[Span] | None = None
        """The readable ranges that remain to be listed, or None until the first step has determined them."""
        self._keys_per_read = FIRST_READ_KEYS

    @property
    def ended(self) -> bool:
        """Whether all entries have been returned."""
        return self._spans is not None and not self._spans

    @property
    def has_left_snapshot(self) -> bool:
        """Whether the remaining entries are beyond a snapshot that covers only some keys, and need a new list."""
        return self.position is not None and b"" < self.position.wire.end <= self.cursor

    async def step(self, wanted: int = READ_KEYS_MAX) -> list[ListEntry]:
        """Read at most one page of keys, and return up to `wanted` entries. There may be none, even before the end."""
        if self._spans is None:
            await self._begin()
            return []

        # The read stops at the end of the cursor's shard. Otherwise each step would contact all the remaining shards.
        _, span_end = self._spans[0]
        end = _lower_end(span_end, self._source.shard_end(self.cursor))
        page = await self._source.scan(self._request(end, min(self._keys_per_read, wanted)))

        entries = []
        cursor: bytes | None = self.cursor
        for row in page.kvs[:]:
            key = row.key
            if cursor is None or key < cursor:  # It is in the folder that was just listed.
                continue
            position = key.find(self._delimiter, len(self._prefix))
            if position < 0:
                entries.append(_entry_of((key, False, row.mod_revision, row.version, row.lease)))
                cursor = next_key(key)
            else:
                folder = key[: position + len(self._delimiter)]
                entries.append(_entry_of((folder, True, 0, 0, 0)))
                cursor = _end_of(folder)
        self._move_to(cursor)

        if page.more:
            # Large folders waste the rest of a read, so the next one is sized by what this one has contributed.
            self._keys_per_read = min(KEYS_PER_ENTRY * len(entries), READ_KEYS_MAX)
        else:
            self._move_to(end)
        return entries

    async def _begin(self) -> None:
        """Determine the ranges to list, and the snapshot in which they are read."""
        readable = await self._source.readable(self._prefix)
        spans = [(max(start, self.cursor), end) for start, end in readable if end is None or self.cursor < end]
        if spans:
            self.position = await self._source.snapshot(spans)
        self._spans = deque(spans)
        self._move_to(self.cursor)

    def _request(self, end: bytes | None, limit: int) -> RangeRequest:
        """Build the read of the next keys below `end`."""
        request = RangeRequest(
            key=self.cursor, range_end=end or END_OF_KEYS, limit=limit, keys_only=True, without_count=True
        )
        assert self.position is not None, "`_begin` must have taken the snapshot"

        # Any replica that has the snapshot can serve it. A number is cheaper to read at than a position.
        revision = self.position.revision_of_range(self.cursor, end or b"")
        ReadOptions(revision or self.position, serializable=True).put_into(request)
        return request

    def _move_to(self, key: bytes | None) -> None:
        """Skip the keys below `key`, or all keys for None, and then those that the user may not read."""
        assert self._spans is not None
        if key is None:
            self._spans.clear()
            return

        while self._spans:
            start, end = self._spans[0]
            self.cursor = max(self.cursor, key, start)
            if end is None or self.cursor < end:
                return
            self._spans.popleft()


def span_of(prefix: bytes) -> Span:
    """Return the range of all keys with a prefix."""
    return prefix or SMALLEST_KEY, _end_of(prefix)


def granted_spans(prefix: bytes, grants: Iterable[AccessGrant]) -> list[Span]:
    """Return the parts of a prefix that a user's merged grants of `read` cover, in ascending order."""
    lower, upper = span_of(prefix)
    spans: list[Span] = []
    for grant in grants:
        if grant.permission == READ:
            start = max(lower, grant.start)
            end = _lower_end(upper, grant.end)
            if end is None or start < end:
                spans.append((start, end))
    return spans


def _end_of(prefix: bytes) -> bytes | None:
    end = prefix_end(prefix)
    return None if end == END_OF_KEYS else end


def _lower_end(one: bytes | None, other: bytes | None) -> bytes | None:
    """Return the lower of two ends of ranges. An end that is None or empty is unbounded."""
    return min(filter(None, (one, other)), default=None)
