"""One replica together with its store and its background tasks."""

import asyncio
import logging
from functools import partial

from ostraka_server.base.config import Config
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.values import Ballot, ReplicaId
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.responses import ReplyBuilder
from ostraka_server.replica.disk.store import (
    ConnectionFactory,
    DamagedStore,
    HistoryPart,
    Image,
    Store,
)
from ostraka_server.replica.shard.checkpoint.catching_up import CatchingUp
from ostraka_server.replica.shard.checkpoint.compaction import Compactor, discarded_through
from ostraka_server.replica.shard.checkpoint.flusher import Flusher
from ostraka_server.replica.shard.checkpoint.log_retention import Retention
from ostraka_server.replica.shard.checkpoint.reclaimer import Reclaimer
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.parts import SharedParts
from ostraka_server.replica.shard.reads.read_index import ReadIndexMessage
from ostraka_server.replica.shard.snapshots.messages import Chunk, OfferSnapshot, SnapshotMessage, WantSnapshot
from ostraka_server.replica.shard.snapshots.sink import SnapshotSink
from ostraka_server.replica.shard.snapshots.source import SnapshotSource
from ostraka_server.rules.epochs import FIRST_EPOCH, Configuration
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.paxos import PaxosConfig, Replica
from ostraka_server.services.hosting.deferred_verification import DeferredVerification
from ostraka_server.services.hosting.durable_state import durable_from_logged, recover_durable
from ostraka_server.services.hosting.evidence import Evidence
from ostraka_server.services.hosting.node_parts import Descriptor, NodeParts
from ostraka_server.services.hosting.rebuilding import Rebuilder
from ostraka_server.services.hosting.replica_load import ReplicaLoad
from ostraka_server.services.hosting.replica_splits import ReplicaSplits
from ostraka_server.services.hosting.replica_store import ReplicaStore, open_store
from ostraka_server.services.hosting.snapshot_offers import SnapshotOffers

log = logging.getLogger("ostraka.group")


class HostedGroup:
    """Assembles a `Group` with its store, flusher and snapshot transfer, and connects them to the driver.

    Call `open`, then `run`. The replica's state can come from three places:

    - Its own store (`files`), after a start. The replica may vote before `verification` has ended.
    - Its parent's store, after a split (`splits`). A child shard borrows that store until it has its own.
    - A snapshot (`rebuilder`), if the replica is new, too far behind, damaged or diverged.

    `store` and `group.machine` may therefore be replaced during any await.
    """

    def __init__(self, descriptor: Descriptor, files: ReplicaStore, machine: Machine, node: NodeParts) -> None:
        """Use `open` instead, which opens the store and loads the machine first."""
        self._node = node
        clock = node.clock
        self.is_unwanted = False
        """Whether the replica is about to be deleted. A child shard then stops trying to copy its parent's store."""
        self.files = files
        files.store.begin_scrub()
        group = self._open_group(descriptor, machine)
        self.group = group
        self.splits = ReplicaSplits(
            self,
            files.factory,
            files.owner,
            space=node.space,
            runners=node.snapshot_runners,
            clock=clock,
            on_own_store=node.services.refresh,
        )
        self.catching_up = CatchingUp(clock, node.services.has_room_for_log)
        self.flusher = self._create_flusher()
        self.evidence = Evidence(group, files, self.splits, self.flusher, node)
        self.check = self.evidence.check

        self.source = SnapshotSource(
            group.applier,
            files.factory,
            node.snapshot_runners,
            clock,
            self.send,
            node.space,
            self.flusher,
            has_diverged=lambda: self.check.is_outvoted,
        )
        self.offers = SnapshotOffers(group, files, self.source, node, lambda: self.store_bytes)
        self.rebuilder = Rebuilder(
            group,
            files,
            node,
            flusher=self.flusher,
            source=self.source,
            splits=self.splits,
            evidence=self.evidence,
            request_snapshot=self.on_store_lost,
        )
        self.sink = SnapshotSink(
            group,
            files.factory,
            files.owner,
            node.snapshot_runners,
            clock,
            self.send,
            self.rebuilder.install,
            node.space,
            copies=node.copies,
            sources=partial(node.services.sources, group.id),
            on_new_source=node.services.refresh,
        )

        self.verification = DeferredVerification(group, files, self.rebuilder.installer, node)
        self.reclaimer = Reclaimer(group.applier, self.flusher, node.store_runner, clock, node.upkeep)
        self.compactor = Compactor(group, node.config.history, clock, lambda: self.store.history.parts)
        self.load = ReplicaLoad(group, clock)
        node.driver.add(self)

    @classmethod
    async def open(cls, descriptor: Descriptor, factory: ConnectionFactory, node: NodeParts) -> HostedGroup:
        """Open a group and add it to the driver. Raises StoreError.

        The store is verified in a thread, either now or by `run`. The reclaimer verifies the values of a large store
        afterwards.
        """
        opened = await open_store(descriptor, factory, node)
        hosted = cls(descriptor, opened.files, opened.machine, node)
        if not opened.is_verified:
            hosted.verification.begin()
        if opened.was_damaged:
            hosted.group.stats.damaged_stores += 1
        return hosted

    async def run(self) -> None:
        """Run the background tasks until cancelled. Any exception is fatal for the node."""
        if self.group.is_verifying:
            await self.verification.run()
            if self.group.applier.is_paused_at_split:
                self.on_split()
        async with asyncio.TaskGroup() as tasks:
            for component in (self.compactor, self.flusher, self.reclaimer, self.source, self.sink):
                tasks.create_task(component.run())

    def set_unwanted(self, is_unwanted: bool) -> None:
        """Announce that the replica is about to be deleted, or withdraw that."""
        self.is_unwanted = is_unwanted

    async def remove_files(self) -> None:
        """Delete the store and all temporary copies. The group must be closed, and `run` must have ended."""
        node = self._node
        store = self.store
        suffix = self.evidence.choose_kept_suffix()

        def remove_store() -> None:
            store.close_writer()
            if suffix:
                self.files.factory.set_aside(suffix)
            self.files.factory.remove()

        await node.verifier.abandon(store)
        node.caches.end(self.group.id)
        await self.rebuilder.end_copies()
        await self.sink.close()
        await self.source.close()
        await node.snapshot_runners.drain()  # A cancelled task may have left work in those threads.
        store.close_reader()
        try:
            await node.store_runner.run(remove_store)
        except OSError as error:
            log.warning(
                "the store of a shard that has moved away could not be deleted: check this node's disk",
                extra=fields(group=self.group.id, why=str(error)),
            )

    async def sync_store(self) -> int:
        """Write the applied changes to the store and sync it. Return the slot from which a restart would continue.

        Return 0 if the store is lost or could not be synced now.
        """
        await self.flusher.flush()
        async with self.flusher.exclusive():
            try:
                slot = await self._node.store_runner.run(self.store.checkpoint) if self.group.has_state else None
            except DamagedStore as damage:
                self.group.applier.report_damage(damage)
                return 0
        return slot or 0

    def rebuild(self) -> None:
        """Stop using the state, and replace it with a snapshot of another replica. The replica keeps voting."""
        self.group.applier.report_divergence()
        self.wake()
        self._node.services.refresh()

    async def adopt_copy(self, image: Image) -> None:
        """Give a child shard its own store. See `Installer.adopt_copy`."""
        await self.rebuilder.installer.adopt_copy(image)

    def conserve_space(self, *, is_low: bool, rejects_data: bool) -> None:
        """Adapt the background tasks to the free space of this node, and of the shard's voters (`rejects_data`)."""
        self.files.factory.is_short_of_space = is_low
        self.reclaimer.conserve_space(is_low=is_low)
        self.compactor.conserve_space(rejects_data=rejects_data)

        # A compaction frees nothing until the store has recorded it.
        machine = self.group.machine
        if is_low and self.reclaimer.can_free_space and discarded_through(machine) > machine.reclaimable_revision:
            self.flusher.hurry()

    # The store and its sizes

    @property
    def store(self) -> Store:
        """The store that the replica currently uses."""
        return self.files.store

    @property
    def has_own_store(self) -> bool:
        """Whether the group has state and keeps it in its own store."""
        return self.group.has_own_store

    @property
    def store_bytes(self) -> int:
        """The size of the store including history, or 0 while the group has no store of its own."""
        return self.store.used_bytes if self.has_own_store else self.verification.unverified_bytes

    @property
    def history_bytes(self) -> int:
        """The estimated part of `store_bytes` that old versions take, including compacted ones that await removal."""
        return self.store.history.total_bytes if self.has_own_store else 0

    @property
    def readable_history(self) -> list[HistoryPart]:
        """The parts of `history_bytes` that are not compacted, oldest first."""
        if not self.has_own_store:
            return []
        through = discarded_through(self.group.machine)
        return [part for part in self.store.history.parts if part.revision > through]

    @property
    def present_bytes(self) -> int:
        """The size of the current rows, which a split divides. It is estimated from the number of rows."""
        store = self.store
        return self.store_bytes * store.rows // max(1, store.rows + store.past_rows)

    @property
    def has_quorum_of_other_stores(self) -> bool:
        """Whether the other voters that report a store of this group are a quorum."""
        replica = self.group.replica
        with_store = self._node.services.sources(self.group.id).with_store
        return len(set(with_store).intersection(replica.others)) >= replica.quorum

    @property
    def supports_copies(self) -> bool:
        """Whether the replica is current, and can keep its log while another replica copies the group."""
        applier = self.group.applier

        # The store of a follower stays at a split until the child's half has been copied.
        is_splitting = applier.is_paused_at_split or applier.is_store_frozen
        is_current = self.group.leads or (self.group.follows_closely and not is_splitting)
        return self.has_own_store and is_current and self._node.services.has_room_for_log()

    # Called by the group

    def wake(self) -> None:
        """Include the group in the driver's next iteration."""
        if not self.group.is_closed:
            self._node.driver.wake(self.group)

    def send(self, to: ReplicaId, message: SnapshotMessage | ReadIndexMessage) -> None:
        """Send a message to another replica of the group without waiting for an iteration of the driver."""
        if isinstance(message, WantSnapshot) and self._node.services.is_starting(self.group.id):
            return  # A replica that has finished the split sooner would copy its whole store in vain.
        if not self.group.is_closed:
            self._node.driver.send(self.group, to, message)

    def reroute(self, call: Call) -> None:
        """Route a call again that had no effect in this group."""
        self._node.services.reroute(self.group, call)

    def on_store_lost(self) -> None:
        """Request a snapshot, because the store is damaged, has diverged or could not be copied."""
        self.sink.request_snapshot()

    def on_split(self) -> None:
        """Start the child shard that the last applied entry has split off."""
        self._node.services.on_split(self.group)

    # Called by the driver

    def on_applied(self) -> None:
        """Schedule a flush if the group has applied new entries."""
        self.flusher.on_applied()

    def receive_snapshot_message(self, sender: ReplicaId, message: SnapshotMessage) -> None:
        """Handle another replica's request for a snapshot, or a part of a snapshot that it sent."""
        if self.group.is_verifying:  # Requests and offers are repeated.
            return
        if isinstance(message, OfferSnapshot | Chunk):
            self.sink.receive(sender, message)
        else:
            self.offers.receive(sender, message)

    def offer_snapshot(self, to: ReplicaId, ballot: Ballot) -> None:
        """Offer a snapshot to a replica that has requested truncated entries."""
        self.offers.offer(to, ballot)

    # Opening

    def _create_flusher(self) -> Flusher:
        node = self._node
        config = node.config
        retention = Retention(
            self.group.id,
            node.log,
            entries_max=config.log.retain_entries,
            bytes_max=config.log.retain_bytes,
            needed_from=self._log_needed_from,
            truncate=node.driver.truncate,
            random=node.random,
        )
        interval_s = config.store.flush_interval_ms / 1000
        urgent_entries = config.store.unflushed_entries_max // 2
        return Flusher(
            self.group.applier,
            self.store,
            node.store_runner,
            node.clock,
            interval_s,
            urgent_entries,
            retention,
            node.random,
        )

    def _log_needed_from(self) -> int | None:
        """Return the slot after which the log must be kept beyond its limits, or None if nothing needs it."""
        slots = [self.source.needed_from, self.catching_up.needed_from]
        if self._node.services.has_room_for_log():
            if self.files.factory.is_lost:  # A start can rebuild the store only from the log.
                return self.group.applier.base

            # A follower keeps its log too, because it may lead when the copy ends.
            notices = self._node.services.peer_notices(self.group.id).values()
            slots += [notice.log_needed_from for notice in notices if notice.HasField("log_needed_from")]
        return min((slot for slot in slots if slot is not None), default=None)

    def _open_group(self, descriptor: Descriptor, machine: Machine) -> Group:
        node = self._node
        config = node.config
        if descriptor.logged is None:
            durable = recover_durable(node.log, descriptor.group, self.store, machine.applied_slot)
        else:
            durable = durable_from_logged(descriptor.logged, machine.applied_slot)

        configuration = machine.configuration
        if configuration is None:  # The voters have never changed.
            configuration = Configuration(FIRST_EPOCH, descriptor.founders, machine.key_range.began)
        shared = SharedParts(
            clock=node.clock,
            wall=node.wall,
            running_clock=node.running_clock,
            unflushed_max=config.store.unflushed_entries_max,
            step_rows=config.limits.bite_rows,
            apply_budget=node.driver.apply_budget,
            memory=node.memory,
            change_buffers=node.change_buffers,
            reserved_memory=node.reserved_memory,
            round_trip_to=node.round_trip_to,
        )
        return Group(
            group=descriptor.group,
            shard=descriptor.shard,
            replica=Replica(
                replica=descriptor.replica,
                configuration=configuration,
                config=_paxos_config(config),
                random=node.random,
                durable=durable,
                now=node.clock.now(),
            ),
            names=descriptor.names,
            machine=machine,
            replies=ReplyBuilder(
                cluster=node.cluster,
                shard=descriptor.shard,
                node=config.node,
                range_bytes_max=config.limits.range_response_bytes_max,
            ),
            host=self,
            shared=shared,
            first_nonce=node.random.getrandbits(62),
            base=node.log.base(descriptor.group),
        )


def _paxos_config(config: Config) -> PaxosConfig:
    """Convert the consensus settings to the units of `paxos/`."""
    return PaxosConfig(
        heartbeat_s=config.paxos.heartbeat_ms / 1000,
        election_timeout_s=config.paxos.election_timeout_ms / 1000,
        window_entries=config.paxos.window_entries,
        window_bytes=config.paxos.window_bytes,
    )
