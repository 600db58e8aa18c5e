"""A node that has joined copies every shard, enters epochs only with their state, and routes by notices meanwhile."""

from __future__ import annotations

from unittest.mock import patch

from ostraka_server.paxos.messages import Fetch
from ostraka_server.shard.snapshots.messages import WantSnapshot
from ostraka_server.shard.snapshots.source import KEPT_S
from tests.client.virtual_time import virtual_time
from tests.hosting.nodes import started
from tests.shard.asking import get, local_get, put


async def split(nodes, parent, child, at):
    assert nodes.leader(parent).group(parent).proposer.split(child, at)
    await nodes.until(lambda: nodes.leader(child) and nodes.leader(child).group(child).has_own_store)


def has_caught_up(nodes, node):
    groups = nodes[1].replicas.groups
    return groups.keys() == node.replicas.groups.keys() and all(
        node.group(number).has_own_store and node.group(number).machine.digest == group.machine.digest
        for number, group in groups.items()
    )


@virtual_time
async def test_a_new_node_copies_each_shard_once_and_from_its_leader(clock):
    async with started(clock) as nodes:
        await nodes.leader().call(put(b"z", b"1"))
        for parent, child, at in ((1, 2, b"m"), (2, 3, b"t"), (1, 4, b"c")):
            await split(nodes, parent, child, at)
        await clock.sleep(1.0)
        new = await nodes.admit(4)
        await nodes.until(lambda: has_caught_up(nodes, new), within_s=3.0)
        assert new.group(3).machine.get(b"z").value == b"1"
        assert [hosted.sink.installed for hosted in new.replicas.hosted.values()] == [1] * 5
        sources = {to % 100 for to, message in new.sent if isinstance(message, WantSnapshot)}
        assert sources == {nodes.leader(number).record.id for number in range(5)}


@virtual_time
async def test_a_node_without_state_knows_the_layout_voters_and_leaders_and_fetches_nothing(clock):
    async with started(clock) as nodes:
        await split(nodes, 1, 2, b"m")
        await nodes.move((1, 2))
        new = await nodes.admit(4)
        new.disk.runners["snapshot"].gate.clear()
        await clock.sleep(3.0)
        table = new.replicas.local.table
        assert all(group.lost for group in new.replicas.groups.values())
        assert table.layout == nodes[1].replicas.local.table.layout
        for number in (0, 1, 2):
            assert table.descriptor(number).leader == nodes.leader(number).record.name
        assert (table.descriptor(1).epoch, table.descriptor(1).replicas) == (2, ("n1", "n2"))
        assert not any(isinstance(message, Fetch) for _, message in new.sent)

        await nodes.leader().kill()
        await nodes.until(lambda: table.leader_of(1) is None)


@virtual_time
async def test_a_learner_forwards_even_serializable_reads(clock):
    async with started(clock, founders=1) as nodes:
        await nodes.admit(2)
        await nodes.move((2,))
        former = nodes[1]
        await nodes.until(lambda: former.group().leader_node == "n2")
        for command in (get(), local_get(), put()):
            former.gateway.submit(command.SerializeToString(), 1000, lambda reply: None)
        assert former.gateway.forwarded_calls == 3


@virtual_time
async def test_a_child_starts_with_its_parents_voters_and_a_learner_gets_it_as_a_learner(clock):
    async with started(clock) as nodes:
        new = await nodes.admit(4)
        await nodes.move((1, 2, 4))
        await split(nodes, 1, 2, b"m")
        await nodes.until(lambda: has_caught_up(nodes, nodes[3]) and has_caught_up(nodes, new))
        assert [node.group(2).replica.is_voter for node in nodes.values()] == [True, True, False, True]
        assert {node.group(2).replica.epoch for node in nodes.values()} == {2}


@virtual_time
async def test_a_child_enters_the_next_epoch_only_once_it_has_its_own_store(clock):
    async with started(clock) as nodes:
        slow = next(node for node in nodes.values() if node is not nodes.leader())
        slow.disk.runners["snapshot"].gate.clear()
        await split(nodes, 1, 2, b"m")
        await nodes.admit(4)
        await nodes.move((nodes.leader().record.id, slow.record.id, 4), group=2)
        await nodes.until(lambda: slow.group(2).machine.configuration is not None)
        await clock.sleep(1.0)
        assert slow.group(2).replica.epoch == 1
        slow.disk.runners["snapshot"].gate.set()
        await nodes.until(lambda: slow.group(2).replica.epoch == 2, within_s=0.05)


async def waits_for_child_store(nodes, node):
    """Split shard 3 from shard 2, delete both stores of a node, and return whether 2 waits for the snapshot of 3."""
    await split(nodes, 2, 3, b"t")
    await nodes.until(lambda: has_caught_up(nodes, node))
    await nodes.clock.sleep(2 * KEPT_S)  # A snapshot from before the split must not be offered again.
    await node.kill()
    del node.disk.factories[2], node.disk.factories[3]
    await node.start()
    with patch.object(node.replicas.hosted[3].sink, "receive"):
        await nodes.clock.sleep(5.0)
        assert node.replicas.hosted[2].sink.received_bytes and node.group(3).lost
        waits = node.group(2).lost
    await nodes.until(lambda: has_caught_up(nodes, node))
    return waits


@virtual_time
async def test_an_empty_parent_waits_for_its_childs_store_on_a_founder_but_not_on_a_learner(clock):
    for number, waits in ((3, True), (4, False)):
        async with started(clock) as nodes:
            await nodes.admit(4)
            await split(nodes, 1, 2, b"m")
            assert await waits_for_child_store(nodes, nodes[number]) == waits


@virtual_time
async def test_after_a_move_an_empty_parent_waits_only_on_the_first_voters_of_its_child(clock):
    for number, waits in ((3, False), (4, True)):
        async with started(clock) as nodes:
            await nodes.admit(4)
            await split(nodes, 1, 2, b"m")
            await nodes.move((1, 2, 4), group=2)
            assert await waits_for_child_store(nodes, nodes[number]) == waits


@virtual_time
async def test_a_node_that_was_down_catches_up_across_seals_and_splits(clock):
    async with started(clock) as nodes:
        await nodes[3].kill()
        await nodes.admit(4)
        await nodes.until(nodes.leader)
        await nodes.move((1, 2, 4))
        await split(nodes, 1, 2, b"m")
        await nodes.move((1, 4), group=2)
        await nodes.move((1, 2))
        await nodes[3].start()
        await nodes.until(lambda: has_caught_up(nodes, nodes[3]))
        assert [nodes[3].group(number).replica.epoch for number in (0, 1, 2)] == [1, 3, 3]


@virtual_time
async def test_a_replica_that_restarts_with_a_decided_seal_in_its_log_is_sealed_until_it_applies_it(clock):
    async with started(clock, founders=1) as nodes:
        node, group = nodes[1], nodes[1].group()
        group.applier.is_paused_at_split = True  # This keeps it from applying.
        assert group.proposer.seal({1: "n1"})
        await nodes.until(lambda: group.replica.is_sealed)
        await node.kill()
        node.replicas.log.close()  # This writes the last decided slot.
        await node.start()
        assert node.group().replica.is_sealed
        await nodes.until(nodes.leader)
        assert node.group().replica.epoch == 2
