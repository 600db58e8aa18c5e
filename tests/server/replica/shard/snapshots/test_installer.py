"""Replacing a store with a snapshot. The simulated cluster covers the remaining cases."""

import asyncio
from unittest.mock import AsyncMock

from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.replica.disk.store import ConnectionFactory, Image, MemoryFactory, Owner, Store, complete, take
from ostraka_server.replica.shard.checkpoint.flusher import Flusher
from ostraka_server.replica.shard.snapshots.installer import Installer
from ostraka_server.rules.machine import Machine
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.disk import InlineRunner
from tests.server.replica.disk.store.histories import some_delta
from tests.server.replica.shard.script import new_group

OWNER = Owner("c", "n1", 1)


async def machine_over(store: Store) -> Machine:
    return Machine(store, store.state() or EMPTY_STATE)


class Replacing:
    """A replica with an empty store, and its installer. `done` records the operations on the disk."""

    def __init__(self, clock: VirtualClock) -> None:
        self.done: list[str] = []
        self.factory = MemoryFactory(saved=lambda image: self.done.append("replace"))
        self.group = new_group()
        store = self._open(self.factory)
        runner = InlineRunner()
        self.flusher = Flusher(self.group.applier, store, runner, clock, 1.0, 100)
        self.installer = Installer(
            self.group,
            self.flusher,
            store,
            self.factory,
            self._open,
            machine_over,
            self._truncated,
            runner,
            clock,
            AsyncMock(),
        )

    def received(self, slot: int) -> Image:
        """Return an image of the state after `slot`, as if another node had sent it."""
        theirs = MemoryFactory()
        Store.open(theirs, OWNER._replace(node="n2")).write(some_delta(slot))
        _, digest, copied = take(theirs)
        image = self.factory.receive()
        image.write(0, copied.read(0, copied.size))
        assert complete(image, digest, OWNER)
        return image

    def _open(self, factory: ConnectionFactory) -> Store:
        self.store = Store.open(factory, OWNER)
        return self.store

    async def _truncated(self, group: int, base: int) -> None:
        self.done.append(f"truncate {base}")


@virtual_time
async def test_snapshot_replaces_the_store_and_the_machine(clock: VirtualClock) -> None:
    replica = Replacing(clock)
    assert await replica.installer.install(replica.received(5), 5)
    assert (replica.group.machine.applied_slot, replica.group.replica.decided_through, replica.group.has_state) == (
        5,
        5,
        True,
    )
    assert replica.flusher.store is replica.store


@virtual_time
async def test_log_is_truncated_only_after_the_snapshot_has_replaced_the_store(clock: VirtualClock) -> None:
    """This order is safe if the node crashes between the two steps.

    Such a crash leaves entries below the store's applied slot that were accepted but perhaps not chosen, and the store
    records that it was installed at that slot. In the opposite order, a crash would leave neither the entries nor the
    store. An entry that only this replica and one other had accepted would then have a single copy.
    """
    replica = Replacing(clock)
    await replica.installer.install(replica.received(5), 5)
    assert replica.done == ["replace", "truncate 5"]
    assert replica.store.installed_slot() == 5


@virtual_time
async def test_snapshot_that_becomes_outdated_during_a_flush_is_not_installed(clock: VirtualClock) -> None:
    """By then the log may be truncated up to the store, so the entries after the snapshot would be missing."""
    replica = Replacing(clock)
    image = replica.received(5)
    async with replica.flusher.idle():
        installing = asyncio.create_task(replica.installer.install(image, 5))
        await turns()
        replica.group.replica.install(5, replica.group.replica.configuration, clock.now())
    assert not await installing
    assert (replica.store.state(), replica.group.has_state, replica.done) == (None, True, [])
