"""Snapshots of shards that were split: what is installed, and what has to wait for it."""

from __future__ import annotations

import asyncio

from ostraka_server.disk.store import DamagedStore, complete, take
from tests.client.virtual_time import virtual_time
from tests.shard.asking import get, put
from tests.shard.one_node import OneNode


def received(hosted):
    """The last checkpoint of a shard, as another node would have sent it, and its slot."""
    slot, digest, copied = take(hosted._factory)
    image = hosted._factory.receive()
    image.write(0, copied.read(0, copied.size))
    assert complete(image, digest, hosted._owner)
    return image, slot


async def lose(node, hosted):
    """The replica has no state any more, and no leader."""
    hosted.group.applier.lose()
    await node.until(lambda: not hosted.group.leads)


def is_flushed(hosted):
    return hosted.store.state().applied_slot == hosted.group.machine.applied_slot


async def has_split(clock):
    node = await OneNode.started(clock)
    await node.call(put(b"a", b"1"))
    await node.call(put(b"z", b"1"))
    await node.split()
    await node.until(lambda: node.child.has_own_store and is_flushed(node.child) and is_flushed(node.parent))
    return node


@virtual_time
async def test_a_new_shards_own_snapshot_is_installed(clock):
    node = await has_split(clock)
    image, slot = received(node.child)
    await lose(node, node.child)
    assert await node.child._install(image, slot)
    assert node.child.has_own_store and node.child.group.machine.key_range.range == (b"m", b"")
    assert (await node.call(get(b"z"))).get.kv.value == b"1"
    await node.kill()


@virtual_time
async def test_a_parents_snapshot_from_behind_the_split_waits_for_the_new_shards_store(clock):
    """It would replace what the new shard may still have to be made of."""
    node = await has_split(clock)
    parents, childs = received(node.parent), received(node.child)
    await lose(node, node.parent)
    await lose(node, node.child)
    installing = asyncio.create_task(node.parent._install(*parents))
    await clock.sleep(5.0)
    assert not installing.done() and node.parent.group.lost
    assert await node.child._install(*childs)
    assert await installing
    assert (await node.call(get(b"a"))).get.kv.value == b"1"
    await node.kill()


@virtual_time
async def test_a_snapshot_from_before_the_split_waits_for_nobody(clock):
    node = await OneNode.started(clock)
    await node.call(put(b"z", b"1"))
    await node.until(lambda: is_flushed(node.parent))
    image, slot = received(node.parent)
    await lose(node, node.parent)
    assert await node.parent._install(image, slot)
    await node.until(lambda: node.parent.group.replica.serving)
    await node.split()
    assert (await node.call(get(b"z"))).get.kv.value == b"1"
    await node.kill()


@virtual_time
async def test_a_new_shard_whose_copy_met_damage_has_a_store_once_it_has_taken_a_snapshot(clock):
    other = await OneNode.started(clock)
    await other.split()
    await other.until(lambda: other.child.has_own_store)
    image, slot = received(other.child)
    await other.kill()
    node = await OneNode.started(clock)
    node.copying.gate.clear()
    await node.split()
    node.copying.failures = [DamagedStore("group 1", "a page is not what it was")]
    node.copying.gate.set()
    await node.until(lambda: node.child.group.lost and not node.child.group.leads)
    assert await node.child._install(image, slot)
    assert node.child.has_own_store, "or no snapshot of its parent would ever be installed"
    await node.kill()
