"""The life cycle of a node's replicas: opening them, adding one after a split, running them and closing them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from random import Random

from ostraka.background import Background
from ostraka.clock import Clock, WallClock
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.config import Config
from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.disk.directory.disk_reserve import DiskReserve
from ostraka_server.disk.directory.storage import Storage, open_log
from ostraka_server.driver.driver import Driver
from ostraka_server.driver.outbox import Transport
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.local import LocalReplicas
from ostraka_server.gateway.routing import FIRST_GROUP, SHARDS, SYSTEM_GROUP, RoutingTable
from ostraka_server.hosting.child_shards import ChildShards
from ostraka_server.hosting.hosted_group import Descriptor, HostedGroup, NodeParts
from ostraka_server.hosting.mover import Mover
from ostraka_server.hosting.notices import describes_group, notice_of, reported_shards, snapshot_sources
from ostraka_server.hosting.peer_replicas import PeerReplicas
from ostraka_server.levels import UnknownLevel
from ostraka_server.logging_setup import fields
from ostraka_server.machine import Caches, ChildShard
from ostraka_server.membership.directory import NodeId, NodeRecord
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.paxos.formation import Announcement, members_of
from ostraka_server.shard.budgets import MemoryBudget
from ostraka_server.shard.divergence import DigestCheck
from ostraka_server.shard.group import Group
from ostraka_server.shard.snapshots.copy_queue import CopyQueue
from ostraka_server.shard.snapshots.sink import Sources
from ostraka_server.shard.transfer import hand_over, within
from ostraka_server.shard.watches.buffer import ChangeBuffers
from ostraka_server.wire.membership_pb2 import Notice, Notices

STOP_GRACE_S = 5.0
"""How long a stopping node waits for requests in flight and for the transfer of its leaderships."""

log = logging.getLogger("ostraka.node")


class Replicas:
    """All replicas of one node, with the log, the driver and the threads that they share.

    Call `open`, then `run`. To stop gracefully, call `retire`, cancel `run`, and call `close`.
    """

    def __init__(
        self,
        config: Config,
        members: Announcement,
        gateway: Gateway,
        transport: Transport,
        *,
        roster: Roster,
        board: NoticeBoard,
        storage: Storage,
        clock: Clock,
        wall: WallClock,
        random: Random,
    ) -> None:
        """Create the host of this node's replicas, with the log, the driver and the threads that they share.

        `transport` carries messages to the replicas of other nodes. Raises LogError if the log cannot be opened.
        """
        self._members = members
        self._roster = roster
        self._board = board
        self._gateway = gateway
        self._storage = storage
        self._clock = clock
        self._log_runner = storage.runner("log")
        needed = config.limits.disk_reserve_bytes + config.log.segment_bytes  # A new segment is preallocated in full.
        self.reserve = DiskReserve(storage.path, needed, storage.runner("disk"), clock, storage.free_bytes)
        self.cluster = cluster_id(members.members)
        self.log = open_log(config, self.cluster, storage, must_exist=True)
        self.driver = Driver(log=self.log, log_runner=self._log_runner, transport=transport, clock=clock)
        self._parts = NodeParts(
            config=config,
            cluster=self.cluster,
            clock=clock,
            wall=wall,
            random=random,
            log=self.log,
            driver=self.driver,
            store_runner=storage.runner("store"),
            snapshot_runner=storage.runner("snapshot"),
            caches=Caches(config.store.cache_bytes),
            memory=MemoryBudget(
                lambda: len(self.groups), lambda: [each.machine.unflushed_bytes for each in self.groups.values()]
            ),
            change_buffers=ChangeBuffers(),
            space=self.reserve,
            copies=CopyQueue(config.placement.copy_bytes_per_s, clock),
            services=self,
        )
        self.hosted: dict[int, HostedGroup] = {}
        self.digest_checks: dict[int, DigestCheck] = {}
        """The comparison of state digests for each group, by group number."""
        self.local = LocalReplicas(RoutingTable(), self.groups, lambda: self.reserve.refusal)
        self._children = ChildShards(self._host, clock)
        self._hosting = asyncio.Lock()
        self._tasks: asyncio.TaskGroup | None = None
        self._mover = Mover(self.groups, roster, board, clock)
        self._peers = PeerReplicas(roster, self.groups)
        self.driver.for_each_group(_log_changes)
        self.driver.for_each_group(lambda group: group.listeners.append(self._send_news))

    @property
    def groups(self) -> Mapping[int, Group]:
        """The open groups by number. The mapping is live: it grows when a shard is split."""
        return self.driver.groups

    def lacks_space(self) -> bool:
        """Return whether writes on this node would be rejected or stall because its disk is full."""
        return self.reserve.refusal is not None or bool(self._children.uncopied)

    def notices(self) -> Notices:
        """Return the current state of all replicas on this node, to be sent to the other nodes."""
        revisions = {shard.group: shard.revision for shard in self.local.table.layout.shards}
        return Notices(
            replicas=[
                notice_of(hosted, revisions.get(number, 0), self._mover.waits_for.get(number, ""))
                for number, hosted in self.hosted.items()
            ],
            directory_version=self._roster.directory.version,
            free_bytes=max(0, self.reserve.free_bytes - self.reserve.needed_bytes),
        )

    def receive(self, sender: NodeRecord, messages: Iterable[bytes]) -> None:
        """Handle replica messages from the node that has identified itself as `sender` on its connection."""
        self.driver.receive(sender, messages)

    async def open(self) -> None:
        """Open the initial groups and every group in the log. Raises StoreError if a store cannot be opened."""
        self._gateway.reject_all(errors.loading())
        if self._members.identity not in self._members.members:
            for number in SHARDS:  # A replica whose log lacks a slot requests a snapshot instead of replaying the log.
                await self._log_runner.run(partial(self.log.truncate, number, 1))
        for number in sorted({*SHARDS, *self.log.groups}):
            await self._open(number)
        self.local.refresh()
        await self.reserve.check()

    async def _open(self, number: int) -> HostedGroup:
        """Open one group. A child shard has the same founders and replica IDs as the first shard."""
        formed_as = number if number in SHARDS else FIRST_GROUP
        descriptor = Descriptor(
            group=number,
            shard=SHARDS.get(number, number),
            replica=dict(self._members.identity.replicas)[formed_as],
            founders=members_of(self._members.members, formed_as),
            names=self._peers.names_in(number),
        )
        hosted = await HostedGroup.open(descriptor, self._storage.store(number), self._parts)
        self._peers.introduce(hosted.group)
        self.hosted[number] = hosted
        self.digest_checks[number] = DigestCheck(hosted.group)
        return hosted

    async def run(self) -> None:
        """Run the driver and the background tasks of every replica until cancelled.

        Any exception is fatal for the node. UnknownLevel is raised directly, and others in an exception group.
        """
        background = Background()
        background.start(self.reserve.run())
        try:
            async with asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                self._board.listeners.append(self._on_notices)
                tasks.create_task(self.driver.run())
                tasks.create_task(self._mover.run())
                for hosted in list(self.hosted.values()):
                    tasks.create_task(hosted.run())
                    tasks.create_task(self.host_all(hosted.group.machine.key_range.children))
                    if hosted.group.applier.is_paused_at_split:
                        self.on_split(hosted)
                try:
                    await asyncio.Future()  # The first task that fails cancels this wait.
                finally:
                    self._board.listeners.remove(self._on_notices)
                    # Cancelling the tasks may take long if the disk hangs. New requests are rejected meanwhile.
                    self._gateway.reject_all(errors.shutting_down(self._members.identity.node))
        except BaseExceptionGroup as failures:
            unknown: BaseException | None = failures.subgroup(UnknownLevel)
            while isinstance(unknown, BaseExceptionGroup):
                unknown = unknown.exceptions[0]
            raise unknown or failures from None
        finally:
            await background.cancel()
            self.reserve.close()

    # Notices

    def _send_news(self) -> None:
        self._board.on_news()

    def _on_notices(self, node: NodeId, notices: Notices) -> None:
        """Use another node's notices for the groups of which the local replicas know too little."""
        ahead = [notice for notice in notices.replicas if self._is_ahead(notice) and describes_group(notice)]
        if ahead or self.local.uses_reports:
            self.local.use_reports(reported_shards(self._board, self._roster.directory, self._is_ahead))
        unknown = [
            ChildShard(each.split_slot, each.group, each.start, each.end, each.split_revision)
            for each in ahead
            if each.group not in self.hosted and not self._has_state_for(each.start)
        ]
        if unknown and self._tasks is not None and not self._hosting.locked():
            self._tasks.create_task(self.host_all(unknown))

    def _is_ahead(self, notice: Notice) -> bool:
        return self.local.is_behind(notice.group, notice.epoch)

    def _has_state_for(self, key: bytes) -> bool:
        """Return whether a local shard still holds `key`. If so, its log or snapshot will reveal any split."""
        shards = (group for number, group in self.groups.items() if number != SYSTEM_GROUP)
        return any(not group.lost and group.machine.key_range.has(key) for group in shards)

    # The groups call these methods. See `hosted_group.NodeServices`.

    def reroute(self, group: Group, call: Call) -> None:
        self._gateway.reroute(group.id, call)

    def on_split(self, parent: HostedGroup) -> None:
        assert self._tasks is not None, "no log entry may be applied before `run` is called"
        self.refresh()
        self._tasks.create_task(self._children.start(parent))
        self._tasks.create_task(self._children.elect(parent, parent.group.machine.key_range.children[-1]))

    async def await_stores(self, children: Sequence[ChildShard]) -> None:
        await self._children.await_stores(children)

    async def host_all(self, children: Sequence[ChildShard]) -> None:
        for child in children:
            await self._host(child)

    def sources(self, group: int) -> Sources:
        return snapshot_sources(self._board, self._roster, group)

    def refresh(self) -> None:
        self.local.refresh()
        self._send_news()

    async def _host(self, child: ChildShard) -> HostedGroup:
        """Return the replica of a child shard, opening it if necessary."""
        async with self._hosting:
            if child.group not in self.hosted:
                assert self._tasks is not None
                await self.driver.truncate_and_wait(child.group, child.slot)
                hosted = await self._open(child.group)
                self._tasks.create_task(hosted.run())
                self.local.refresh()
        hosted = self.hosted[child.group]
        if child.configuration is not None:
            hosted.group.configure(child.configuration)
        return hosted

    async def retire(self) -> None:
        """Reject new requests, finish those in flight, and transfer all leaderships. `run` must still be running."""
        log.info("stopping")
        self._mover.stop()
        deadline = self._clock.now() + STOP_GRACE_S
        await within(self._clock, deadline, self._gateway.close())
        for group in list(self.groups.values()):
            await within(self._clock, deadline, hand_over(group, self._clock))

    async def close(self) -> None:
        """Flush the applied state and close all files. `run` must have ended."""
        for hosted in self.hosted.values():
            await hosted.flusher.flush()
        for group in self.groups.values():
            group.applier.lose()  # A status request that arrives later must not read the closed stores.
        await self._log_runner.run(self.log.close)
        for runner in (self._log_runner, self._parts.store_runner, self._parts.snapshot_runner):
            runner.close()
        for hosted in self.hosted.values():
            hosted.store.close()


def _log_changes(group: Group) -> None:
    """From now on, log each change of the group's leader or voters that this node observes."""
    logged: str | None = None
    logged_epoch = group.replica.configuration.epoch

    def changed() -> None:
        nonlocal logged, logged_epoch
        if group.replica.configuration.epoch != logged_epoch:
            logged_epoch, voters = group.replica.configuration.epoch, ", ".join(sorted(group.voters.values()))
            log.info("voters", extra=fields(group=group.id, epoch=logged_epoch, nodes=voters))
        if group.leader_node != logged:
            logged = group.leader_node
            log.info("leader", extra=fields(group=group.id, node=logged, round=group.replica.ballot.round))

    group.listeners.append(changed)
