"""Supplies the events of a subscription, and continues after the faults that would end a watch.

Rule 1. The source reads its feed only when the consumer has handled every earlier event. When an error arrives, the
position and the record of the keys therefore describe exactly what the function has seen.
Rule 2. It continues after a denial or a compaction only if the function expects the current state (`initial`), and
nothing would receive the error. A program that receives it may subscribe again, and would get each event twice.
Rule 3. After a denial, it resumes from its position. Without a usable position, it delivers the current state, followed
by a delete for each key that the function has seen and that no longer exists.
Rule 4. It delivers no such deletes in another cluster, which may be empty only because it awaits a restore.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from ostraka._client.delivery import Delivery
from ostraka._client.lifecycle import DENIALS, LifeCycle
from ostraka._client.watch_support import WatchSpec
from ostraka._feed.cursor import Cursor
from ostraka._feed.feed import Batch, InitialPage
from ostraka.errors import Compacted, OstrakaError, Retryable
from ostraka.position import Position
from ostraka.v1 import common_pb2, watch_pb2
from ostraka.v1.watch_pb2 import WatchRequest
from ostraka.values import Event


class SeenKeys:
    """The keys that exist according to the events of a subscription. It does no I/O."""

    def __init__(self, *, keeps_values: bool) -> None:
        self._keeps_values = keeps_values
        self._keys: dict[bytes, common_pb2.KeyValue | None] = {}
        """The latest version of each key, or None without `keeps_values`."""
        self._cluster = 0
        self._unconfirmed: set[bytes] = set()
        """The keys that have not appeared in the state that is being read."""

    def begin_state(self, cluster: int) -> None:
        """Prepare for the pages of a cluster's current state."""
        if cluster != self._cluster:  # Another cluster may be empty only until a restore, so it causes no deletes.
            self._keys = {}
        self._cluster = cluster
        self._unconfirmed = set(self._keys)

    def record(self, events: Sequence[watch_pb2.Event]) -> None:
        """Record events that the function is about to receive."""
        for event in events:
            key = event.kv.key
            self._unconfirmed.discard(key)
            if event.kind == watch_pb2.Event.DELETE:
                self._keys.pop(key, None)
            elif self._keeps_values:
                kept = common_pb2.KeyValue()
                kept.CopyFrom(event.kv)  # The original would keep its whole response in memory.
                self._keys[key] = kept
            else:
                self._keys[key] = None

    def end_state(self, cursor: Cursor) -> list[watch_pb2.Event]:
        """Return a delete for each key that the state at `cursor` has lacked, and forget those keys."""
        deletes = []
        for key in sorted(self._unconfirmed):
            deleted = common_pb2.KeyValue(key=key, mod_revision=cursor.revision_of(key))
            deletes.append(watch_pb2.Event(kind=watch_pb2.Event.DELETE, kv=deleted, prev_kv=self._keys.pop(key)))
        self._unconfirmed = set()
        return deletes


class EventSource:
    """The part of a subscription that runs on the client's event loop. One task or thread consumes its events."""

    def __init__(self, spec: WatchSpec, *, has_error_handler: bool, keeps_trying: bool) -> None:
        # A subscription does not restart after a fork, or its callback would run in every worker of a process pool.
        self.life = LifeCycle(
            spec.name, spec.watching, self._follow, prepare_retry=self._prepare_retry, warns_after_fork=True
        )
        self.is_closed = False
        """Whether the subscription itself was closed, and not only its client."""
        self._watching = spec.watching
        self._request = spec.request
        """The request of the next attempt."""
        self._timeout = spec.timeout
        self._has_error_handler = has_error_handler
        self._keeps_trying = keeps_trying
        """Whether an outage before the start is retried even if something would receive the error."""
        self._may_recover = spec.request.initial and not has_error_handler
        """Whether the source may continue after a denial or a compaction."""
        reports_deletes = self._may_recover and not spec.request.no_deletes
        self._seen = SeenKeys(keeps_values=spec.request.prev_kv) if reports_deletes else None
        self._delivery: Delivery | None = None
        self._is_consumer_waiting = False
        """Whether the consumer has handled every event, and is waiting for more."""
        self._waiters: set[object] = set()
        """One token for each block of `awaited` that is running. Unlike a counter, a set needs no lock."""

    # -- for the consumer

    @property
    def position(self) -> Position | None:
        """The position up to which every event has been taken, or None until the initial state has been taken."""
        return None if self._delivery is None else self._delivery.position

    def take(self) -> Event | None:
        """Remove and return the next event, or None if none has arrived. The consumer calls this on any thread."""
        if self.is_closed or self._delivery is None or self._watching.caller.is_closed:
            return None
        return self._delivery.take()

    async def wait_for_start(self) -> None:
        """Wait until the source has started or is closed. Raises the error that has prevented the start."""
        await self.life.wait_until(lambda: self.life.has_started or self.life.has_ended)
        if not self.life.has_started:
            self._raise_cause_of_end()

    async def receive(self) -> bool:
        """Wait for the next batch, after `take` has returned None. Return False if the source is closed.

        Raises the error that has ended the source.
        """
        self._is_consumer_waiting = True
        self.life.notify()
        await self.life.wait_until(lambda: self.life.has_ended or not self._is_consumer_waiting)
        if self.life.has_ended:
            self._raise_cause_of_end()
        return not self.life.has_ended

    @contextmanager
    def awaited(self) -> Iterator[None]:
        """Count the caller, which may be on any thread, as a recipient of the error during a block."""
        waiter = object()
        try:
            self._waiters.add(waiter)
            self.life.retry_now()  # The caller learns of a lasting denial without a delay.
            yield
        finally:
            self._waiters.discard(waiter)

    def close(self) -> None:
        """Deliver no further event. Any thread may call this."""
        self.is_closed = True
        self.life.stop()

    def _raise_cause_of_end(self) -> None:
        if self.is_closed:
            return
        if self.life.error is not None:
            raise self.life.error
        self._watching.caller.check_open()

    # -- the attempts

    async def _follow(self) -> None:
        """Start a feed, and queue its batches whenever the consumer asks for more, until an error ends the feed."""
        is_reading_state = self._request.initial
        feed = self._watching.feed(self._request, self._timeout, self.life.name)
        try:
            cursor = await feed.start()
            delivery = Delivery(cursor, initial=is_reading_state)
            self._delivery = delivery
            if is_reading_state and self._seen is not None:
                self._seen.begin_state(feed.cluster)
            self.life.mark_started()

            while True:
                if not is_reading_state:
                    self.life.mark_healthy()

                # The feed is read only after the consumer has handled every event. If the feed then fails, the position
                # and the record of the keys describe exactly what the function has seen.
                await self.life.wait_until(lambda: self._is_consumer_waiting)
                await feed.wait()

                for batch in feed.take():
                    delivery.batches.append(self._record_and_add_deletes(batch, cursor))
                    is_reading_state = isinstance(batch, InitialPage) and not batch.is_last
                    self._is_consumer_waiting = False
                self.life.notify()
        finally:
            feed.close()

    def _record_and_add_deletes(self, batch: Batch | InitialPage, cursor: Cursor) -> Batch | InitialPage:
        """Record the keys of a batch, and return it with the deletes that the function has missed.

        They are added to the last page of the state. The position appears only after that page, so a program that
        resumes from it cannot skip them.
        """
        if self._seen is None:
            return batch

        self._seen.record(batch.events)
        if isinstance(batch, InitialPage) and batch.is_last:
            return batch._replace(events=[*batch.events, *self._seen.end_state(cursor)])
        return batch

    def _prepare_retry(self, error: OstrakaError) -> bool:
        """Return whether the source continues after an error, and if so, prepare the request of the next attempt."""
        has_recipient = self._has_error_handler or bool(self._waiters)
        if isinstance(error, Retryable):
            return self.life.has_started or self._keeps_trying or not has_recipient

        # A program that receives the error may subscribe again, and would then get each event twice.
        if has_recipient or not self._may_recover:
            return False

        is_denial = isinstance(error, DENIALS)
        if not self.life.has_started:
            return is_denial
        if is_denial:
            self._request = continuation(self._request, self.position)
            return True
        if isinstance(error, Compacted):  # The position is unusable, so the current state is delivered again.
            self._request = continuation(self._request, None)
            return True
        return False


def continuation(request: WatchRequest, position: Position | None) -> WatchRequest:
    """Return a request for the same keys that resumes after `position`, or that starts with the current state."""
    continued = WatchRequest()
    continued.CopyFrom(request)
    continued.ClearField("start")
    continued.initial = position is None
    if position is not None:
        continued.after.CopyFrom(position.wire)
    return continued
