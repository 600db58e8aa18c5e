"""A new shard on this node: served at once over its parent's store, then over its own, whatever comes in between."""

from __future__ import annotations

import asyncio
from errno import EIO
from itertools import count
from unittest.mock import Mock

from ostraka_server.disk.store import DamagedStore
from ostraka_server.hosting.child_shards import CAMPAIGN_INTERVAL_S, CAMPAIGNS_MAX, COPY_RETRY_S, POLL_S, ChildShards
from ostraka_server.machine import ChildShard
from ostraka_server.wire.entry_pb2 import Split
from tests.client.virtual_time import turns, virtual_time
from tests.shard.asking import get, put
from tests.shard.one_node import NEW, OneNode


async def value_of(node, key):
    return (await node.call(get(key))).get.kv.value


async def has_split(clock, *, copied=True):
    """A node with the keys a and z, each in its shard, and whether the new one has its store."""
    node = await OneNode.started(clock)
    for key in (b"a", b"z"):
        await node.call(put(key, b"1"))
    if not copied:
        node.copying.gate.clear()
    await node.split()
    if copied:
        await node.until(lambda: node.child.has_own_store)
    return node


async def ends_with_a_split(node):
    """No entry follows it in the parent's log; the new shard has its store."""
    node.parent.group.proposer.propose_empty = Mock()
    node.parent.group.proposer._propose(node.clock.now(), split=Split(group=NEW, at=b"m"))
    node.parent.wake()
    await node.until(lambda: NEW in node.replicas.hosted and node.child.has_own_store)


def applied(hosted):
    """Through which slot its store has what was applied."""
    return hosted.store.state().applied_slot


# In order


@virtual_time
async def test_a_new_shard_takes_calls_before_it_has_a_store(clock):
    node = await has_split(clock, copied=False)
    assert await value_of(node, b"z") == b"1"
    await node.call(put(b"z", b"2"))
    await node.call(put(b"a", b"2"))
    assert (await value_of(node, b"z"), await value_of(node, b"a")) == (b"2", b"2")
    assert not node.child.has_own_store
    await node.kill()


@virtual_time
async def test_the_parents_store_stays_as_it_was_at_the_split_until_it_is_copied(clock):
    node = await has_split(clock, copied=False)
    (birth,) = node.parent.group.machine.key_range.children
    await node.call(put(b"a", b"2"))
    await clock.sleep(5.0)
    assert applied(node.parent) == birth.slot
    assert node.parent.group.machine.applied_slot > birth.slot
    node.copying.gate.set()
    await node.until(lambda: applied(node.parent) == node.parent.group.machine.applied_slot)
    assert node.child.has_own_store and node.child.store.installed_slot() == birth.slot
    await node.kill()


@virtual_time
async def test_what_was_written_meanwhile_goes_to_the_new_shards_own_store(clock):
    node = await has_split(clock, copied=False)
    await node.call(put(b"z", b"2"))
    node.copying.gate.set()
    await node.until(lambda: node.child.has_own_store and applied(node.child) == node.child.group.machine.applied_slot)
    assert node.child.store.get(b"z").value == b"2"
    assert (await value_of(node, b"z")) == b"2"
    await node.until(lambda: node.parent.store.get(b"z") is None and node.child.store.get(b"a") is None)
    await node.kill()


# Restarts


@virtual_time
async def test_a_restart_before_the_copy_begins_the_shard_again_with_all_that_it_took(clock):
    node = await has_split(clock, copied=False)
    await node.call(put(b"z", b"2"))
    await node.call(put(b"a", b"2"))
    node = await node.restarted()
    await node.until(lambda: node.child.has_own_store)
    assert (await value_of(node, b"z"), await value_of(node, b"a")) == (b"2", b"2")
    assert node.child.group.machine.key_range.range == (b"m", b"")
    await node.kill()


@virtual_time
async def test_a_restart_before_the_split_was_flushed_splits_again(clock):
    node = await OneNode.started(clock)
    await node.call(put(b"z", b"1"))
    node.disk.runners["store"].gate.clear()
    node.parent.group.proposer.split(NEW, b"m")
    await node.until(lambda: node.parent.group.machine.key_range.children)
    assert applied(node.parent) < node.parent.group.machine.applied_slot
    node = await node.restarted()
    await node.until(lambda: NEW in node.replicas.hosted and node.child.has_own_store)
    assert await value_of(node, b"z") == b"1"
    await node.kill()


@virtual_time
async def test_a_restart_after_the_copy_opens_both_stores(clock):
    node = await has_split(clock)
    await node.call(put(b"z", b"2"))
    await node.until(lambda: applied(node.child) == node.child.group.machine.applied_slot)
    node = await node.restarted()
    assert node.child.has_own_store and not node.parent.group.applier.is_paused_at_split
    assert (await value_of(node, b"z"), await value_of(node, b"a")) == (b"2", b"1")
    await node.kill()


# Births that come again


@virtual_time
async def test_a_birth_that_comes_again_leaves_the_shard_as_it_is(clock):
    """The split is applied once more after a restart that went back to before it."""
    node = await has_split(clock)
    await node.call(put(b"z", b"2"))
    machine, store = node.child.group.machine, node.child.store
    await node.replicas._children.start(node.parent)
    assert (node.child.group.machine, node.child.store) == (machine, store)
    assert await value_of(node, b"z") == b"2"
    await node.kill()


@virtual_time
async def test_a_shard_whose_log_begins_later_is_not_begun_with_an_older_state(clock):
    """Its store is lost, and what followed on the split is truncated: it needs a snapshot."""
    node = await OneNode.started(clock)
    await ends_with_a_split(node)
    (birth,) = node.parent.group.machine.key_range.children
    applier = node.child.group.applier
    applier.lose()
    applier.base = birth.slot + 1
    await node.replicas._children.start(node.parent)
    assert node.child.group.lost
    applier.base = birth.slot
    await node.replicas._children.start(node.parent)
    assert not node.child.group.lost
    await node.kill()


@virtual_time
async def test_a_shard_is_not_begun_from_a_store_that_is_not_at_the_split(clock):
    node = await has_split(clock)
    node.child.group.applier.lose()
    await node.replicas._children.start(node.parent)
    assert node.child.group.lost
    await node.kill()


@virtual_time
async def test_a_store_keeps_the_new_shards_rows_for_as_long_as_that_may_be_begun_from_it_again(clock):
    node = await OneNode.started(clock)
    await node.call(put(b"z", b"1"))
    await ends_with_a_split(node)
    await clock.sleep(5.0)
    assert node.parent.store.get(b"z") is not None
    del node.parent.group.proposer.propose_empty  # its leader sees to an entry, though nobody writes
    await node.until(lambda: node.parent.store.get(b"z") is None)
    await node.kill()


@virtual_time
async def test_damage_that_is_met_as_a_shard_begins_does_not_end_the_node(clock):
    node = await OneNode.started(clock)
    node.parent.store.records = Mock(side_effect=DamagedStore("group 1", "a record is not what it was"))
    node.parent.group.proposer.split(NEW, b"m")
    await node.until(lambda: node.parent.group.lost)
    await clock.sleep(1.0)
    assert node.child.group.lost and not node.running.done()
    await node.kill()


@virtual_time
async def test_a_flusher_that_may_not_flush_lets_others_run(clock):
    """So it is where a failure in a split is about to end the node."""
    node = await OneNode.started(clock)
    flusher, flushes = node.parent.flusher, count()
    node.parent.group.applier.is_store_frozen, flusher._urgent_entries, flush = True, 1, flusher.flush

    async def counted():
        assert next(flushes) < 1000, "it spins"
        await flush()

    flusher.flush = counted
    await node.call(put(b"a", b"1"))
    await clock.sleep(1.0)
    assert not node.running.done()
    await node.kill()


@virtual_time
async def test_a_shard_is_not_begun_by_a_parent_that_has_lost_its_state(clock):
    node = await OneNode.started(clock)
    await ends_with_a_split(node)
    node.child.group.applier.lose()
    node.parent.group.applier.lose()
    await node.replicas._children.start(node.parent)
    assert node.child.group.lost
    await node.kill()


# A disk that fails


@virtual_time
async def test_a_store_that_was_closed_is_not_asked_for_its_size(clock):
    node = await has_split(clock)
    await node.kill()
    await node.replicas.close()
    assert node.parent.store_bytes == 0


@virtual_time
async def test_a_copy_that_fails_is_made_again_and_the_shard_served_meanwhile(clock):
    node = await has_split(clock, copied=False)
    node.copying.failures = [OSError(EIO, "input/output error")] * 3
    began = clock.now()
    node.copying.gate.set()
    await turns()
    assert await value_of(node, b"z") == b"1"
    await node.until(lambda: node.child.has_own_store)
    assert clock.now() - began >= 3 * COPY_RETRY_S
    await node.kill()


@virtual_time
async def test_damage_to_the_parents_store_costs_both_their_state_and_not_the_node(clock):
    node = await has_split(clock, copied=False)
    node.copying.failures = [DamagedStore("group 1", "a page is not what it was")]
    node.copying.gate.set()
    await node.until(lambda: node.child.group.lost)
    assert node.parent.group.lost and not node.child.has_own_store
    assert not node.running.done()
    await node.kill()


# Who waits, and who leads


class FakeChild:
    """Has a leader, or a store, once the test says so."""

    def __init__(self):
        self.group = self.replica = self.applier = self
        self.is_closed, self.base = False, 0
        self.leader = None
        self.has_own_store = False
        self.asked = 0

    def campaign(self):
        self.asked += 1


class FakeParent:
    def __init__(self, *, leads):
        self.group = self
        self.leads = leads


BIRTH = ChildShard(5, NEW, b"m", b"", 9)


def births(clock, children):
    async def host(birth):
        return children[birth.group]

    return ChildShards(host, clock)


@virtual_time
async def test_the_parents_leader_asks_for_votes_until_somebody_leads(clock):
    child = FakeChild()
    standing = asyncio.create_task(births(clock, {NEW: child}).elect(FakeParent(leads=True), BIRTH))
    await clock.sleep(2.5 * CAMPAIGN_INTERVAL_S)
    assert child.asked == 3 and not standing.done()
    child.leader = 2
    await standing
    assert child.asked == 3


@virtual_time
async def test_who_asks_in_vain_leaves_it_to_the_election_timeout(clock):
    child = FakeChild()
    await births(clock, {NEW: child}).elect(FakeParent(leads=True), BIRTH)
    assert child.asked == CAMPAIGNS_MAX


@virtual_time
async def test_who_does_not_lead_the_parent_does_not_ask(clock):
    child = FakeChild()
    await births(clock, {NEW: child}).elect(FakeParent(leads=False), BIRTH)
    assert child.asked == 0


@virtual_time
async def test_who_waits_for_stores_waits_for_the_last_of_them(clock):
    children = {NEW: FakeChild(), NEW + 1: FakeChild()}
    both = [BIRTH, BIRTH._replace(group=NEW + 1)]
    waiting = asyncio.create_task(births(clock, children).await_stores(both))
    await clock.sleep(10.0)
    children[NEW].has_own_store = True
    await clock.sleep(10.0)
    assert not waiting.done()
    children[NEW + 1].has_own_store = True
    await clock.sleep(1.5 * POLL_S)
    assert waiting.done()
