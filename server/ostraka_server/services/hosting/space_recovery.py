"""Frees disk space for the work that needs it: discards unneeded log entries, and history (`history_budget.py`).

A compaction is a command of the whole shard. A node therefore requests it in its notices, and the shard's leader
proposes it. "Low disk space" in DESIGN.md has the rules.
"""

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka_server.base.config import Config
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.disk.directory.disk_reserve import DiskReserve
from ostraka_server.replica.disk.log import AcceptorLog
from ostraka_server.replica.disk.log.acceptor import RELOCATION_DIVISOR
from ostraka_server.rules.membership.directory import NodeId
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.hosting.history_budget import (
    Need,
    ShardHistory,
    choose_discards,
    latest_per_shard,
    need_of_future_snapshot,
    needs_of_requests,
    size_of,
)
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.waiting_copies import AvailableSpace, WaitingCopies
from ostraka_server.wire.membership_pb2 import Discard, Notice, Notices

SHORTEN_LOG_AFTER_S = 15.0
"""How long the disk must have been full before the log is shortened even for replicas that still need it."""

CAUGHT_UP_SHARE = 0.75
"""The share of a group's log that all its replicas must have, before the older half is truncated on a low disk."""

REPORT_INTERVAL_S = 60.0
"""The minimum time between two reports about one shard. A steady writer causes a compaction every few seconds."""

PENDING_CHECKS = 3
"""The number of checks for which space counts as pending. The free space is measured a little earlier than a check."""

SHORTAGES = {
    Discard.REQUESTS: "is almost full",
    Discard.SNAPSHOT: "has no room for a snapshot",
    Discard.SPLIT: "has no room for a split",
}
"""The description of the disk in events and in the log, for each kind of work."""

log = logging.getLogger("ostraka.disk")


class Discarded(NamedTuple):
    """A compaction that this node has performed as the leader, because a voter was low on disk space."""

    shard: int
    node: str
    """The voter that has requested it."""
    revision: int
    """The oldest revision that is still readable."""
    size_bytes: int
    was_held: bool
    """Whether a backup or a dump was holding some of that history."""
    shortage: str
    """A value of `SHORTAGES`."""


class _FreeSpaceForecast:
    """Predicts the free space once the stores have returned their *pending* space, which is compacted or unused.

    Without the pending space, the node would keep discarding history for as long as a sweep takes.
    Space that has just been returned may not have been measured yet, so it stays pending for a few checks. It must
    not count twice, because work that cannot proceed would then appear to be within reach.
    """

    def __init__(self) -> None:
        self._pending: deque[int] = deque(maxlen=PENDING_CHECKS)
        """The bytes that the stores were about to return to the file system, at each of the last checks."""
        self._expected: deque[int] = deque(maxlen=PENDING_CHECKS)
        """The sum of the pending bytes and the free space, at each of the last checks."""

    def update(self, free_bytes: int, pending_bytes: int) -> int:
        """Record one check, and return the predicted free space in bytes."""
        self._pending.append(pending_bytes)
        self._expected.append(free_bytes + pending_bytes)
        return min(free_bytes + max(self._pending), max(self._expected))

    def clear(self) -> None:
        """Forget the earlier checks."""
        self._pending.clear()
        self._expected.clear()


class SpaceRecovery:
    """Chooses what this node discards while it lacks space, and serves the requests of the shards that it leads."""

    def __init__(
        self,
        config: Config,
        hosted: Mapping[int, HostedGroup],
        reserve: DiskReserve,
        acceptor_log: AcceptorLog,
        clock: Clock,
        *,
        roster: Roster,
        board: NoticeBoard,
    ) -> None:
        """Create the recovery. `hosted` is a live mapping of this node's replicas."""
        self._hosted = hosted
        self._reserve = reserve
        self._log = acceptor_log
        self._clock = clock
        self._roster = roster
        self._board = board
        self._may_discard = config.history.discard_if_disk_low
        self._segment_bytes = config.log.segment_bytes
        self._retain_bytes = config.log.retain_bytes
        self._full_since = inf
        """Since when the disk has been so full that writes are rejected. It is infinite while they are accepted."""
        self._is_keeping_room = False
        """Whether this node is freeing space for a future snapshot."""
        self._forecast = _FreeSpaceForecast()
        self._reported_at: dict[tuple[int, bool], float] = {}
        """When a compaction was last reported, by its shard and by whether it has overridden a hold."""
        self.is_log_in_memory = False
        """Whether new segments take memory, so that the log must be as short as on a full disk."""
        self.copies = WaitingCopies(hosted, reserve, roster, board, clock)
        self.discards: Sequence[Discard] = ()
        """The compactions that this node requests with its notices."""
        self.listeners: list[Callable[[Discarded], object]] = []
        """Called after a compaction on request, at most once in `REPORT_INTERVAL_S` for each shard."""
        board.listeners.append(self._forward_discards)

    @property
    def needs_space(self) -> bool:
        """Whether any work needs more space on this node."""
        return self._reserve.is_low or self.copies.is_making_room or self._is_keeping_room

    def check(self) -> None:
        """Update `discards` and the limits on the log. Call this periodically."""
        self._release_old_segments()
        self._limit_logs()

        # Ages are tracked at all times, so that they are known when space is needed.
        aged = {number: hosted.compactor.aged_revision() for number, hosted in self._hosted.items()}
        snapshot_need = self._future_snapshot_need()
        if self._reserve.is_low or self.copies.has_any or snapshot_need is not None:
            available = self._available_space(aged)
        else:
            available = AvailableSpace(self._reserve.free_bytes, shards={}, held_revisions={})
            self._forecast.clear()

        discards_before = self.discards
        report_before = self.copies.report()
        self.discards = self._plan_discards(available, snapshot_need)
        if self.discards != discards_before or self.copies.report() != report_before:
            self._board.on_news()

    def _plan_discards(self, available: AvailableSpace, snapshot_need: Need | None) -> Sequence[Discard]:
        """Return the compactions that make room for waiting copies, for requests and for a future snapshot.

        This also updates the report of `copies`, and `_is_keeping_room`.
        """
        discards = list(self.copies.check(available))
        if self._reserve.is_low:
            for need in needs_of_requests(self._reserve).values():
                discards += choose_discards(need, available.shards, available.free_bytes) or ()

        # Room is kept whenever the snapshot can be made to fit, even if the stores need only return their garbage.
        for_snapshot = None
        if snapshot_need is not None:
            for_snapshot = choose_discards(snapshot_need, available.shards, available.free_bytes)
        self._is_keeping_room = for_snapshot is not None
        discards += for_snapshot or ()
        return tuple(latest_per_shard(discards))

    def _future_snapshot_need(self) -> Need | None:
        """Return the space needed to receive a snapshot of the largest shard, or None if none should be freed now."""
        replicas = [hosted for hosted in self._hosted.values() if hosted.group.replica.others]
        if any(not hosted.has_own_store or hosted.store.garbage.is_measuring for hosted in replicas):
            return None  # After a start, history would still count as current data.

        data_bytes = max((hosted.store_bytes - hosted.history_bytes for hosted in replicas), default=0)
        need = need_of_future_snapshot(self._reserve.needed_bytes, data_bytes)
        if need.required_bytes + need.margin_bytes <= max(self._reserve.free_bytes, self._reserve.low_bytes):
            return None  # The headroom is enough for a small shard.

        # A snapshot or a split that is in progress uses this very room, and returns it afterwards.
        if self._reserve.has_set_aside:
            return None
        for hosted in replicas:
            if hosted.sink.is_receiving or hosted.sink.lacks_space or hosted.reclaimer.has_foreign_keys:
                return None
        return need

    def _available_space(self, aged: Mapping[int, int]) -> AvailableSpace:
        """Return the expected free space and the history that can be discarded. `aged` is `aged_revision` by group."""
        held: dict[int, int] = {}
        for number in self._hosted:
            leader = self._discarding_leader(number)
            if leader is not None:
                held[number] = leader.held_revision

        shards: dict[int, ShardHistory] = {}
        pending_bytes = 0
        for number, hosted in self._hosted.items():
            if not hosted.reclaimer.can_free_space:
                continue

            readable = hosted.readable_history
            compacted_bytes = max(0, hosted.history_bytes - size_of(readable))
            pending_bytes += hosted.store.slack_bytes + compacted_bytes

            # A replica that waits for a snapshot would never apply the compaction.
            if number in held and not (hosted.sink.lacks_space or hosted.sink.is_receiving):
                shards[number] = ShardHistory(readable, aged[number], held[number])

        expected_bytes = self._forecast.update(self._reserve.free_bytes, pending_bytes)
        return AvailableSpace(expected_bytes, shards, held)

    def _discarding_leader(self, group: int) -> Notice | None:
        """Return the notice of a shard's leader, or None if it would not discard history at this node's request."""
        leaders = (notice for _, notice in self._notices_of(group) if notice.serving)
        leader = max(leaders, key=lambda notice: (notice.epoch, notice.round), default=None)
        if not self._may_discard or leader is None or not leader.HasField("held_revision"):
            return None
        is_voter = any(voter.node == self._roster.own.name for voter in leader.voters)
        return leader if is_voter else None

    def _notices_of(self, group: int) -> list[tuple[NodeId, Notice]]:
        notices = ((node, self._board.of_replica(node, group)) for node in self._roster.names)
        return [(node, notice) for node, notice in notices if notice is not None]

    def _release_old_segments(self) -> None:
        """Keep the log's files within the retention of all groups together, however much space is free."""
        overdue = self._log.overdue(len(self._hosted) * self._retain_bytes)
        for number, hosted in self._hosted.items():
            hosted.flusher.release_log(overdue.get(number, 0))

    def _limit_logs(self) -> None:
        """Set the size limit of each group's log, which is lower while this node is short of space."""
        now = self._clock.now()
        if self._reserve.refusal is None:
            self._full_since = inf
        elif self._full_since == inf:
            self._full_since = now
        stays_full = now >= self._full_since + SHORTEN_LOG_AFTER_S

        # Logs of this size fit into the newest segment together, so all other segments can be deleted.
        short_bytes = self._segment_bytes / RELOCATION_DIVISOR / max(1, len(self._hosted))
        sizes = {number: self._log.held(number).bytes for number in self._hosted} if self.needs_space else {}
        should_shorten = sum(sizes.values()) > self._segment_bytes

        for number, hosted in self._hosted.items():
            # The log would otherwise keep deleted data, and renewals would use up the reserve.
            if stays_full or self.is_log_in_memory:
                hosted.flusher.limit_log(short_bytes)
            elif should_shorten and self._are_replicas_caught_up(hosted):
                # A log that exceeds its limit, even by one byte, loses its older half.
                hosted.flusher.limit_log(max(short_bytes, sizes[number] - 1))
            else:
                hosted.flusher.limit_log(inf)

    def _are_replicas_caught_up(self, hosted: HostedGroup) -> bool:
        """Return whether all voters are running, and no replica needs the older entries of the group's log."""
        number = hosted.group.id
        slot = self._log.base(number) + CAUGHT_UP_SHARE * self._log.held(number).entries
        notices = self._notices_of(number)
        running = {self._roster.names[node] for node, _ in notices}
        all_voters_run = running.issuperset(hosted.group.voters.values())
        return all_voters_run and all(notice.decided_through >= slot for _, notice in notices)

    def _forward_discards(self, sender: NodeId, notices: Notices) -> None:
        """Pass the compactions that a voter requests to the compactors of its shards."""
        for discard in notices.discards:
            node = self._roster.names.get(sender)
            hosted = self._hosted.get(discard.group)
            if node is not None and hosted is not None and node in hosted.group.voters.values():
                report = partial(self._report_discard, hosted.group.shard, node, discard)
                hosted.compactor.discard(discard.through, report, overrides_holds=discard.overrides_holds)

    def _report_discard(self, shard: int, node: str, discard: Discard, revision: int, was_held: bool) -> None:
        """Log a requested compaction and notify the listeners, at most once in `REPORT_INTERVAL_S`."""
        now = self._clock.now()
        if now < self._reported_at.get((shard, was_held), -inf) + REPORT_INTERVAL_S:
            return
        self._reported_at[shard, was_held] = now

        shortage = SHORTAGES.get(discard.work, SHORTAGES[Discard.REQUESTS])
        log.warning(
            "history was discarded early, because a disk %s: enlarge the disk, or write less",
            shortage,
            extra=fields(shard=shard, node=node, revision=revision, bytes=discard.size_bytes, held=was_held),
        )
        for listener in self.listeners:
            listener(Discarded(shard, node, revision, discard.size_bytes, was_held, shortage))
