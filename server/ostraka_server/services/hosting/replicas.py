"""The life cycle of a node's replicas: opening, running, deleting and closing them.

On one node, each group is in one of these states:

    absent --add--> hosted --delete--> deleting --> tombstone
                      ^                                 |
                      +---------------add---------------+

`open` restores the hosted replicas after a start. The reconciler adds and deletes replicas as shards move, and `_host`
adds the child of a split. A *tombstone* is the promise and the truncation that stay in the log (`tombstones.py`).
The *founders* are the nodes that formed the cluster. They start with the two initial groups, which `SHARDS` lists.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any

from ostraka._util.background import Background
from ostraka._util.clock import Clock, WallClock
from ostraka._util.waiting import until, within
from ostraka_server.base.config import Config
from ostraka_server.base.levels import UnknownLevel
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.runner import TimedRunner
from ostraka_server.base.values import ReplicaId
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.disk.directory.data_directory import cluster_id
from ostraka_server.replica.disk.directory.disk_reserve import DiskReserve
from ostraka_server.replica.disk.directory.storage import Storage, open_log
from ostraka_server.replica.disk.log import RecoveredGroup
from ostraka_server.replica.disk.store import ConnectionFactory
from ostraka_server.replica.driver.driver import Driver
from ostraka_server.replica.driver.outbox import MessageTransport
from ostraka_server.replica.shard.budgets import MemoryBudget
from ostraka_server.replica.shard.checkpoint.reclaimer import NodeUpkeep
from ostraka_server.replica.shard.divergence import DigestCheck
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.reservations.expired_clients import ExpiredClients
from ostraka_server.replica.shard.reservations.memory import ReservedMemory
from ostraka_server.replica.shard.running_clock import RunningClock
from ostraka_server.replica.shard.snapshots.copy_queue import CopyQueue
from ostraka_server.replica.shard.snapshots.size_classes import SnapshotRunners
from ostraka_server.replica.shard.snapshots.source_choice import Sources
from ostraka_server.replica.shard.transfer import hand_over
from ostraka_server.replica.shard.watches.buffer import ChangeBuffers
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.local import LocalReplicas, published_shards
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SHARDS, SYSTEM_GROUP, RoutingTable
from ostraka_server.rules.epochs import FIRST_EPOCH
from ostraka_server.rules.machine import Caches, ChildShard, Machine
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.membership.distances import ShortestRoundTrips
from ostraka_server.rules.membership.notices import NoticeBoard, Slowness
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.rules.membership.successors import rank_successors
from ostraka_server.rules.paxos.formation import Announcement, members_of
from ostraka_server.services.hosting.assignments import Assignments
from ostraka_server.services.hosting.child_shards import ChildShards
from ostraka_server.services.hosting.converter import Converter
from ostraka_server.services.hosting.disk_monitor import DiskMonitor
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.mover import Mover, RemovalGuard
from ostraka_server.services.hosting.node_parts import Descriptor, NodeParts
from ostraka_server.services.hosting.notices import notice_of
from ostraka_server.services.hosting.peer_replicas import PeerReplicas
from ostraka_server.services.hosting.reconciler import Reconciler
from ostraka_server.services.hosting.reports import GroupReports
from ostraka_server.services.hosting.split_preparation import SplitPreparation
from ostraka_server.services.hosting.stragglers import Stragglers
from ostraka_server.services.hosting.tombstones import freeze, is_tombstone, skip_to
from ostraka_server.services.hosting.verification import Verifier, choose_deferred
from ostraka_server.wire.membership_pb2 import Notice, Notices

ANNOUNCEMENT_POLL_S = 0.002
"""How often a stopping node checks whether it has sent the notice that announces the stop."""

STOP_GRACE_S = 5.0
"""How long a stopping node waits for requests in flight and for the transfer of its leaderships."""

log = logging.getLogger("ostraka.node")


class Replicas:
    """All replicas of one node, with the log, the driver and the threads that they share.

    Call `open`, then `run`. To stop gracefully, call `announce_stop` and `retire`, cancel `run`, and call `close`.
    """

    def __init__(
        self,
        config: Config,
        members: Announcement,
        gateway: Gateway,
        transport: MessageTransport,
        *,
        roster: Roster,
        board: NoticeBoard,
        storage: Storage,
        clock: Clock,
        wall: WallClock,
        random: Random,
        round_trip_to: Callable[[str], float | None] = lambda _: None,
    ) -> None:
        """`transport` carries messages to other nodes' replicas. Raises LogError if the log cannot be opened."""
        self._members = members
        self._roster = roster
        self._board = board
        self._gateway = gateway
        self._storage = storage
        self.files = storage.files
        self._clock = clock
        self._round_trip_to = round_trip_to
        self._round_trips = ShortestRoundTrips(round_trip_to)
        self._log_runner = storage.runner("log")
        self._store_runner = TimedRunner(storage.runner("store"), clock)
        self.reserve = DiskReserve(
            storage.path,
            config.limits.disk_reserve_bytes,
            storage.runner("disk"),
            clock,
            storage.free_space,
            segment_bytes=config.log.segment_bytes,
        )

        self.cluster = cluster_id(members.members)
        self.log = open_log(config, self.cluster, storage, must_exist=True)
        self.driver = Driver(log=self.log, log_runner=self._log_runner, transport=transport, clock=clock)
        self.running_clock = RunningClock(clock, self._machines)
        self._parts = self._create_shared_parts(config, wall, random)
        self.hosted: dict[int, HostedGroup] = {}
        self.digest_checks: dict[int, DigestCheck] = {}
        """The comparison of state digests for each group, by group number."""
        self.disk = DiskMonitor(
            config,
            self.hosted,
            self.reserve,
            self.log,
            self.driver,
            self._store_runner,
            clock,
            roster,
            board,
            self.files,
        )
        self.local = LocalReplicas(RoutingTable(), self.groups)
        self.on_refresh: Callable[[], object] = lambda: None
        """Called when a replica has a new store or key range."""

        self._children = ChildShards(self._host, clock)
        copies = self.disk.recovery.copies
        self.stragglers = Stragglers(self.hosted, self._children.uncopied, clock, copies.explain_shortage)
        self.splits = SplitPreparation(
            self.hosted, copies, roster, board, clock, self._start_task, self.reserve, partial(storage.runner, "split")
        )
        self.converter = Converter(
            self.hosted,
            self._parts,
            self.reserve,
            is_split_planned=self.splits.is_planned,
            create_runner=partial(storage.runner, "conversion"),
            on_news=self._send_news,
        )

        self._add_lock = asyncio.Lock()
        """Held while a replica is being added or frozen."""
        self._tasks: asyncio.TaskGroup | None = None
        self._mover = Mover(self.groups, self.digest_checks, roster, board, clock)
        self._reports = GroupReports(roster, board)
        self._peers = PeerReplicas(roster, self._reports, self.groups)
        self._shard_replica = dict(members.identity.replicas)[FIRST_GROUP]
        """The replica ID that this node has in every shard."""
        self._assignments = Assignments(self._shard_replica, clock)
        self._running: dict[int, asyncio.Task[None]] = {}
        """The task that runs the background work of each replica."""
        self._deleting: set[int] = set()
        """The groups whose replicas are closed, but whose files have not been removed yet."""
        self._reconciler = Reconciler(self, self._assignments, self._reports, self._peers, board, clock)
        self.is_stopping = False

        self.driver.for_each_group(self._set_successor_ranking)
        self.driver.for_each_group(lambda group: group.listeners.append(_ChangeLogger(group).on_change))
        self.driver.for_each_group(lambda group: group.listeners.append(self._send_news))
        self.expired_clients = ExpiredClients(self._end_reservations, self._send_news)
        self.driver.for_each_group(self._track_expired_clients)

    def _machines(self) -> list[Machine]:
        return [group.machine for group in self.groups.values() if group.has_state]

    def _create_shared_parts(self, config: Config, wall: WallClock, random: Random) -> NodeParts:
        """Create the threads, caches and budgets that all replicas share."""
        return NodeParts(
            config=config,
            cluster=self.cluster,
            clock=self._clock,
            wall=wall,
            running_clock=self.running_clock,
            random=random,
            log=self.log,
            driver=self.driver,
            store_runner=self._store_runner,
            snapshot_runners=SnapshotRunners(self._storage.runner("snapshot"), self._storage.runner),
            verifier=Verifier(self._storage, self._clock),
            round_trip_to=self._round_trip_to,
            caches=Caches(config.store.cache_bytes),
            memory=MemoryBudget(
                groups=self.driver.groups.__len__,  # Unlike a lambda, this costs each write no Python call.
                sizes=self._unwritten_sizes,
            ),
            change_buffers=ChangeBuffers(),
            reserved_memory=ReservedMemory(),
            space=self.reserve,
            copies=CopyQueue(config.placement.copy_bytes_per_s, self._clock, self._round_trip_to),
            upkeep=NodeUpkeep(),
            services=self,
        )

    def _unwritten_sizes(self) -> list[int]:
        """Return the bytes that wait in memory for each store, and those that wait for the log."""
        return [*(group.applier.budgeted_bytes for group in self.groups.values()), self.driver.backlog_bytes]

    @property
    def groups(self) -> Mapping[int, Group]:
        """The open groups by number. The mapping is live: it changes when shards are split and moved."""
        return self.driver.groups

    def guard_removals(self, guard: RemovalGuard) -> None:
        """Make every move that removes a running voter wait for `guard`."""
        self._mover.guard = guard

    def lacks_space(self) -> bool:
        """Return whether writes on this node would be rejected or stall because its disk is full."""
        return self.reserve.refusal is not None or bool(self._children.uncopied)

    def can_flush(self) -> bool:
        """Return whether flushes can finish. A hung disk stops them, and so does a failed copy after a split."""
        return not (self.disk.store_hangs or self._children.uncopied)

    def notices(self) -> Notices:
        """Return the current state of all replicas on this node, to be sent to the other nodes."""
        revisions = {shard.group: shard.revision for shard in self.local.table.layout.shards}
        waits_for = self._mover.waits_for
        slowness = self.disk.cause_of_slow_syncs if self.disk.speed.is_slow else self._board.slowness
        has_lost_files = bool(self.files.lost)
        notices = Notices(
            replicas=[
                notice_of(hosted, revisions.get(number, 0), waits_for.get(number, ""), self._learners(hosted.group))
                for number, hosted in self.hosted.items()
            ],
            planned_splits=self.splits.planned(),
            directory_version=self._roster.directory.version,
            free_bytes=0 if has_lost_files else self.reserve.spare_bytes,
            has_lost_files=has_lost_files,
            discards=self.disk.recovery.discards,
            space=self.disk.recovery.copies.report(),
            write_limits=self.disk.write_limits.own(),
            is_stopping=self.is_stopping,
            manual_transfers=self._board.manual_transfers.keys(),
            manual_targets={group: manual.target for group, manual in self._board.manual_transfers.items()},
            is_slow=slowness is not None,
            has_slow_disk=slowness is Slowness.DISK,
            sync_us=self.disk.speed.published_us,
            round_trip_us=self._round_trips.measure(self._roster.directory.occupants.values(), self._clock.now()),
        )
        if delays := self._board.leader_waits_for:
            for notice in notices.replicas:
                notice.leader_waits_for = delays.get(notice.group, "")
        if self.converter.announced_group is not None:
            for notice in notices.replicas:
                notice.is_converting = notice.group == self.converter.announced_group
        return notices

    def _learners(self, group: Group) -> Sequence[int]:
        """Return the learners for a group's notice. A learner names itself, and a leader names its new voters."""
        is_learner = self._assignments.is_learner(group.id, group.replica.epoch)
        return [group.replica.id] if is_learner else self._mover.learners.get(group.id, ())

    def receive(self, sender: NodeRecord, messages: Iterable[bytes]) -> None:
        """Handle replica messages from the node that has identified itself as `sender` on its connection."""
        self.driver.receive(sender, messages)

    def suspect(self, lost: str, connected: Collection[str]) -> None:
        """Replace the leaders on a node whose process has probably died. See `Peers.loss_listeners`."""
        for group in self.groups.values():
            group.suspect(lost, connected)

    async def open(self) -> None:
        """Open the system group and this node's shards. Raises StoreError if a store cannot be opened."""
        self._gateway.reject_all(errors.loading())
        if not self._is_founder:
            # A node that has joined gets the system group from a snapshot. Truncating slot 1 makes its replica request
            # one, instead of replaying the log from the beginning.
            await self._log_runner.run(partial(self.log.truncate, SYSTEM_GROUP, 1))

        stores = {}
        founded = SHARDS if self._is_founder else ()
        for number in sorted({*founded, *self.log.groups}):
            store = self._storage.store(number)
            if number == SYSTEM_GROUP or not is_tombstone(self.log, number, store, is_founder=self._is_founder):
                stores[number] = store

        deferred = choose_deferred(stores)
        for number, store in stores.items():
            await self._open(number, store, defers_verification=number in deferred)

        self.local.refresh()
        self.local.learn(published_shards(self.groups[SYSTEM_GROUP]))
        await self.reserve.check()

    @property
    def _is_founder(self) -> bool:
        return self._members.identity in self._members.members

    async def _open(
        self,
        number: int,
        store: ConnectionFactory,
        logged: RecoveredGroup | None = None,
        *,
        defers_verification: bool = False,
    ) -> HostedGroup:
        """Open one group. A child shard has the same founders and replica IDs as the first shard."""
        formed_as = number if number in SHARDS else FIRST_GROUP
        descriptor = Descriptor(
            group=number,
            shard=SHARDS.get(number, number),
            replica=dict(self._members.identity.replicas)[formed_as],
            founders=members_of(self._members.members, formed_as),
            names=self._peers.names_in(number),
            logged=logged,
            defers_verification=defers_verification,
        )
        hosted = await HostedGroup.open(descriptor, store, self._parts)
        self._peers.introduce(hosted.group)
        self.hosted[number] = hosted
        self.digest_checks[number] = hosted.check
        return hosted

    async def run(self) -> None:
        """Run the driver and the background tasks of every replica until cancelled.

        Any exception is fatal for the node. UnknownLevel is raised directly, and others in an exception group.
        """
        background = Background()
        background.start(self.reserve.run())
        background.start(self._storage.watch_files(self._clock))
        try:
            async with asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                self._board.listeners.append(self.splits.on_notices)
                tasks.create_task(self.driver.run())
                tasks.create_task(self.disk.run())
                tasks.create_task(self._mover.run())
                tasks.create_task(self._reconciler.run())
                tasks.create_task(self.converter.run())
                # In this order, no store waits for the verification of a larger one.
                for hosted in sorted(self.hosted.values(), key=lambda hosted: hosted.verification.unverified_bytes):
                    self._start(hosted)
                try:
                    await asyncio.Future()  # The first task that fails cancels this wait.
                finally:
                    self._board.listeners.remove(self.splits.on_notices)
                    # Cancelling the tasks may take long if the disk hangs. New requests are rejected meanwhile.
                    self._gateway.reject_all(errors.shutting_down(self._members.identity.node))
        except BaseExceptionGroup as failures:
            raise _unwrap_unknown_level(failures) from None
        finally:
            await background.cancel()

    def _start(self, hosted: HostedGroup) -> None:
        assert self._tasks is not None
        self._running[hosted.group.id] = self._tasks.create_task(hosted.run())
        self._tasks.create_task(self.host_all(hosted.group.machine.key_range.children))
        if hosted.group.applier.is_paused_at_split:
            self.on_split(hosted.group)

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        assert self._tasks is not None
        self._tasks.create_task(work)

    def _send_news(self) -> None:
        self._board.on_news()

    def _track_expired_clients(self, group: Group) -> None:
        group.reservations.on_expired = self.expired_clients.add

    def _end_reservations(self, clients: Collection[int]) -> None:
        for group in self.groups.values():
            group.reservations.end_clients(clients)

    # Adding and deleting replicas. See `reconciler.Host`.

    async def add(self, number: int, epoch: int, base: int) -> None:
        """Open and start a replica without state, unless the group has one.

        Its log first promises `epoch`, unless that is 0, and drops the slots through `base`, which must be decided.
        """
        async with self._add_lock:
            if number not in self.hosted:
                logged = await self.driver.use_log(partial(skip_to, self.log, number, epoch, base))
                self._start(await self._open(number, self._storage.store(number), logged))
                self.refresh()

    async def delete(self, hosted: HostedGroup, release: Callable[[], Notice | None]) -> None:
        """Delete a replica that has moved away: stop it, write its tombstone, and only then remove its store.

        `release` returns the notice that permits the deletion. If it returns None by then, the replica is kept.
        """
        group = hosted.group
        number = group.id
        hosted.set_unwanted(True)
        async with hosted.flusher.idle():  # This waits until no child shard uses the store.
            notice = release()
            if notice is None:
                hosted.set_unwanted(False)
                return

            self._deleting.add(number)
            self.driver.remove(group)
            del self.hosted[number], self.digest_checks[number]
            self.refresh()
            group.close()
            running = self._running.pop(number)
            running.cancel()
            await asyncio.wait([running])

        # After a crash between these two steps, the replica is opened without state and deleted again.
        await self.driver.use_log(partial(skip_to, self.log, number, notice.epoch, notice.decided_through))
        await hosted.remove_files()
        self._deleting.remove(number)
        log.info("deleted the replica of a shard that has moved away", extra=fields(group=number, epoch=notice.epoch))

    async def freeze(self, number: int, epoch: int) -> None:
        """Freeze a group's replica, or else its tombstone, for a recovery in `epoch` (`recovery/DESIGN.md`)."""
        async with self._add_lock:
            hosted = self.hosted.get(number)
            if hosted is None:
                await self.driver.use_log(partial(freeze, self.log, number, epoch))
            else:
                hosted.group.replica.freeze(epoch, self._clock.now())
                hosted.sink.on_frozen()
                hosted.wake()

    # The groups call these methods. See `node_parts.NodeServices`.

    def reroute(self, group: Group, call: Call) -> None:
        self._gateway.reroute(group.id, call)

    def on_split(self, group: Group) -> None:
        assert self._tasks is not None, "no log entry may be applied before `run` is called"
        parent = self.hosted[group.id]
        self.refresh()
        self._tasks.create_task(self._children.start(parent))
        self._tasks.create_task(self._children.elect(parent, group.machine.key_range.children[-1]))

    def is_starting(self, group: int) -> bool:
        return group in self._children.starting

    async def await_stores(self, children: Sequence[ChildShard]) -> None:
        await self._children.await_stores(children)

    async def host_all(self, children: Sequence[ChildShard]) -> None:
        for child in children:
            await self._host(child)

    def has_room_for_log(self) -> bool:
        # The margin keeps the log from filling the disk, which would stop all writes.
        return not self.files.is_log_in_memory and self.reserve.has_room_for_log(self._parts.config.log.retain_bytes)

    def sources(self, group: int) -> Sources:
        return self._reports.sources(group)

    def peer_notices(self, group: int) -> Mapping[ReplicaId, Notice]:
        return self._reports.notices(group)

    def is_copy_by_node(self, group: int) -> Mapping[str, bool]:
        return self._reports.is_copy_by_node(group)

    def refresh(self) -> None:
        self.local.refresh()
        self._send_news()
        self.on_refresh()

    async def _host(self, child: ChildShard) -> HostedGroup | None:
        """Return the replica of a child shard, opening it if necessary.

        Return None if this node is not one of its first voters, or if the replica has been deleted or frozen since.
        """
        first = child.configuration  # None stands for the founders, in `FIRST_EPOCH`.
        is_first_voter = self._is_founder if first is None else self._shard_replica in first.voters
        if not is_first_voter:
            return None

        if child.group not in self.hosted:
            # A log that is beyond the split belongs to a deleted child, or to one that a recovery is creating again.
            logged = self.log.state(child.group)
            first_epoch = FIRST_EPOCH if first is None else first.epoch
            is_beyond_split = logged.decided_through > child.slot or logged.promised.epoch > first_epoch
            if child.group in self._deleting or is_beyond_split:
                return None
            await self.add(child.group, epoch=0, base=child.slot)

        hosted = self.hosted.get(child.group)
        if hosted is not None and first is not None:
            hosted.group.configure(first)
        return hosted

    async def announce_stop(self) -> None:
        """Take no further leaderships, and return once a notice about that has been sent to the other nodes."""
        self.is_stopping = True
        self.driver.for_each_group(Group.decline_leadership)
        self._send_news()

        def is_sent() -> bool:
            own = self._board.of_node(self._roster.own.id)
            return own is not None and own.is_stopping

        await until(self._clock, is_sent, poll_s=ANNOUNCEMENT_POLL_S)

    async def retire(self) -> None:
        """Reject new requests, finish those in flight, and transfer all leaderships. `run` must still be running."""
        log.info("stopping")
        self._mover.stop()
        deadline = self._clock.now() + STOP_GRACE_S
        await within(self._clock, deadline, self._gateway.close())
        await within(self._clock, deadline, self._hand_over_all())

    async def _hand_over_all(self) -> None:
        """Transfer all leaderships concurrently. An election that began before the stop can still add one."""
        while led := [group for group in self.groups.values() if group.leads and group.successors()]:
            await asyncio.gather(*(hand_over(group, self._clock) for group in led))

    def _set_successor_ranking(self, group: Group) -> None:
        group.rank_successors = partial(rank_successors, self._roster, self._board, group.id)

    async def close(self) -> None:
        """Flush the applied state and close all files. `run` must have ended."""
        await self.splits.close()
        await self.converter.close()
        for hosted in self.hosted.values():
            await self._parts.verifier.abandon(hosted.store)
            if not hosted.group.applier.has_applied_early:  # The driver has ended, so the log would never catch up.
                await hosted.flusher.flush()
        for group in self.groups.values():
            group.applier.lose()  # A status request that arrives later must not read the closed stores.

        await self._log_runner.run(self.log.close)
        parts = self._parts
        for runner in (self._log_runner, parts.store_runner, parts.snapshot_runners):
            runner.close()
        self.reserve.close()
        for hosted in self.hosted.values():
            hosted.store.close()


def _unwrap_unknown_level(failures: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first UnknownLevel in the exception groups of nested tasks, or `failures` if there is none."""
    unknown: BaseException | None = failures.subgroup(UnknownLevel)
    while isinstance(unknown, BaseExceptionGroup):
        unknown = unknown.exceptions[0]
    return failures if unknown is None else unknown


class _ChangeLogger:
    """Logs each change of a group's leader or voters that this node observes."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._leader: str | None = None
        self._epoch = group.replica.configuration.epoch

    def on_change(self) -> None:
        """Log the voters and the leader, each if it has changed since the previous call."""
        group = self._group
        if group.replica.configuration.epoch != self._epoch:
            self._epoch = group.replica.configuration.epoch
            voters = ", ".join(sorted(group.voters.values()))
            log.info("voters", extra=fields(group=group.id, epoch=self._epoch, nodes=voters))
        if group.leader_node != self._leader:
            self._leader = group.leader_node
            log.info("leader", extra=fields(group=group.id, node=self._leader, round=group.replica.ballot.round))
