"""Opens the store of one replica, and loads state machines from it."""

from collections.abc import Callable
from typing import NamedTuple

from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.replica.disk.store import (
    ConnectionFactory,
    FileLost,
    MemoryFactory,
    Owner,
    Store,
)
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.machine.lease.leases import KEY_PREFIX, PREFIX, Leases
from ostraka_server.services.hosting.node_parts import Descriptor, NodeParts
from ostraka_server.services.hosting.verification import open_unverified, set_aside_if_damaged

LOOP_RECORDS_MAX = 2048
"""The number of records, such as leases and their keys, that the event loop loads itself. That takes about 15 ms."""


class ReplicaStore:
    """The store that a replica currently uses, and the factory of its files."""

    def __init__(self, store: Store, factory: ConnectionFactory, owner: Owner, node: NodeParts) -> None:
        self.store = store
        """A snapshot, a split or damage replaces the store, so it may change during any await."""
        self.factory = factory
        self.owner = owner
        self._node = node

    def reopen(self, factory: ConnectionFactory) -> Store:
        """Open a new `store`, without verifying it. It is empty, or was verified when it was copied."""
        self.store = Store.open(factory, self.owner, verified=True)
        return self.store

    async def load_machine(self, store: Store, inherited: Leases | None = None) -> Machine:
        """Create this group's state machine from a store that is not being flushed, without blocking the node.

        `inherited` is the result of the parent's `divide_leases`, which replaces the leases in the store.
        """
        create = self.machine_loader(store, inherited)
        if store.record_rows <= LOOP_RECORDS_MAX:
            return create(as_writer=False)
        return await self._node.store_runner.run(create)

    def machine_loader(self, store: Store, inherited: Leases | None = None) -> Callable[..., Machine]:
        """Return a function that reads the store's records and creates the machine. It may run in any thread."""
        group = self.owner.group
        now = self._node.clock.now
        state = store.state() or EMPTY_STATE
        cache = self._node.caches.begin(group)
        without = () if inherited is None else (PREFIX, KEY_PREFIX)  # Inherited leases replace the stored ones.

        def create(*, as_writer: bool = True) -> Machine:
            records = store.records(as_writer=as_writer, without=without)
            return Machine(store, state, group=group, cache=cache, records=records, inherited=inherited, now=now)

        return create


class Opened(NamedTuple):
    """The result of `open_store`."""

    files: ReplicaStore
    machine: Machine
    is_verified: bool = True
    """If this is false, the machine has only its slot, epoch, voters and key range."""
    was_damaged: bool = False
    """Whether an empty store has replaced a damaged one."""


async def open_store(descriptor: Descriptor, factory: ConnectionFactory, node: NodeParts) -> Opened:
    """Open a replica's store, and verify it in a thread unless that can be deferred. Raises StoreError."""
    owner = Owner(f"{node.cluster:016x}", node.config.node, descriptor.group)
    exists = factory.size > 0
    if descriptor.defers_verification:
        unverified = await open_unverified(factory, owner, node.log, node.snapshot_runners.shared)
        if unverified is not None:
            store, partial_machine = unverified
            return Opened(ReplicaStore(store, factory, owner, node), partial_machine, is_verified=False)

    was_damaged = False
    try:
        if exists:
            was_damaged = await node.snapshot_runners.shared.run(lambda: set_aside_if_damaged(factory, owner))
        store = Store.open(factory, owner, verified=True)
    except FileLost:
        if descriptor.logged is None:  # The node is starting.
            raise
        # Such a replica has no state, so a copy replaces its empty store before anything is written. Until then, it
        # can vote, and a child shard can serve from its parent's store.
        store = Store.open(MemoryFactory(name=factory.name), owner, verified=True)

    files = ReplicaStore(store, factory, owner, node)
    return Opened(files, await files.load_machine(store), was_damaged=was_damaged)
