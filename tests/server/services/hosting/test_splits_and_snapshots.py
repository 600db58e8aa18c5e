"""Snapshots of shards that were split: which are installed immediately, and which must wait."""

import asyncio

import pytest

from ostraka_server.base.values import NO_BALLOT
from ostraka_server.replica.disk.store import DamagedStore
from tests.rigs.clocks import virtual_time
from tests.rigs.node.disk import InlineRunner
from tests.rigs.node.hosted import HostedNode
from tests.server.replica.shard.calls import get, put
from tests.server.services.hosting.progress import lose, received


def is_flushed(hosted):
    return hosted.store.state().applied_slot == hosted.group.machine.applied_slot


async def has_split(clock):
    node = await HostedNode.started(clock)
    await node.call(put(b"a", b"1"))
    await node.call(put(b"z", b"1"))
    await node.split()
    await node.until(lambda: node.child.has_own_store and is_flushed(node.child) and is_flushed(node.parent))
    return node


@virtual_time
async def test_child_installs_its_own_snapshot(clock):
    node = await has_split(clock)
    image, slot = received(node.child)
    await lose(node, node.child)
    assert await node.child.rebuilder.install(image, slot)
    assert node.child.has_own_store and node.child.group.machine.key_range.range == (b"m", b"")
    assert (await node.call(get(b"z"))).get.kv.value == b"1"
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_parent_snapshot_from_after_the_split_waits_for_the_store_of_the_child(clock):
    """Installing it would replace the state from which the child may still have to be created."""
    node = await has_split(clock)
    parent_snapshot, child_snapshot = received(node.parent), received(node.child)
    await lose(node, node.parent)
    await lose(node, node.child)
    installing = asyncio.create_task(node.parent.rebuilder.install(*parent_snapshot))
    await clock.sleep(5.0)
    assert not installing.done() and not node.parent.group.has_state
    assert await node.child.rebuilder.install(*child_snapshot)
    assert await installing
    assert (await node.call(get(b"a"))).get.kv.value == b"1"
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_snapshot_from_before_the_split_is_installed_without_waiting(clock):
    node = await HostedNode.started(clock)
    await node.call(put(b"z", b"1"))
    await node.until(lambda: is_flushed(node.parent))
    image, slot = received(node.parent)
    await lose(node, node.parent)
    assert await node.parent.rebuilder.install(image, slot)
    await node.until(lambda: node.parent.group.replica.serving)
    await node.split()
    assert (await node.call(get(b"z"))).get.kv.value == b"1"
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_child_whose_copy_found_damage_gets_a_store_from_a_snapshot(clock):
    other = await HostedNode.started(clock)
    await other.split()
    await other.until(lambda: other.child.has_own_store)
    image, slot = received(other.child)
    await other.kill()
    node = await HostedNode.started(clock)
    node.copying.gate.clear()
    await node.split()
    node.copying.failures = [DamagedStore("group 1", "a page is not what it was")]
    node.copying.gate.set()
    await node.until(lambda: not node.child.group.has_state and not node.child.group.leads)
    assert await node.child.rebuilder.install(image, slot)
    assert node.child.has_own_store, "otherwise no snapshot of its parent could ever be installed"
    await node.kill()


@virtual_time
async def test_a_store_is_not_replaced_while_it_is_being_copied_for_another_replica(clock):
    node = await has_split(clock)
    copying = InlineRunner()
    copying.gate.clear()
    node.replicas._parts.snapshot_runners.copying = lambda size: copying
    node.child.source._send = lambda to, message: None
    node.child.source.offer(2, NO_BALLOT)
    await node.until(lambda: node.child.source.creating_s)

    await lose(node, node.child)
    installing = asyncio.create_task(node.child.rebuilder.install(*received(node.child)))
    await clock.sleep(1.0)
    assert not installing.done()
    copying.gate.set()
    assert await installing
    await node.kill()


@virtual_time
async def test_a_store_is_not_replaced_while_a_split_estimates_its_size(clock):
    node = await has_split(clock)
    shared = node.replicas._parts.snapshot_runners.shared = InlineRunner()
    shared.gate.clear()
    estimating = asyncio.create_task(node.child.splits.estimate_child(b"z"))

    await lose(node, node.child)
    installing = asyncio.create_task(node.child.rebuilder.installer.install(*received(node.child)))
    await clock.sleep(1.0)
    assert not installing.done()
    shared.gate.set()
    await estimating
    assert await installing
    await node.kill()
