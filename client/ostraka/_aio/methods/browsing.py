"""The client methods that list one level of keys, and the versions of a key."""

from bisect import bisect_right
from collections.abc import AsyncIterator, Sequence

from ostraka._aio.access import Access
from ostraka._aio.enclosing import check_outside
from ostraka._core.calls.snapshots import read_range, take_snapshot
from ostraka._core.calls.tracing import traced, untraced
from ostraka._core.state.base import BaseClient, HasCore, core_of
from ostraka._protocol.browse.iterators import Items
from ostraka._protocol.browse.levels import LevelWalk, ListEntry, granted_spans, span_of
from ostraka._protocol.browse.source import Span
from ostraka._protocol.browse.versions import KeyVersion, VersionWalk
from ostraka._protocol.codec import Bytes, Duration, as_bytes
from ostraka._protocol.feed.cursor import check_same_cluster
from ostraka._protocol.position import Position
from ostraka.v1.access_pb2 import ACCESS_ON, ADMIN
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse


class BrowsingMethods(BaseClient):
    """The part of the client that finds keys and their versions."""

    def ls(
        self, prefix: Bytes = "", *, delimiter: Bytes = "/", limit: int | None = None, timeout: Duration | None = None
    ) -> AsyncIterator[ListEntry]:
        """Iterate over the keys and folders directly under a prefix, in key order.

        A folder stands for all keys that are equal up to the first delimiter after the prefix. Its keys are skipped,
        so their number does not matter. The list is one snapshot, which is read while you iterate. With access
        control, it covers only the keys that you may read.

        Args:
            prefix: The start of the keys. To list the contents of a folder, include its final delimiter.
            delimiter: The text that separates the levels of a key. It can have several characters.
            limit: The maximum number of entries to return.
            timeout: The time limit in seconds for each request. The default is the client's timeout.

        Returns:
            An iterator over the entries, which have no values. After an error, you can continue to iterate.

        Raises:
            PermissionDenied: During the iteration, if you may not read any part of the prefix.
            Compacted: During the iteration, if the cluster no longer keeps the snapshot.
            Retryable: During the iteration, if the cluster did not respond in time.

        Example:
            async for entry in client.ls("users/"):
                print(entry.key, entry.is_folder)
        """
        check_outside(self, "ls")
        delimiter = as_bytes(delimiter)
        if not delimiter:
            raise ValueError("delimiter must not be empty: use range(prefix=...) to list the keys of all levels")
        return Items(LevelWalk(_ClientSource(self, timeout), as_bytes(prefix), delimiter), limit)

    def history(
        self, key: Bytes, *, limit: int | None = None, timeout: Duration | None = None
    ) -> AsyncIterator[KeyVersion]:
        """Iterate over the puts and deletes of a key, newest first. The key does not need to exist any more.

        The versions are read in pages while you iterate, and later writes are not included. The list ends where the
        history has been compacted, by default after one hour.

        Args:
            key: The key.
            limit: The maximum number of versions to return.
            timeout: The time limit in seconds for each request. The default is the client's timeout.

        Returns:
            An iterator over the versions, with their approximate times. After an error, you can continue to iterate.

        Raises:
            PermissionDenied: During the iteration, if you may not read the key.
            Retryable: During the iteration, if the cluster did not respond in time.

        Example:
            async for version in client.history("users/ada", limit=10):
                print(version.time, version.kind, version.value)
        """
        return Items(version_walk(self, as_bytes(key), timeout), limit)


def version_walk(client: HasCore, key: bytes, timeout: Duration | None = None) -> VersionWalk:
    """Return the walk behind `Client.history`, which also reports where the history has been compacted."""
    return VersionWalk(_ClientSource(client, timeout), key)


class _ClientSource:
    """Sends the reads of a list through a client. Implements `_browse.source.Source`."""

    def __init__(self, client: HasCore, timeout: Duration | None) -> None:
        self._client = client
        self._cluster = 0
        """The id of the cluster whose snapshot is being read, or 0."""
        core = core_of(client)
        self._timeout_s = core.seconds(timeout)
        if core.meter.recorders:
            core.meter.instrument(self)

    @traced("history")
    async def read(self, command: Command) -> Reply:
        key = command.range.key or command.changes.key
        caller = core_of(self._client).caller
        return await caller.read(command.SerializeToString(), key, timeout=self._timeout_s, is_small=False)

    async def snapshot(self, spans: Sequence[Span]) -> Position:
        position = await take_snapshot(core_of(self._client).caller, spans, self._timeout_s)
        self._cluster = position.cluster
        return position

    @traced("ls")
    async def scan(self, request: RangeRequest) -> RangeResponse:
        response = await read_range(core_of(self._client).caller, request, self._timeout_s)
        check_same_cluster((self._cluster,), response.header.cluster)
        return response

    async def readable(self, prefix: bytes) -> Sequence[Span]:
        whole = [span_of(prefix)]
        if not core_of(self._client).caller.has_credentials:
            return whole

        identity = await untraced(Access.whoami)(Access(self._client), timeout=self._timeout_s)
        if identity.mode != ACCESS_ON or any(grant.permission == ADMIN for grant in identity.grants):
            return whole

        # Without a grant the node decides, so that a forbidden prefix causes an error instead of an empty list.
        return granted_spans(prefix, identity.grants) or whole

    def shard_end(self, key: bytes) -> bytes | None:
        starts = core_of(self._client).caller.router.starts
        following = bisect_right(starts, key)
        return starts[following] if following < len(starts) else None
