"""The shard's current revision, as the watch streams of one node know it. They share the reads that determine it."""

import asyncio
from math import inf
from typing import Final

from ostraka._util.background import Background
from ostraka.v1 import common_pb2
from ostraka_server.api.etcd.changes import ChangeReader
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.wire import etcd_pb2 as etcd

REUSED_S: Final = 0.25
"""New watches reuse the result of a linearizable read for this long."""


class Revisions:
    """Keeps the latest header, and runs at most one linearizable read at a time, which is retried until it succeeds."""

    def __init__(self, keyspace: Keyspace) -> None:
        self.header = etcd.ResponseHeader()
        """The highest revision and the highest term that the watches have seen."""
        self._keyspace = keyspace
        self._reader = ChangeReader(keyspace, EtcdRpc())
        self._background = Background()

        # The reads are numbered from 1.
        self._last_requested = 0
        self._last_started = 0
        self._last_finished = 0

        self._has_finished = asyncio.Event()
        self._failure: EtcdError | None = None
        """The permanent error of the last read."""
        self._reused_until = -inf

    def observe(self, header: common_pb2.ResponseHeader) -> None:
        """Advance `self.header` to the revision and the term of a native response."""
        self._merge(self._keyspace.header(header))

    async def read(self) -> int:
        """Return a revision that includes every write that was acknowledged before the call. Raises EtcdError."""
        number = self._request()
        while self._last_finished < number:
            await self._has_finished.wait()
        failure = self._failure
        if failure is not None:  # Each waiter raises a copy, so that they share no traceback.
            raise EtcdError(failure.code, failure.message, reply=failure.reply)

        await self._keyspace.gateway.stream_intake.enter()  # Thousands of streams may have waited.
        return self.header.revision

    async def for_new_watch(self) -> int:
        """Return a recent revision that includes every write that this node has acknowledged. Raises EtcdError.

        As in etcd, a watch that begins after it may get a write that another node has just acknowledged.
        """
        keyspace = self._keyspace
        if keyspace.clock.now() >= self._reused_until:
            await self.read()
            self._reused_until = keyspace.clock.now() + REUSED_S

        applied = keyspace.gateway.applied_revision(keyspace.routing_key)
        self.header.revision = max(self.header.revision, keyspace.reported_revision, applied)
        return self.header.revision

    def probe(self) -> bool:
        """Start a read unless one is running. Return False while reads are failing for lack of a leader."""
        if self._is_idle:
            self._request()
        return not self._reader.is_failing

    @property
    def _is_idle(self) -> bool:
        return self._last_finished == self._last_requested

    def _request(self) -> int:
        """Request a read that starts after this call, and return its number."""
        if self._is_idle:
            self._background.start(self._run())
        self._last_requested = self._last_started + 1
        return self._last_requested

    async def _run(self) -> None:
        while self._last_finished < self._last_requested:
            self._last_started += 1
            try:
                self._merge(await self._reader.current_header())
                self._failure = None
            except EtcdError as error:
                self._failure = error.with_traceback(None)
            self._last_finished = self._last_started

            # This wakes the current waiters, and makes later ones wait for the next read.
            self._has_finished.set()
            self._has_finished.clear()

    def _merge(self, header: etcd.ResponseHeader) -> None:
        header.revision = max(header.revision, self.header.revision)
        header.raft_term = max(header.raft_term, self.header.raft_term)
        self.header = header
