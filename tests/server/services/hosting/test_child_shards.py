"""A child shard serves immediately from its parent's store and later from its own, despite restarts and failures."""

import asyncio
from errno import EIO
from itertools import count
from unittest.mock import Mock

import pytest

from ostraka_server.replica.disk.store import DamagedStore
from ostraka_server.rules.machine import ChildShard
from ostraka_server.services.hosting.child_shards import (
    CAMPAIGN_INTERVAL_S,
    CAMPAIGNS_MAX,
    COPY_RETRY_S,
    POLL_S,
    ChildShards,
)
from ostraka_server.wire.entry_pb2 import Split
from tests.rigs.clocks import turns, virtual_time
from tests.rigs.node.hosted import NEW, HostedNode
from tests.server.replica.shard.calls import get, put


async def value_of(node, key):
    return (await node.call(get(key))).get.kv.value


async def has_split(clock, *, copied=True):
    """Return a node with the keys `a` and `z` in different shards. If `copied`, the child has its own store."""
    node = await HostedNode.started(clock)
    for key in (b"a", b"z"):
        await node.call(put(key, b"1"))
    if not copied:
        node.copying.gate.clear()
    await node.split()
    if copied:
        await node.until(lambda: node.child.has_own_store)
    return node


async def ends_with_a_split(node):
    """Make a split the last entry in the parent's log, and wait until the child has its own store."""
    node.parent.group.proposer.propose_empty = Mock()
    node.parent.group.proposer._propose(node.clock.now(), split=Split(group=NEW, at=b"m"))
    node.parent.wake()
    await node.until(lambda: NEW in node.replicas.hosted and node.child.has_own_store)


def applied(hosted):
    """Return the last slot that has been flushed to a group's store."""
    return hosted.store.state().applied_slot


# Without failures


@pytest.mark.deep
@virtual_time
async def test_child_serves_calls_before_it_has_its_own_store(clock):
    node = await has_split(clock, copied=False)
    assert await value_of(node, b"z") == b"1"
    await node.call(put(b"z", b"2"))
    await node.call(put(b"a", b"2"))
    assert (await value_of(node, b"z"), await value_of(node, b"a")) == (b"2", b"2")
    assert not node.child.has_own_store
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_parent_store_is_frozen_at_the_split_until_it_is_copied(clock):
    node = await has_split(clock, copied=False)
    (child_shard,) = node.parent.group.machine.key_range.children
    await node.call(put(b"a", b"2"))
    await clock.sleep(5.0)
    assert applied(node.parent) == child_shard.slot
    assert node.parent.group.machine.applied_slot > child_shard.slot
    node.copying.gate.set()
    await node.until(lambda: applied(node.parent) == node.parent.group.machine.applied_slot)
    assert node.child.has_own_store and node.child.store.installed_slot() == child_shard.slot
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_writes_during_the_copy_reach_the_store_of_the_child(clock):
    node = await has_split(clock, copied=False)
    await node.call(put(b"z", b"2"))
    node.copying.gate.set()
    await node.until(lambda: node.child.has_own_store and applied(node.child) == node.child.group.machine.applied_slot)
    assert node.child.store.get(b"z").value == b"2"
    assert (await value_of(node, b"z")) == b"2"
    await node.until(lambda: node.parent.store.get(b"z") is None and node.child.store.get(b"a") is None)
    await node.kill()


# Restarts


@pytest.mark.deep
@virtual_time
async def test_restart_before_the_copy_recreates_the_child_with_all_its_writes(clock):
    node = await has_split(clock, copied=False)
    await node.call(put(b"z", b"2"))
    await node.call(put(b"a", b"2"))
    node = await node.restarted()
    await node.until(lambda: node.child.has_own_store)
    assert (await value_of(node, b"z"), await value_of(node, b"a")) == (b"2", b"2")
    assert node.child.group.machine.key_range.range == (b"m", b"")
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_a_restart_before_the_split_was_flushed_splits_again(clock):
    node = await HostedNode.started(clock)
    await node.call(put(b"z", b"1"))
    node.disk.runners["store"].gate.clear()
    node.parent.group.proposer.split(NEW, b"m")
    await node.until(lambda: node.parent.group.machine.key_range.children)
    assert applied(node.parent) < node.parent.group.machine.applied_slot
    node = await node.restarted()
    await node.until(lambda: NEW in node.replicas.hosted and node.child.has_own_store)
    assert await value_of(node, b"z") == b"1"
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_a_restart_after_the_copy_opens_both_stores(clock):
    node = await has_split(clock)
    await node.call(put(b"z", b"2"))
    await node.until(lambda: applied(node.child) == node.child.group.machine.applied_slot)
    node = await node.restarted()
    assert node.child.has_own_store and not node.parent.group.applier.is_paused_at_split
    assert (await value_of(node, b"z"), await value_of(node, b"a")) == (b"2", b"1")
    await node.kill()


# Splits that are applied again


@virtual_time
async def test_repeated_split_leaves_the_child_unchanged(clock):
    """This happens when a restart reverts the parent to a state before the split."""
    node = await has_split(clock)
    await node.call(put(b"z", b"2"))
    machine, store = node.child.group.machine, node.child.store
    await node.replicas._children.start(node.parent)
    assert (node.child.group.machine, node.child.store) == (machine, store)
    assert await value_of(node, b"z") == b"2"
    await node.kill()


@virtual_time
async def test_child_is_not_started_from_a_state_older_than_its_log(clock):
    """Its store is lost and the entries after the split are truncated, so it needs a snapshot."""
    node = await HostedNode.started(clock)
    await ends_with_a_split(node)
    (child_shard,) = node.parent.group.machine.key_range.children
    applier = node.child.group.applier
    applier.lose()
    applier.base = child_shard.slot + 1
    await node.replicas._children.start(node.parent)
    assert not node.child.group.has_state
    applier.base = child_shard.slot
    await node.replicas._children.start(node.parent)
    assert node.child.group.has_state
    await node.kill()


@virtual_time
async def test_an_old_record_of_a_split_does_not_truncate_a_child_that_a_recovery_has_frozen(clock):
    node = await HostedNode.started(clock)
    await node.replicas.freeze(NEW, 1002)
    await node.replicas.host_all([ChildShard(9, NEW, b"m", b"", 4)])
    assert node.replicas.log.state(NEW).base == 0
    await node.kill()


@virtual_time
async def test_child_is_not_started_from_a_store_that_has_passed_the_split(clock):
    node = await has_split(clock)
    node.child.group.applier.lose()
    await node.replicas._children.start(node.parent)
    assert not node.child.group.has_state
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_parent_keeps_the_rows_of_the_child_while_it_may_have_to_recreate_it(clock):
    node = await HostedNode.started(clock)
    await node.call(put(b"z", b"1"))
    await ends_with_a_split(node)
    await clock.sleep(5.0)
    assert node.parent.store.get(b"z") is not None
    del node.parent.group.proposer.propose_empty  # The leader proposes an empty entry, although no client writes.
    await node.until(lambda: node.parent.store.get(b"z") is None)
    await node.kill()


@virtual_time
async def test_damage_found_while_starting_a_child_does_not_stop_the_node(clock):
    node = await HostedNode.started(clock)
    node.parent.store.records = Mock(side_effect=DamagedStore("group 1", "a record is not what it was"))
    node.parent.group.proposer.split(NEW, b"m")
    await node.until(lambda: not node.parent.group.has_state)
    await clock.sleep(1.0)
    assert not node.child.group.has_state and not node.running.done()
    await node.kill()


@virtual_time
async def test_frozen_flusher_does_not_block_the_event_loop(clock):
    """The flusher is in this state when a failed split is about to stop the node."""
    node = await HostedNode.started(clock)
    flusher, flushes = node.parent.flusher, count()
    node.parent.group.applier.is_store_frozen, flusher._urgent_entries, flush = True, 1, flusher.flush

    async def counted():
        assert next(flushes) < 1000, "the flusher is in a busy loop"
        await flush()

    flusher.flush = counted
    await node.call(put(b"a", b"1"))
    await clock.sleep(1.0)
    assert not node.running.done()
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_child_is_not_started_by_a_parent_that_has_lost_its_state(clock):
    node = await HostedNode.started(clock)
    await ends_with_a_split(node)
    node.child.group.applier.lose()
    node.parent.group.applier.lose()
    await node.replicas._children.start(node.parent)
    assert not node.child.group.has_state
    await node.kill()


# Disk failures


@pytest.mark.deep
@virtual_time
async def test_size_of_a_closed_store_is_not_queried(clock):
    node = await has_split(clock)
    await node.kill()
    await node.replicas.close()
    assert node.parent.store_bytes == 0


@pytest.mark.deep
@virtual_time
async def test_failed_copy_is_retried_while_the_child_keeps_serving(clock):
    node = await has_split(clock, copied=False)
    node.copying.failures = [OSError(EIO, "input/output error")] * 3
    began = clock.now()
    node.copying.gate.set()
    await turns()
    assert await value_of(node, b"z") == b"1"
    await node.until(lambda: node.child.has_own_store)
    assert clock.now() - began >= 3 * COPY_RETRY_S
    await node.kill()


@pytest.mark.deep
@virtual_time
async def test_damaged_parent_store_loses_both_states_but_does_not_stop_the_node(clock):
    node = await has_split(clock, copied=False)
    node.copying.failures = [DamagedStore("group 1", "a page is not what it was")]
    node.copying.gate.set()
    await node.until(lambda: not node.child.group.has_state)
    assert not node.parent.group.has_state and not node.child.has_own_store
    assert not node.running.done()
    await node.kill()


# Elections, and waiting for stores


class FakeChild:
    """A child shard whose leader and store the test controls."""

    def __init__(self):
        self.group = self.replica = self.applier = self
        self.is_closed, self.base = False, 0
        self.leader = None
        self.has_own_store = False
        self.campaigns = 0

    def campaign(self):
        self.campaigns += 1

    def note_last_leader(self, leader):
        self.last_leader = leader


class FakeParent:
    def __init__(self, *, leads):
        self.group = self
        self.leads = leads
        self.last_leader = 1


CHILD = ChildShard(5, NEW, b"m", b"", 9)


def child_shards(clock, children):
    async def host(child_shard):
        return children[child_shard.group]

    return ChildShards(host, clock)


@virtual_time
async def test_leader_of_the_parent_campaigns_until_the_child_has_a_leader(clock):
    child = FakeChild()
    electing = asyncio.create_task(child_shards(clock, {NEW: child}).elect(FakeParent(leads=True), CHILD))
    await clock.sleep(2.5 * CAMPAIGN_INTERVAL_S)
    assert child.campaigns == 3 and not electing.done()
    child.leader = 2
    await electing
    assert child.campaigns == 3


@virtual_time
async def test_campaigns_stop_at_the_limit_and_leave_it_to_the_election_timeout(clock):
    child = FakeChild()
    await child_shards(clock, {NEW: child}).elect(FakeParent(leads=True), CHILD)
    assert child.campaigns == CAMPAIGNS_MAX


@virtual_time
async def test_follower_of_the_parent_does_not_campaign(clock):
    child = FakeChild()
    await child_shards(clock, {NEW: child}).elect(FakeParent(leads=False), CHILD)
    assert (child.campaigns, child.last_leader) == (0, 1)


@virtual_time
async def test_waiting_for_stores_ends_when_the_last_child_has_one(clock):
    children = {NEW: FakeChild(), NEW + 1: FakeChild()}
    both = [CHILD, CHILD._replace(group=NEW + 1)]
    waiting = asyncio.create_task(child_shards(clock, children).await_stores(both))
    await clock.sleep(10.0)
    children[NEW].has_own_store = True
    await clock.sleep(10.0)
    assert not waiting.done()
    children[NEW + 1].has_own_store = True
    await clock.sleep(1.5 * POLL_S)
    assert waiting.done()
