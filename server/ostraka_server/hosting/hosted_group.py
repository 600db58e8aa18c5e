"""One group on this node with all that belongs to it: replica, machine, store, snapshots, and their background work."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from ostraka.clock import Clock, WallClock
from ostraka_server.calls.call import Call
from ostraka_server.calls.responses import ReplyBuilder
from ostraka_server.config import Config
from ostraka_server.disk.log import AcceptorLog
from ostraka_server.disk.store import (
    ConnectionFactory,
    DamagedStore,
    Image,
    Owner,
    Store,
    StoreError,
    begin_with,
    records_in,
)
from ostraka_server.driver.driver import Driver
from ostraka_server.logging_setup import fields
from ostraka_server.machine import Caches, ChildShard, Machine, children_in
from ostraka_server.paxos import Durable, PaxosConfig, Replica
from ostraka_server.runner import Runner
from ostraka_server.shard.checkpoint.compaction import Compactor
from ostraka_server.shard.checkpoint.flusher import Flusher, Retention
from ostraka_server.shard.checkpoint.reclaimer import Reclaimer
from ostraka_server.shard.group import Group
from ostraka_server.shard.reads.read_index import ReadPointMessage
from ostraka_server.shard.request_rate import Load
from ostraka_server.shard.snapshots.installer import Installer
from ostraka_server.shard.snapshots.messages import Chunk, OfferSnapshot, SnapshotMessage
from ostraka_server.shard.snapshots.sink import SnapshotSink
from ostraka_server.shard.snapshots.source import SnapshotSource
from ostraka_server.shard.snapshots.space import Space
from ostraka_server.shard.unflushed import Unflushed
from ostraka_server.values import EMPTY_STATE, Ballot, Faulty, ReplicaId

log = logging.getLogger("ostraka.group")


@dataclass(frozen=True, slots=True)
class Descriptor:
    """Which group it is, what it serves, and who takes part."""

    group: int
    shard: int
    epoch: int
    replica: ReplicaId
    """This node's."""
    members: dict[ReplicaId, str]
    """All replicas, and the nodes that hold them."""


@dataclass(frozen=True, slots=True)
class NodeParts:
    """What the groups of a node share."""

    config: Config
    cluster: int
    clock: Clock
    wall: WallClock
    random: Random
    log: AcceptorLog
    driver: Driver
    store_runner: Runner
    snapshot_runner: Runner
    caches: Caches
    unflushed: Unflushed
    space: Space
    others: Others


class Others(Protocol):
    """All that is beside a group on its node."""

    def reroute(self, group: Group, call: Call) -> None:
        """Take a call that the group's replica surely will not carry out."""

    def has_split(self, parent: HostedGroup) -> None:
        """A group has just split off a shard, and stands behind that (`births.py`)."""

    async def await_stores(self, births: Sequence[ChildShard]) -> None:
        """Return once each of these shards has a store of its own here."""

    def refresh(self) -> None:
        """A group may have another domain than before."""


class HostedGroup:
    """Made by `open`. Its `Group` and the driver reach what they need through it."""

    def __init__(
        self,
        descriptor: Descriptor,
        factory: ConnectionFactory,
        node: NodeParts,
        *,
        compacts: bool,
    ) -> None:
        """Use `open`, which checks the store before."""
        self._descriptor = descriptor
        self._factory = factory
        self._node = node
        config, clock, driver = node.config, node.clock, node.driver
        self._owner = _owner(descriptor, node)
        self.store = self._open_store()
        self.group = self._open_group(self._machine_over(self.store))
        self.source = SnapshotSource(self.group.applier, factory, node.snapshot_runner, clock, self.send, node.space)
        retention = Retention(
            descriptor.group,
            node.log,
            entries_max=config.log.retain_entries,
            bytes_max=config.log.retain_bytes,
            needed_from=lambda: self.source.needed_from,
            truncate=driver.truncate,
        )
        self.flusher = Flusher(
            self.group.applier,
            self.store,
            node.store_runner,
            clock,
            config.store.flush_interval_ms / 1000,
            config.store.unflushed_entries_max // 2,
            retention,
        )
        self._installer = Installer(
            self.group,
            self.flusher,
            self.store,
            factory,
            self._open_store,
            self._machine_over,
            driver.truncated,
            node.store_runner,
            clock,
        )
        self.sink = SnapshotSink(
            self.group, factory, self._owner, node.snapshot_runner, clock, self.send, self._install, node.space
        )
        self.reclaimer = Reclaimer(self.group.applier, self.flusher, node.store_runner, clock)
        self._compactor = Compactor(self.group, config.history, clock, node.wall) if compacts else None
        self.load, self._measured = Load(clock.now()), (self.group.machine, self.group.machine.key_range.range)
        driver.add(self)

    @classmethod
    async def open(
        cls,
        descriptor: Descriptor,
        factory: ConnectionFactory,
        node: NodeParts,
        *,
        compacts: bool,
    ) -> HostedGroup:
        """Open the group, and have the driver turn it. Raises StoreError.

        Before, its store is read whole and checked, beside the loop: for many rows that takes seconds. `compacts`:
        whether history is given up as configured."""
        owner, damaged = _owner(descriptor, node), False
        if factory.size:
            damaged = await node.snapshot_runner.run(lambda: _set_aside_if_damaged(factory, owner))
        hosted = cls(descriptor, factory, node, compacts=compacts)
        hosted.group.stats.damaged_stores += damaged
        return hosted

    async def run(self) -> None:
        """Do until cancelled what goes on beside the driver. Any exception means that the node must not go on."""
        async with asyncio.TaskGroup() as tasks:
            if self._compactor is not None:
                tasks.create_task(self._compactor.run())
            for each in (self.flusher, self.reclaimer, self.source, self.sink):
                tasks.create_task(each.run())

    def measure(self) -> None:
        """To be called now and then, for `load`. What a machine begins with was no load, nor is what was split off."""
        measured = self.group.machine, self.group.machine.key_range.range
        if self._measured != measured:
            self._measured, self.load = measured, Load(self._node.clock.now())
        self.load.measure(self.group.machine.revision, self.group.stats.keys_read, self._node.clock.now())

    @property
    def store_bytes(self) -> int:
        """What the store holds, history included; 0 while it is being replaced."""
        return self.store.used_bytes if self.is_settled else 0

    @property
    def present_bytes(self) -> int:
        """The part of it that present keys take, by their number: what a split halves."""
        store = self.store
        return self.store_bytes * store.rows // max(1, store.rows + store.past_rows)

    @property
    def has_room_to_split(self) -> bool:
        """Whether the disk has room for another store like its own, which a new shard begins with."""
        return self._node.space.has_room(self._factory.size)

    # For a shard that was just split off

    def begin(self, parent: HostedGroup) -> None:
        """Serve over the store of the shard that this one was split off from. It stays as it is until `settle` is
        done."""
        self.group.install(self._machine_over(parent.store), self._node.clock.now())
        self.group.applier.borrows = True

    async def settle(self, parent: HostedGroup) -> None:
        """Have a store of its own. Raises StoreError, OSError."""
        if not self._node.space.has_room(size := parent._factory.size):
            raise StoreError(f"copying the parent's store of {size} bytes would use the disk reserve: free disk space")
        number, image = parent.group.id, self._factory.begin()
        with self._node.space.set_aside(size):
            await self._node.snapshot_runner.run(lambda: begin_with(parent._factory, number, image, self._owner))
        await self._installer.settle(image)
        self.group.applier.borrows = False

    @property
    def is_settled(self) -> bool:
        """Whether it has state, in a store of its own."""
        return not (self.group.applier.borrows or self.group.lost)

    async def _install(self, image: Image, slot: int) -> bool:
        """As `Installer.install`, once that loses nothing (`births.py`)."""
        try:
            records = await self._node.snapshot_runner.run(lambda: records_in(image))
        except StoreError as error:
            log.warning(
                "snapshot not received: check this node's disk", extra=fields(group=self.group.id, why=str(error))
            )
            return False
        await self._node.others.await_stores(children_in(records, self._descriptor.group))
        installed = await self._installer.install(image, slot)
        self._node.others.refresh()
        return installed

    # For the group

    def wake(self) -> None:
        """As `GroupHost.wake`."""
        self._node.driver.wake(self._descriptor.group)

    def mind(self) -> None:
        """As `GroupHost.mind`."""
        self._node.driver.mind(self._descriptor.group)

    def send(self, to: ReplicaId, message: SnapshotMessage | ReadPointMessage) -> None:
        """As `GroupHost.send`."""
        self._node.driver.tell(self.group, to, message)

    def reroute(self, call: Call) -> None:
        """As `GroupHost.reroute`."""
        self._node.others.reroute(self.group, call)

    def store_lost(self) -> None:
        """As `GroupHost.store_lost`."""
        self.sink.ask()

    def has_split(self) -> None:
        """As `GroupHost.has_split`."""
        self._node.others.has_split(self)

    # For the driver

    def notice_applied(self) -> None:
        """As `Hosted.notice_applied`."""
        self.flusher.notice()

    def take_snapshot_message(self, sender: ReplicaId, message: SnapshotMessage) -> None:
        """As `Hosted.take_snapshot_message`."""
        if isinstance(message, OfferSnapshot | Chunk):
            self.sink.take(sender, message)
        else:
            self.source.take(sender, message)

    def offer_snapshot(self, to: ReplicaId, ballot: Ballot) -> None:
        """As `Hosted.offer_snapshot`."""
        self.source.offer(to, ballot)

    # Opening

    def _open_store(self) -> Store:
        """It was checked before, at the start or where it was copied."""
        self.store = Store.open(self._factory, self._owner, verified=True)
        return self.store

    def _machine_over(self, store: Store) -> Machine:
        state, number = store.state() or EMPTY_STATE, self._descriptor.group
        return Machine(store, state, group=number, cache=self._node.caches.begin(number))

    def _open_group(self, machine: Machine) -> Group:
        descriptor, node = self._descriptor, self._node
        config, durable = node.config, self._recover(machine.applied_slot)
        return Group(
            group=descriptor.group,
            shard=descriptor.shard,
            replica=Replica(
                replica=descriptor.replica,
                epoch=descriptor.epoch,
                members=descriptor.members,
                config=_paxos_config(config),
                random=node.random,
                durable=durable,
                now=node.clock.now(),
            ),
            members=descriptor.members,
            machine=machine,
            answers=ReplyBuilder(
                cluster=node.cluster,
                shard=descriptor.shard,
                node=config.node,
                range_bytes_max=config.limits.range_response_bytes_max,
            ),
            host=self,
            now=node.clock.now,
            first_nonce=node.random.getrandbits(62),
            wall=node.wall,
            step_rows=config.limits.bite_rows,
            unflushed_max=config.store.unflushed_entries_max,
            unflushed=node.unflushed,
            base=node.log.base(descriptor.group),
        )

    def _recover(self, applied_slot: int) -> Durable:
        """What the replica starts from. What is known decided but not in the store is applied from the log later."""
        number, acceptor_log = self._descriptor.group, self._node.log
        if number not in acceptor_log.recovered:  # it begins now, and the log may be under way
            return Durable(decided_through=max(applied_slot, acceptor_log.base(number)))
        acceptor_log.truncate(number, self.store.installed_slot())  # a crash may have come before it: see `Installer`
        recovered, base = acceptor_log.recovered[number], acceptor_log.base(number)
        if applied_slot >= base and (lacks := acceptor_log.lacks(number, applied_slot)) > base:
            # The store has what the log has no more: an entry has become unreadable.
            durable = self.store.checkpoint()
            assert durable == applied_slot, "nobody reads yet"
            acceptor_log.truncate(number, lacks)
        had = max(applied_slot, acceptor_log.base(number))
        decided_through = max(recovered.decided_through, had)
        faulty = tuple(Faulty(each.slot, each.ballot) for each in recovered.faulty if each.slot > had)
        # What was decided for a slot without a readable entry has to be fetched; only then can what follows be applied.
        # Some are faulty, others were never there: the first versions called them decided as they began a segment.
        while (lacking := acceptor_log.lacks(number, decided_through)) > had:
            decided_through = lacking - 1
        entries = tuple(acceptor_log.above(number, decided_through))
        return Durable(recovered.promised, decided_through, entries, faulty)


def _owner(descriptor: Descriptor, node: NodeParts) -> Owner:
    return Owner(f"{node.cluster:016x}", node.config.node, descriptor.group)


def _set_aside_if_damaged(factory: ConnectionFactory, owner: Owner) -> bool:
    """Whether the store was: there is none any more then. The next is filled again from the log, or lost if that is
    truncated. Blocking."""
    factory.clean()
    try:
        Store.open(factory, owner).close()
    except DamagedStore as damage:
        log.error(
            "damaged store renamed to *.damaged and will be rebuilt", extra=fields(group=owner.group, why=str(damage))
        )
        factory.set_aside()
        return True
    return False


def _paxos_config(config: Config) -> PaxosConfig:
    """The consensus settings, in the units of `paxos/`."""
    return PaxosConfig(
        heartbeat_s=config.paxos.heartbeat_ms / 1000,
        election_timeout_s=config.paxos.election_timeout_ms / 1000,
        window_entries=config.paxos.window_entries,
        window_bytes=config.paxos.window_bytes,
    )
