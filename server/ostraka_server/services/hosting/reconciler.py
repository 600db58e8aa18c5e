"""Follows the notices of the other nodes: updates routing and peers, and opens and deletes this node's replicas."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Protocol

from ostraka._util.clock import Clock
from ostraka_server.replica.disk.log import AcceptorLog
from ostraka_server.routing.gateway.local import LocalReplicas, published_shards
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.rules.membership.directory import NodeId
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.services.hosting.assignments import Assignments
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.notices import children_in_notice, configuration_in, descriptor_in
from ostraka_server.services.hosting.peer_replicas import PeerReplicas
from ostraka_server.services.hosting.reports import GroupReports
from ostraka_server.wire.membership_pb2 import Notice, Notices

REVIEW_INTERVAL_S = 1.0
"""How often all shards are reviewed, because notices and learners expire. A changed notice is reviewed immediately."""


class Host(Protocol):
    """The replicas of the node (`replicas.py`)."""

    @property
    def hosted(self) -> Mapping[int, HostedGroup]: ...
    @property
    def local(self) -> LocalReplicas: ...
    @property
    def log(self) -> AcceptorLog: ...

    async def add(self, number: int, epoch: int, base: int) -> None:
        """Open a replica without state, whose log has promised `epoch` and starts after `base`."""

    async def delete(self, hosted: HostedGroup, release: Callable[[], Notice | None]) -> None:
        """Delete a replica if `release` still returns a notice once no child shard uses its store."""


class Reconciler:
    """Makes the set of this node's shards match the latest notices."""

    def __init__(
        self,
        host: Host,
        assignments: Assignments,
        reports: GroupReports,
        peers: PeerReplicas,
        board: NoticeBoard,
        clock: Clock,
    ) -> None:
        self._host = host
        self._assignments = assignments
        self._reports = reports
        self._peers = peers
        self._board = board
        self._clock = clock
        self._tasks = asyncio.TaskGroup()
        self._changing: set[int] = set()
        """The shards that are being opened or deleted."""

    async def run(self) -> None:
        """Follow the notices until cancelled. This can be called only once."""
        async with self._tasks:
            self._board.listeners.append(self._on_notices)
            try:
                while True:
                    await self._clock.sleep(REVIEW_INTERVAL_S)
                    self._review_all()
            finally:
                self._board.listeners.remove(self._on_notices)

    def _on_notices(self, node: NodeId, notices: Notices) -> None:
        for number in self._reports.update(node, notices):
            self._review(number)

    def _review_all(self) -> None:
        local = self._host.local
        self._reports.expire()
        local.learn(published_shards(local.groups[SYSTEM_GROUP]))
        for number in sorted({*self._reports.groups, *local.groups}):
            self._review(number)

    def _review(self, number: int) -> None:
        """Update a group's peers and routing from its latest notice, and open or delete its replica if necessary."""
        local = self._host.local
        report = self._reports.latest(number)
        group = local.groups.get(number)
        if group is not None:
            self._peers.introduce(group)
        if report is None:
            local.use_report(number, None)
            return

        local.learn(children_in_notice(report.notice))
        local.use_report(number, descriptor_in(report.notice, report.sender.name))
        if self._assignments.observe(report.notice):
            self._board.on_news()
        if number != SYSTEM_GROUP and number not in self._changing:
            self._reconcile(report.notice)

    def _reconcile(self, notice: Notice) -> None:
        """Open, delete or configure this node's replica of a shard, as the shard's latest notice demands."""
        hosted = self._host.hosted.get(notice.group)
        if hosted is None:
            if self._must_open(notice):
                self._open(notice)
            return

        release = partial(self._releasing_notice, hosted)
        if release() is not None:
            self._change(notice.group, partial(self._host.delete, hosted, release))
            return

        # A replica reads its voters from its store. A learner that has no store yet would take the cluster's founders
        # for the voters, so it gets the real ones from the notice.
        is_learner = notice.epoch == hosted.group.replica.epoch and not self._assignments.is_voter(notice)
        if is_learner and hosted.group.needs_snapshot:
            hosted.group.configure(configuration_in(notice))

    def _open(self, notice: Notice) -> None:
        """Start to open a replica without state, which then requests a snapshot."""
        # A notice is only a hint, and must not let a replica vote. A voter therefore gets epoch 0, which promises
        # nothing, and enters its real epoch once its own store names it. A learner can enter the epoch immediately.
        epoch = 0 if self._assignments.is_voter(notice) else notice.epoch

        # At least slot 1 is truncated, because a replica with a complete log would replay it from the beginning.
        base = max(notice.epoch_began, notice.split_slot, 1)
        self._change(notice.group, partial(self._host.add, notice.group, epoch, base))

    def _must_open(self, notice: Notice) -> bool:
        """Return whether a notice requires a new replica, and no local parent shard is about to create it."""
        promised_epoch = self._host.log.state(notice.group).promised.epoch
        return self._assignments.needs_replica(notice, promised_epoch) and not self._parent_will_create(notice)

    def _parent_will_create(self, child: Notice) -> bool:
        """Return whether a local shard still has the child's keys, and will create it when it applies the split."""
        # A split creates the child only on the voters of the child's first epoch.
        is_first_epoch = child.epoch_began <= child.split_slot
        if not (is_first_epoch and self._assignments.is_voter(child)):
            return False

        groups = self._host.local.groups.values()
        shards = (group for group in groups if group.id != SYSTEM_GROUP and not group.needs_snapshot)
        return any(group.machine.key_range.has(child.start) for group in shards)

    def _releasing_notice(self, hosted: HostedGroup) -> Notice | None:
        """Return the shard's latest notice if it proves that this replica may be deleted, or else None."""
        report = self._reports.latest(hosted.group.id)
        if report is None or not self._assignments.releases(report.notice, hosted.group.replica.epoch):
            return None
        return report.notice

    def _change(self, number: int, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Open or delete a replica in a task, and review its shard again afterwards."""

        async def change() -> None:
            await work()
            self._changing.remove(number)
            self._review(number)

        self._changing.add(number)
        self._tasks.create_task(change())
