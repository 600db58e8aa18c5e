"""Bugs in the path of watches, from the history of a shard to the SDK."""

from collections.abc import Iterator
from copy import deepcopy
from typing import Any
from unittest.mock import patch

from ostraka._aio.cache.mirror import Mirror
from ostraka._aio.watches.delivery import Delivery
from ostraka._protocol.feed.feed import Feed
from ostraka._protocol.position import Position
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.watch_pb2 import ChangesRequest, ChangesResponse
from ostraka_server.replica.calls import responses
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.watches import replay, watches
from ostraka_server.replica.shard.watches.buffer import ChangeBuffer, ChangeBuffers
from ostraka_server.replica.shard.watches.watches import Watches
from ostraka_server.routing.gateway.feeds import feed
from ostraka_server.routing.gateway.feeds.coverage import Coverage
from ostraka_server.routing.gateway.feeds.inbox import Inbox
from ostraka_server.rules.machine import ChangePage, ChangeQuery, Machine
from ostraka_server.rules.machine.mvcc import change_scan
from ostraka_server.rules.machine.mvcc.layers import Layers
from tests.simulation.mutants.mutant import Patches


def eviction_unnoticed() -> Patches:
    """A buffer still claims to have the revisions that it has evicted."""
    original = ChangeBuffer.evict

    def evict(self: ChangeBuffer) -> None:
        after = self.after
        original(self)
        self.after = after

    return [patch.object(ChangeBuffer, "evict", evict)]


def large_delete_not_replayed() -> Patches:
    """A buffer claims to have the changes of a large delete, which it has skipped."""

    def skip_to(self: ChangeBuffers, buffer: ChangeBuffer, revision: int, skipped: object) -> None:
        buffer.through = revision

    return [patch.object(ChangeBuffers, "skip_to", skip_to)]


def compaction_ends_idle_watches() -> Patches:
    """A watch ends if any change after its position is neither buffered nor in the history, as in release 0.5."""
    return [patch.object(Watches, "reply_without_history", lambda watches, request, budget: None)]


def buffer_survives_snapshot() -> Patches:
    """A replica keeps its buffer and its waiting requests when a snapshot takes it past many changes."""
    original = Group.install

    def install(self: Group, machine: Machine, now: float) -> None:
        with patch.object(Watches, "reset", lambda watches: None):
            original(self, machine, now)

    return [patch.object(Group, "install", install)]


def replay_skips_old_versions() -> Patches:
    """A replay reads only the current rows of the store, and so misses deletes and overwritten values."""

    def scan_nothing(self: change_scan._Search, *selection: object) -> Iterator[None]:
        return iter(())

    return [patch.object(change_scan._Search, "_scan_old_versions", scan_nothing)]


def compaction_unnoticed() -> Patches:
    """A replay returns what is left of a compacted history, instead of `Compacted`."""
    return [patch.object(Machine, "check_changes", lambda machine, after: None)]


def ended_rows_lose_leases() -> Patches:
    """A row that is replaced or deleted loses its lease id."""
    return [patch.object(Layers, "keep_leases", lambda layers: None)]


def fragment_ends_revision() -> Patches:
    """A response with only the first part of a revision reports that revision as complete."""
    original = responses.fill_changes

    def fill_changes(response: ChangesResponse, query: ChangeQuery, page: ChangePage, machine: Machine) -> None:
        original(response, query, ChangePage(page.changes, page.through + 1) if page.next_key else page, machine)

    return [patch.object(responses, "fill_changes", fill_changes)]


def split_not_reported() -> Patches:
    """A shard neither notices nor reports that the rest of the requested range is in another shard."""
    original = watches.query_of

    def query_of(request: ChangesRequest, machine: Machine) -> ChangeQuery:
        return original(request, machine)._replace(is_clipped=False)

    return [patch.object(module, "query_of", query_of) for module in (watches, replay)]


def lagging_replica_serves_watches() -> Patches:
    """A replica serves a request without a read index, even if the watcher has seen later revisions."""
    return [patch.object(Watches, "can_serve", lambda watches, call: True)]


def position_ahead_of_consumer() -> Patches:
    """The position of a watch passes a batch with the first of its events."""
    original: Any = Delivery.position

    def position(self: Delivery) -> Position | None:
        found: Position | None = original.fget(self)
        if found is None or self._current is None:
            return found
        batch, _ = self._current
        return Position(batch.applied_to(self._cursor).wire())

    return [patch.object(Delivery, "position", property(position))]


def now_is_stale() -> Patches:
    """The start of a watch and the goal of `sync()` come from a serializable read."""
    original = Feed._count_nothing

    def count_nothing(self: Feed) -> Command:
        command = original(self)
        command.range.strength = SERIALIZABLE
        return command

    return [patch.object(Feed, "_count_nothing", count_nothing)]


def sync_does_not_wait() -> Patches:
    """`sync()` determines its goal, but returns before the cache has reached it."""
    return [patch.object(Mirror, "_has_reached", lambda *arguments: True)]


def cancelled_poll_not_replaced() -> Patches:
    """`sync()` withdraws the waiting request of a cache, and sends no other, so the cache stops following."""

    def restart(self: Feed, part: Any) -> None:
        if part.task is not None:
            part.task.cancel()

    return [patch.object(Feed, "_restart", restart)]


def feed_ignores_split() -> Patches:
    """A feed continues after its shard has clipped the range, so the watches beyond the split miss their events."""
    original = feed.ShardFeed._send

    async def send(self: Any, *arguments: Any) -> Reply:
        reply = await original(self, *arguments)
        if reply.changes.end:
            await self._clock.sleep(0.01)  # The shard does not hold such a request, and a busy loop would end the run.
            reply = deepcopy(reply)  # The shard may send the same object to other watchers.
            reply.changes.end = b""
        return reply

    return [patch.object(feed.ShardFeed, "_send", send)]


def coverage_never_grows() -> Patches:
    """A feed keeps requesting only the keys of its first subscription."""
    return [patch.object(Coverage, "includes", lambda coverage, other: True)]


def full_inbox_drops_changes() -> Patches:
    """A subscription stays attached although its inbox has refused changes."""
    original = Inbox.accept
    return [patch.object(Inbox, "accept", lambda inbox, changes: original(inbox, changes) or True)]
