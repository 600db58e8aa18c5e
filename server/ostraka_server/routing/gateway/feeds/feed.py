"""The feeds of a node. Each reads the changes of one shard, and offers them to its subscriptions.

A feed's *coverage* is the key range and the options that it requests. A subscription that a feed cannot serve is
*detached*, and its watch then continues with requests of its own. DESIGN.md has the invariants, F1 to F8.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from typing import Final, NamedTuple

from ostraka._util.background import Background
from ostraka._util.clock import Clock, Timer, next_turn
from ostraka._util.waiting import Backoff
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.watch_pb2 import ChangesResponse
from ostraka_server.base.flow.budget import IterationBudget
from ostraka_server.replica.calls.call import Call, await_reply
from ostraka_server.replica.calls.change_responses import is_near_compaction
from ostraka_server.replica.calls.conditions import Condition, is_temporary
from ostraka_server.replica.shard.watches.index import RangeIndex
from ostraka_server.routing.gateway.feeds.coverage import Coverage
from ostraka_server.routing.gateway.feeds.source import ChangeSource
from ostraka_server.routing.gateway.feeds.subscription import Changes, FeedSubscription
from ostraka_server.routing.gateway.routing import Shard

RETRY_BACKOFF: Final = Backoff(0.1)

FULL_PAGES_MAX: Final = 16
"""The number of full pages in a row after which a feed skips to the current revision."""

PROGRESS_INTERVAL_S: Final = 30.0
"""The longest time after which the subscriptions that report progress are asked to do so."""

LINGER_S: Final = 0.5
"""How long a feed continues without a subscription."""

EVENTS_PER_STEP: Final = 16
"""Offering events to a subscription costs one step of `Feeds.intake`, and one more for this many events."""

_NEXT_CHANGE: Final = 0
"""The `until` of a request that waits for the next change, instead of ending at a revision."""

_INTERRUPTED: Final = Condition.CANCELLED.reply("the feed has withdrawn its request")


class _FeedFailed(Exception):
    """The shard has rejected a feed's request permanently, or does not have all of its keys."""


class _RevisionWaiter(NamedTuple):
    """A callback that is due when the feed has reached `revision`."""

    revision: int
    callback: Callable[[], None]


class _Widening(NamedTuple):
    """A wider coverage, which applies to the changes after a revision that the feed has yet to reach."""

    coverage: Coverage
    after: int


class Feeds:
    """The feeds of one node. A shard has a feed only while it has subscriptions."""

    def __init__(self, gateway: ChangeSource, clock: Clock) -> None:
        self.gateway = gateway
        self.clock = clock
        self.intake = IterationBudget()
        """Limits the offers and callbacks of all feeds in one iteration of the event loop.

        It is separate from the gateway's budget, so that the feeds do not queue behind watches that are catching up.
        """
        self.background = Background()
        self.running: dict[int, ShardFeed] = {}
        """The feeds by the numbers of their shards."""

    def attach(self, subscription: FeedSubscription, recent: int) -> Reply | None:
        """Start a subscription, or return the error that rejects it.

        `recent` is the latest revision that the watch knows its shard to have reached.
        """
        # The gateway replies to a held request only to reject it: either during `hold`, or at any later time.
        rejections: list[Reply] = []

        def on_reply(reply: Reply) -> None:
            rejections.append(reply)
            subscription.detach(has_failed=True)

        subscription.call = self.gateway.hold(Command(changes=subscription.request), on_reply, subscription.caller)
        if rejections:
            return rejections[0]

        shard = self.gateway.layout.shard_of(subscription.request.key)
        feed = self.running.get(shard.shard)
        if feed is None:
            feed = ShardFeed(self, shard.shard, subscription.coverage, recent)
            self.running[shard.shard] = feed
        feed.add(subscription, shard, recent)
        return None

    def close(self) -> None:
        """End all feeds."""
        for feed in list(self.running.values()):
            feed.end()


class ShardFeed:
    """One loop of `changes` requests, and the subscriptions that share it.

    Each iteration of `_follow` requests the page after `through`, in one of three modes:

    - Normally, it sends a long poll, which waits for the next change.
    - After `hurry`, it reads up to `_goal` without waiting.
    - After `add` has set `_widening`, it reads up to `_widening.after` with the old coverage, and then switches to the
      wider one. This takes precedence over `_goal`.

    `hurry` and `add` interrupt a long poll, so that the loop changes its mode promptly. Offering a page can take
    several iterations of the event loop, during which `_page_end` is ahead of `through`. A subscription that is added
    then starts after that page, because it may have missed a part of it.
    """

    def __init__(self, feeds: Feeds, shard: int, coverage: Coverage, revision: int) -> None:
        """Start a feed at a revision that its shard has reached."""
        self.through = revision
        """All changes up to this revision have been offered."""
        self._page_end = revision
        """The revision that `through` will have after the page that is being offered."""
        self._feeds = feeds
        self._gateway = feeds.gateway
        self._clock = feeds.clock
        self._shard = shard
        self._coverage = coverage
        self._widening: _Widening | None = None

        self._subscriptions: dict[FeedSubscription, None] = {}
        self._reporting: dict[FeedSubscription, None] = {}
        """The subscriptions that report progress."""
        self._index = RangeIndex[FeedSubscription]()
        self._may_shrink = False
        """Whether a subscription has left since the coverage was last reduced."""
        self._waiters: dict[Hashable, _RevisionWaiter] = {}
        """The callbacks of `when_at` by their keys."""
        self._goal = 0
        """A revision to reach without waiting for a change."""
        self._compact_revision = 0
        """The shard's compaction revision according to the last page."""

        self._long_poll: Call | None = None
        """The request in flight, if it waits for a change and may therefore be interrupted."""
        self._linger_timer: Timer | None = None
        """Ends the feed, unless a subscription is added first."""
        self._progress_timer = self._clock.call_at(self._clock.now() + PROGRESS_INTERVAL_S, self._on_progress_timer)
        self._task: asyncio.Task[None] | None = feeds.background.start(self._run())
        """The loop of requests, or None once the feed has ended."""

    # Subscriptions

    def add(self, subscription: FeedSubscription, shard: Shard, recent: int) -> None:
        """Attach a subscription. It starts at the first revision from which the feed covers it."""
        if self._coverage.includes(subscription.coverage):
            subscription.start(self, self._page_end)
        else:
            # The request in flight lacks the new keys or options, so the coverage grows at a definite revision.
            if self._widening is None:
                self._widening = _Widening(self._coverage, after=max(self._page_end, recent))
                self._interrupt()
            coverage, after = self._widening
            self._widening = _Widening(coverage.joined(subscription.coverage, shard), after)
            subscription.start(self, max(self._page_end, after))

        self._subscriptions[subscription] = None
        self._index.add((subscription.coverage.start, subscription.coverage.end), subscription)
        if subscription.on_progress is not None:
            self._reporting[subscription] = None
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None

    def remove(self, subscription: FeedSubscription) -> None:
        """Forget a subscription that is being detached."""
        del self._subscriptions[subscription]
        self._index.remove((subscription.coverage.start, subscription.coverage.end), subscription)
        self._reporting.pop(subscription, None)
        self._may_shrink = True
        if not self._subscriptions and self._task is not None:
            # A lone watch that is catching up would otherwise start a new feed each time, and always be behind it.
            self._linger_timer = self._clock.call_at(self._clock.now() + LINGER_S, self.end)

    # Progress

    def hurry(self, revision: int) -> None:
        """Reach a revision of the past without waiting for a change."""
        if revision > max(self._goal, self._page_end):
            self._goal = revision
            self._interrupt()

    def is_at(self, revision: int) -> bool:
        """Return whether the feed has reached a revision, and is between two pages."""
        is_between_pages = self._page_end == self.through
        return is_between_pages and self.through >= revision

    def when_at(self, revision: int, key: Hashable, callback: Callable[[], None]) -> None:
        """Call `callback` once, when `is_at(revision)` has become true or the feed has ended.

        An earlier callback with the same `key` is replaced.
        """
        self._waiters[key] = _RevisionWaiter(revision, callback)

    async def reach(self, revision: int) -> None:
        """Return when the feed has reached a revision of the past, or has ended."""
        if self.through < revision and self._task is not None:
            reached = asyncio.Event()
            self.when_at(revision, reached, reached.set)
            self.hurry(revision)
            await reached.wait()

    def forget(self, key: Hashable) -> None:
        """Withdraw a callback."""
        self._waiters.pop(key, None)

    async def _run_due_callbacks(self) -> None:
        due = [key for key, waiter in self._waiters.items() if waiter.revision <= self.through]
        for key in due:
            await self._feeds.intake.enter()
            if key in self._waiters:  # The callback may have been withdrawn during the wait.
                self._waiters.pop(key).callback()

    def _report_progress(self, is_due: Callable[[int], bool] = lambda _: True) -> None:
        """Ask for a report from the subscriptions whose last reported position satisfies `is_due`."""
        for subscription in self._reporting:
            if is_due(subscription.reported) and subscription.on_progress is not None:
                subscription.reported = subscription.through
                self._gateway.stream_intake.run(subscription.on_progress)

    def _report_after_page(self, page: ChangesResponse, *, was_long_poll: bool) -> None:
        """Report progress after a long poll without events, and where a compaction approaches the last report.

        Clients resume from their last reported position, which must not fall behind the history. A feed learns of a
        compaction only with its next response, which can take 30 s.
        """
        if was_long_poll and not page.events:
            self._report_progress()
        elif page.compact_revision > self._compact_revision:
            self._report_progress(partial(is_near_compaction, page.compact_revision, page.through))
        self._compact_revision = page.compact_revision

    def _on_progress_timer(self) -> None:
        self._progress_timer = self._clock.call_at(self._clock.now() + PROGRESS_INTERVAL_S, self._on_progress_timer)
        self._report_progress()
        if self._may_shrink and self._widening is None and self._subscriptions:
            self._shrink()

    def _shrink(self) -> None:
        """Reduce the coverage to what the remaining subscriptions need.

        This can happen at any time, because the response to a request in flight covers more than is then needed.
        """
        needed, *others = [subscription.coverage for subscription in self._subscriptions]
        shard = self._gateway.layout.shard_of(needed.start)
        for coverage in others:
            if not needed.includes(coverage):
                needed = needed.joined(coverage, shard)
        if self._coverage.includes(needed):
            self._coverage = needed
        self._may_shrink = False

    # Following the shard

    async def _run(self) -> None:
        try:
            # The feed starts at the shard's current revision. Catching up for one watch would delay all others.
            self._skip_to(await self._current_revision())
            await self._follow()
        except _FeedFailed:
            pass
        finally:
            self.end()

    async def _follow(self) -> None:
        """Read one page of changes after another, and offer each to the subscriptions. Raises _FeedFailed."""
        full_pages = 0
        while True:
            # This is between two pages, where all subscriptions are at the same revision and the coverage can change.
            if self._waiters:
                await self._run_due_callbacks()
            if self._widening is not None and self.through >= self._widening.after:
                self._coverage = self._widening.coverage
                self._widening = None

            goal = self._goal if self._widening is None else self._widening.after
            has_goal = goal > self.through
            page = await self._read(goal) if has_goal else await self._poll()
            if page is None:
                continue

            # A page with a `next_key` ends in the middle of the revision after `through`.
            last_revision = page.through + 1 if page.next_key else page.through
            if self._widening is not None and last_revision > self._widening.after:
                continue  # The coverage has grown meanwhile, so the page may lack changes that a subscription needs.
            if page.next_key:
                await self._pass_large_revision(page)
                continue

            await self._offer(page)
            self._report_after_page(page, was_long_poll=not has_goal)

            # A long backlog would delay all watches, so the feed skips it. The detached watches read it themselves.
            requested_through = goal if has_goal else page.header.revision
            was_full = page.through < requested_through
            full_pages = full_pages + 1 if was_full else 0
            if full_pages >= FULL_PAGES_MAX:
                self._skip_to(page.header.revision)
            del page  # This frees its memory, because the next request may wait for a long time.

    async def _offer(self, page: ChangesResponse) -> None:
        """Offer a page of whole revisions to the subscriptions whose keys it concerns."""
        after = self.through
        intake = self._feeds.intake
        delivered = 0
        self._page_end = page.through
        for subscriptions, indexes in self._match(page):
            shared: dict[Hashable, Changes] = {}
            steps = 1 + len(indexes) // EVENTS_PER_STEP
            for subscription in subscriptions:
                await intake.enter(steps)
                if subscription.feed is not self:  # The subscription has been detached during the wait.
                    continue

                # Equal subscriptions share one copy of the events, and with it a front end's cached translation.
                position = max(after, subscription.since)
                key = subscription.options, position
                changes = shared.get(key)
                if changes is None:
                    changes = Changes(page, indexes, subscription.request, position)
                    shared[key] = changes
                if changes.size_bytes and subscription.offer(changes):
                    delivered += len(changes.response.events)
        self.through = page.through

        self._gateway.count_watch_events(self._shard, delivered)

    def _match(self, page: ChangesResponse) -> Iterator[tuple[list[FeedSubscription], list[int]]]:
        """Yield the subscriptions of each range that has events in a page, and the indexes of those events."""
        keys = [event.kv.key for event in page.events]
        for subscriptions, found in self._index.match(enumerate(keys)):
            yield subscriptions, [index for index, _ in found]

    async def _pass_large_revision(self, page: ChangesResponse) -> None:
        """Detach the subscriptions that a revision of several pages concerns. Their watches read it themselves."""
        self.through = page.through
        revision = page.through + 1
        self._page_end = revision
        while True:
            for subscriptions, _ in self._match(page):
                for subscription in subscriptions:
                    if subscription.since < revision:
                        subscription.detach()

            # Only the keys of the remaining subscriptions matter, so most pages are never read.
            needed = [subscription.coverage for subscription in self._subscriptions if subscription.since < revision]
            starts = [coverage.start for coverage in needed if coverage.end is None or coverage.end > page.next_key]
            if not page.next_key or not starts:
                break
            page = await self._read(revision, max(page.next_key, min(starts)))
        self.through = revision

    def _skip_to(self, revision: int) -> None:
        """Continue after a later revision, and detach the subscriptions that need the changes before it."""
        if revision <= self.through:
            return
        behind = [subscription for subscription in self._subscriptions if subscription.since < revision]
        for subscription in behind:
            subscription.detach()
        self.through = revision
        self._page_end = revision

    def end(self) -> None:
        """Stop the feed, and detach its subscriptions as failed. This may be called more than once."""
        task = self._task
        self._task = None
        if task is None:
            return
        task.cancel()
        self._progress_timer.cancel()
        del self._feeds.running[self._shard]

        for subscription in list(self._subscriptions):
            subscription.detach(has_failed=True)
        while self._waiters:
            _, waiter = self._waiters.popitem()
            self._gateway.stream_intake.run(waiter.callback)

    # Requests

    async def _poll(self) -> ChangesResponse | None:
        """Wait for the next changes. Return None if the request was interrupted, or has failed temporarily."""
        reply = await self._send(_NEXT_CHANGE)
        if reply is _INTERRUPTED:
            return None
        if reply.HasField("error") and is_temporary(reply):
            await self._pause(reply)
            await self._current_revision()  # A request that waits would not reveal the end of an outage.
            return None
        return _changes_in(reply)

    async def _current_revision(self) -> int:
        """Return the shard's revision, by reading an empty range of revisions, which never waits for a change."""
        empty_page = await self._read(until=self.through)
        return empty_page.header.revision

    async def _read(self, until: int, from_key: bytes = b"") -> ChangesResponse:
        """Return the next changes up to a revision. Temporary failures are retried."""
        reports_outage_at = self._clock.now() + self._gateway.default_timeout_ms / 1000
        while True:
            reply = await self._send(until, from_key)
            if not (reply.HasField("error") and is_temporary(reply)):
                return _changes_in(reply)

            # A short outage, such as an election, costs one repeated request instead of one for each watch.
            if self._clock.now() >= reports_outage_at:
                self._report_outage(reply)
            await self._pause(reply)

    async def _send(self, until: int, from_key: bytes = b"") -> Reply:
        """Request the changes after `through` and up to `until`, which is a revision or `_NEXT_CHANGE`."""
        command = Command(changes=self._coverage.request(self.through, until, from_key))

        def start(on_reply: Callable[[Reply], None]) -> Call:
            call = self._gateway.begin_changes(command, on_reply)
            self._long_poll = call if until == _NEXT_CHANGE else None
            return call

        try:
            reply = await await_reply(start)
        finally:
            self._long_poll = None
        await next_turn()  # Replies from memory are immediate, so a series of them would block the event loop.
        return reply

    async def _pause(self, failed: Reply) -> None:
        await self._clock.sleep(RETRY_BACKOFF.pause_s(1, self._gateway.random, failed.error.detail.retry_after_ms))

    def _interrupt(self) -> None:
        """Withdraw the request that waits for a change, if there is one."""
        if self._long_poll is not None:
            self._long_poll.respond(_INTERRUPTED)

    def _report_outage(self, error: Reply) -> None:
        """Detach the subscriptions that report progress, so that their clients learn that the shard is unavailable."""
        for subscription in list(self._reporting):
            subscription.outage = error
            subscription.detach(has_failed=True)


def _changes_in(reply: Reply) -> ChangesResponse:
    """Return the page in a reply. Raises _FeedFailed for an error, or if the shard has clipped the range at its end."""
    if reply.HasField("error") or reply.changes.end:
        raise _FeedFailed
    return reply.changes
