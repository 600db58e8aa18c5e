"""Schedules the periodic progress notifications of etcd's watch streams."""

import asyncio
from contextlib import suppress
from itertools import takewhile
from typing import Final, Protocol

from ostraka._util.background import Background
from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import Keyspace
from ostraka_server.api.etcd.revisions import Revisions

EARLY_FRACTION: Final = 0.1
"""The fraction of the interval by which a stream's first notification may be early, to share a read with others."""


class NotifiedStream(Protocol):
    """A stream with watches that have asked for progress notifications."""

    async def notify_idle_watches(self, revision: int) -> None:
        """Report progress to the watches without recent events, now that the shard is at `revision`."""


class ProgressNotifier:
    """Starts the periodic progress notifications of a node's streams. Those that are due together share one read."""

    def __init__(self, keyspace: Keyspace, revisions: Revisions, interval_s: float) -> None:
        self._clock = keyspace.clock
        self._revisions = revisions
        self._interval_s = interval_s
        self._due_at: dict[NotifiedStream, float] = {}
        """The streams in the order of their next notifications."""
        self._background = Background()
        self._task: asyncio.Task[None] | None = None

    def add(self, stream: NotifiedStream) -> None:
        self._due_at.setdefault(stream, self._clock.now() + self._interval_s)
        if self._task is None:
            self._task = self._background.start(self._run())

    def discard(self, stream: NotifiedStream) -> None:
        self._due_at.pop(stream, None)
        if not self._due_at and self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(self) -> None:
        """Send the notifications as they become due. `discard` cancels this task when no stream is left."""
        while True:
            first_due_at = next(iter(self._due_at.values()))
            await self._clock.sleep(max(0.0, first_due_at - self._clock.now()))
            with suppress(EtcdError):  # The node is out of service, which its streams notice themselves.
                await self._notify(self._take_due())

    def _take_due(self) -> list[NotifiedStream]:
        """Return the streams that are due or almost due, and schedule their next notifications."""
        now = self._clock.now()
        horizon = now + EARLY_FRACTION * self._interval_s
        streams = list(takewhile(lambda stream: self._due_at[stream] <= horizon, self._due_at))
        for stream in streams:  # Inserting a stream again moves it to the end.
            del self._due_at[stream]
            self._due_at[stream] = now + self._interval_s
        return streams

    async def _notify(self, streams: list[NotifiedStream]) -> None:
        if streams:
            revision = await self._revisions.read()
            for stream in streams:
                await stream.notify_idle_watches(revision)
