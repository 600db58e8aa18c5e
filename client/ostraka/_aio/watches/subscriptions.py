"""Supplies the events of a subscription, and continues after the faults that would end a watch.

Rule 1. The source reads its feed only when the consumer has taken every earlier event. When an error arrives, the
position and the record of the keys therefore describe exactly what the function has seen, or `calls.py` keeps for it.
Rule 2. A subscription with `initial` follows a state, and always continues once it has started.
Rule 3. Any other one *needs every change* if the program takes care of a gap: it has `on_error`, passes `after`, or is
waiting for the end. A gap then ends it. Otherwise it follows the state too, because nobody would notice its end.
Rule 4. `on_error` is called only at the end. It may subscribe again, and would otherwise get each event twice.
Rule 5. The source resumes from its position. Without a usable one, it reads the current state. It delivers all of that
state under rule 2, and the keys that differ under rule 3, followed by the deletes that the function has missed.
Rule 6. In a worker of a fork server, a gap before the worker's start ends no subscription that lacks `after`. A spawned
worker would not get those changes either.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import Final

from ostraka._aio.watches.calls import Calls, FailedCall, Outcome
from ostraka._aio.watches.delivery import Delivery, StatePages
from ostraka._aio.watches.seen_keys import SeenKeys
from ostraka._aio.watches.watch_support import WatchSpec
from ostraka._core.state.lifecycle import DENIALS, LifeCycle
from ostraka._protocol.feed.cursor import Cursor
from ostraka._protocol.feed.feed import Delivered, Feed, InitialPage
from ostraka._protocol.position import Position
from ostraka._protocol.values import Event
from ostraka.errors import Compacted, FutureRevision, OstrakaError, Retryable
from ostraka.v1 import watch_pb2
from ostraka.v1.watch_pb2 import WatchRequest

_LOST_POSITION: Final = Compacted, FutureRevision


class EventSource:
    """The part of a subscription that runs on the client's event loop. One task or thread consumes its events."""

    def __init__(self, spec: WatchSpec, calls: Calls, *, has_error_handler: bool, keeps_trying: bool) -> None:
        # A subscription does not restart after a fork, or its callback would run in every worker of a process pool.
        self.life = LifeCycle(
            spec.name, spec.watching, self._follow, prepare_retry=self._prepare_retry, warns_after_fork=True
        )
        self.is_closed = False
        """Whether the subscription itself was closed, and not only its client."""
        self._closed_at = inf
        self._calls = calls
        self._watching = spec.watching
        self._options = spec.request
        """The request that the user has made."""
        self._timeout = spec.timeout
        self._has_error_handler = has_error_handler
        self._keeps_trying = keeps_trying
        """Whether an outage before the start is retried even if something would receive the error."""

        self._follows_state = spec.request.initial
        handles_gaps = has_error_handler or spec.request.WhichOneof("start") is not None
        self._bridges_gaps = not self._follows_state and not handles_gaps
        """Whether the source follows changes, and may have to replace some of them with a comparison of the keys."""
        self._is_filtered = spec.request.no_puts or spec.request.no_deletes
        self._request = spec.request
        """The request of the next attempt."""
        self._seen: SeenKeys | None = None
        if self._bridges_gaps or self._follows_state:
            self._request = _listing(spec.request)
            only_restores = not spec.watching.caller.follows_new_cluster
            self._seen = SeenKeys(keeps_values=spec.request.prev_kv, follows_only_restores=only_restores)

        self._delivery: Delivery | None = None
        self._pages = StatePages()
        """It outlives an attempt, because the record of the keys includes the event that it withholds."""
        self._feed: Feed | None = None
        """The feed of the latest attempt that has started."""
        self._is_consumer_waiting = False
        """Whether the consumer has taken every event, and has asked for more."""
        self._waiters: set[object] = set()
        """One token for each block of `awaited` that can receive an error. Unlike a counter, a set needs no lock."""
        self._position_before_gap: Position | None = None
        """The position that is reported until a gap has been bridged. A program must not save None in its place."""
        self._needs_worker_start = False
        self._worker_start: Cursor | None = None
        """In a worker of a fork server, the position at which a spawned worker would have subscribed."""

    def successor(self, spec: WatchSpec) -> EventSource:
        """Return a source that has not begun, and continues on the core of `spec` where this closed one has stopped."""
        source = EventSource(
            spec, self._calls, has_error_handler=self._has_error_handler, keeps_trying=self._keeps_trying
        )
        self._calls.renew_deadline()
        source.life.has_started = self.life.has_started
        source._seen = self._seen
        source._pages = self._pages
        source._request = self._resuming_request()
        source._position_before_gap = self._taken_position
        starts_now = not self._follows_state and self._options.WhichOneof("start") is None
        source._needs_worker_start = starts_now and self.life.has_started
        return source

    async def wait_for_worker_start(self) -> None:
        """Wait until a successor cannot miss the changes that follow, but no longer than a start would take."""
        if not self._bridges_gaps:  # Any other one compares its keys after a gap.
            deadline = self._watching.clock.now() + self._timeout
            await self.life.wait_until(lambda: not self._needs_worker_start or self.life.has_ended, deadline)

    # -- for the consumer

    @property
    def position(self) -> Position | None:
        """The position of the taken events, or the one before a failed call that holds it back. See `Calls`."""
        # A call that fails after this line is the running one, which the position may include.
        taken = self._taken_position
        failed = self.failed_call
        if failed is None or self._calls.is_repeating(failed):
            return taken
        return self._position_before_gap if failed.position is None else failed.position

    @property
    def failed_call(self) -> FailedCall | None:
        """The oldest failed call that holds the subscription back, or that did so when it was closed."""
        return self._calls.obstacle(min(self._watching.clock.now(), self._closed_at))

    @property
    def _taken_position(self) -> Position | None:
        """The position up to which every event has been taken, or None until the initial state has been taken."""
        delivery = self._delivery
        position = None if delivery is None else delivery.position
        return self._position_before_gap if position is None else position

    @property
    def is_following(self) -> bool:
        """Whether an attempt has started, and has not ended."""
        return not self.is_closed and self._feed is not None and self._feed.is_running

    @property
    def waiting_for(self) -> str | None:
        """The shard or the transaction that holds the current attempt back, or None."""
        return None if self._feed is None else self._feed.waiting_for

    def take(self) -> list[Event] | None:
        """Return the events of the next call, or None if there is none yet. The consumer calls this on any thread."""
        if self.is_closed or self._watching.caller.is_closed:
            return None
        return self._calls.take(self._delivery, self._is_superseded)

    def _is_superseded(self, event: Event) -> bool:
        """Return whether the latest change of an event's key is of the other kind, which the filter excludes."""
        return self._is_filtered and self._seen is not None and (event.key in self._seen) == (event.kind == "delete")

    def fail(self, events: list[Event], error: BaseException) -> Outcome:
        """Keep the call that `take` has just returned, because it has failed. The consumer calls this on any thread."""
        needs_every_change = not self._follows_state and (not self._bridges_gaps or bool(self._waiters))
        return self._calls.fail(events, error, self._delivery, needs_every_change=needs_every_change)

    async def wait_for_start(self) -> None:
        """Wait until the source has started or is closed. Raises the error that has prevented the start."""
        await self.life.wait_until(lambda: self.life.has_started or self.life.has_ended)
        if not self.life.has_started:
            self._raise_cause_of_end()

    async def receive(self) -> bool:
        """Wait until `take`, which has returned None, may return a call. Return False if the source is closed.

        Raises the error that has ended the source.
        """
        if self._calls.accepts_events:
            # A batch may have arrived while the consumer was making a failed call again.
            self._is_consumer_waiting = self._delivery is None or not self._delivery.batches
            self.life.notify()
            await self.life.wait_until(lambda: self.life.has_ended or not self._is_consumer_waiting, self._calls.due_at)
        else:
            await self.life.wait_until(lambda: self.life.has_ended, self._calls.due_at)

        if self.life.has_ended or self._watching.caller.is_closed:
            self._raise_cause_of_end()
        return not self.life.has_ended

    @contextmanager
    def awaited(self, *, for_start: bool = False) -> Iterator[None]:
        """Count the caller, which waits for the start or the end on any thread, as a recipient of the error."""
        waiter = object()
        try:
            if for_start or not (self._follows_state and self._keeps_trying):
                self._waiters.add(waiter)
            self.life.retry_now()  # The caller learns of a lasting denial without a delay.
            yield
        finally:
            self._waiters.discard(waiter)

    def close(self) -> None:
        """Deliver no further event. Any thread may call this."""
        self._closed_at = min(self._closed_at, self._watching.clock.now())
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
        if self._needs_worker_start:
            await self._record_worker_start()

        is_listing = self._bridges_gaps and not self.life.has_started
        is_reading_state = self._request.initial and not is_listing
        feed = self._watching.feed(self._request, self._timeout, self.life.name)
        try:
            cursor = await feed.start(keys_only=is_listing and not self._options.prev_kv)
            if self._request.initial and self._seen is not None:
                self._seen.begin_state(feed.cluster)
            if is_listing:  # This is part of the start, because a later fault could hide the deletion of any key.
                await self._list_keys(feed, cursor)
            delivery = Delivery(cursor, initial=is_reading_state, marks_state=self._follows_state)
            self._delivery = delivery
            self._feed = feed
            self.life.mark_started()

            while True:
                if not is_reading_state:
                    self.life.mark_healthy()

                # The feed is read only after the consumer has taken every event, so that its failure discards none.
                await self.life.wait_until(lambda: self._is_consumer_waiting)
                await feed.wait()

                for batch in feed.take():
                    delivery.batches.append(self._pages.shifted(batch._replace(events=self._events_for(batch, cursor))))
                    is_reading_state = isinstance(batch, InitialPage) and not batch.is_last
                    self._is_consumer_waiting = False
                self.life.notify()
        finally:
            feed.close()

    async def _record_worker_start(self) -> None:
        feed = self._watching.feed(self._options, self._timeout, self.life.name)
        try:
            self._worker_start = await feed.start()
        finally:
            feed.close()
        self._needs_worker_start = False
        self.life.notify()

    async def _list_keys(self, feed: Feed, cursor: Cursor) -> None:
        """Record the keys that exist at the start, without delivering them."""
        assert self._seen is not None
        while True:
            await feed.wait(self._watching.clock.now() + self._timeout)
            pages = feed.take()
            if not pages:
                why = f"{self.life.name} could not list its keys: no response within {self._timeout:g} s"
                raise self._watching.caller.timed_out(why)

            (page,) = pages
            self._seen.record(page.events)
            if isinstance(page, InitialPage) and page.is_last:
                self._seen.end_state(cursor)  # An attempt that has failed may have listed other keys.
                return

    def _events_for(self, batch: Delivered, cursor: Cursor) -> Sequence[watch_pb2.Event]:
        """Record the keys of a batch, and return the events that the function receives for it.

        The missed deletes follow the last page of the state. The position advances only after that page, so a program
        that resumes from it cannot skip them.
        """
        events = batch.events
        if self._seen is None:
            return events

        is_state = isinstance(batch, InitialPage)
        if is_state and self._bridges_gaps:
            events = self._seen.changes_in(events)
        self._seen.record(batch.events)
        if isinstance(batch, InitialPage) and batch.is_last:
            events = [*events, *self._seen.end_state(cursor)]

        if self._is_filtered:
            return [event for event in events if (event.kind == watch_pb2.Event.DELETE) == self._options.no_puts]
        return events

    def _prepare_retry(self, error: OstrakaError) -> bool:
        """Return whether the source continues after an error, and if so, prepare the request of the next attempt."""
        after_gap = self._position_after_inherited_gap() if isinstance(error, Compacted) else None
        if after_gap is None and not self._continues_after(error):
            return False

        if isinstance(error, _LOST_POSITION):
            self._position_before_gap = self._taken_position if self._bridges_gaps else after_gap
            self._delivery = None
            self._request = continuation(self._request, None if self._bridges_gaps else after_gap)
        else:
            self._request = self._resuming_request()
        return True

    def _position_after_inherited_gap(self) -> Position | None:
        """Return the position after the changes that precede the start of this worker, unless the source is there."""
        start, self._worker_start = self._worker_start, None
        position = self._taken_position
        if start is None or position is None or position.wire.cluster != start.cluster:
            return None
        reached = Cursor.within(position.wire, start.starts[0], start.end)
        return None if reached.has_reached(start) else Position(start.joined(reached).wire())

    def _resuming_request(self) -> WatchRequest:
        return self._request if self._delivery is None else continuation(self._request, self._delivery.position)

    def _continues_after(self, error: OstrakaError) -> bool:
        if isinstance(error, Retryable) and (self.life.has_started or self._keeps_trying):
            return True
        if self._follows_state and self.life.has_started:
            return True
        if self._waiters:
            return False

        if self._follows_state:  # Only an error that no retry can overcome, such as an invalid key, is reported.
            return isinstance(error, (Retryable, *DENIALS, *_LOST_POSITION)) or not self._has_error_handler
        return self._bridges_gaps or (isinstance(error, Retryable) and not self._has_error_handler)


def _listing(request: WatchRequest) -> WatchRequest:
    """Return a request for the state and all changes of the same keys. A filter would leave their record incomplete."""
    listing = WatchRequest()
    listing.CopyFrom(request)
    listing.initial = True
    listing.no_puts = request.no_puts and request.initial  # The feed must still reject this combination.
    listing.no_deletes = False
    return listing


def continuation(request: WatchRequest, position: Position | None) -> WatchRequest:
    """Return a request for the same keys that resumes after `position`, or that starts with the current state."""
    continued = WatchRequest()
    continued.CopyFrom(request)
    continued.ClearField("start")
    continued.initial = position is None
    if position is not None:
        continued.after.CopyFrom(position.wire)
    return continued
