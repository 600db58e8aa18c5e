"""A node copies the shards that name it, enters epochs only with their state, and routes by notices meanwhile."""

from unittest.mock import patch

import pytest

from ostraka_server.replica.shard.snapshots.messages import WantSnapshot
from ostraka_server.replica.shard.snapshots.sink import SnapshotSink
from ostraka_server.replica.shard.snapshots.source import KEPT_S
from ostraka_server.rules.paxos.messages import Fetch
from tests.rigs.clocks import virtual_time
from tests.server.replica.shard.calls import get, local_get, put
from tests.server.services.hosting.nodes import started
from tests.server.services.hosting.progress import has_caught_up


@pytest.mark.deep
@virtual_time
async def test_a_new_node_copies_only_the_shards_that_name_it_once_and_from_their_leaders(clock):
    async with started(clock) as nodes:
        await nodes.leader().call(put(b"z", b"1"))
        for parent, child, at in ((1, 2, b"m"), (2, 3, b"t"), (1, 4, b"c")):
            await nodes.split(parent, child, at)
        await clock.sleep(1.0)
        new = await nodes.admit(4)
        await clock.sleep(3.0)
        assert has_caught_up(nodes, new, [])
        leaders = {nodes.leader(number).record.id for number in (0, 3)}
        await nodes.move((1, 2, 3, 4), group=3)
        await nodes.until(lambda: has_caught_up(nodes, new, [3]), within_s=3.0)
        assert new.group(3).machine.get(b"z").value == b"1"
        assert [hosted.sink.installed for hosted in new.replicas.hosted.values()] == [1, 1]
        assert {to % 100 for to, message in new.sent if isinstance(message, WantSnapshot)} == leaders


@pytest.mark.deep
@virtual_time
async def test_a_node_without_state_knows_the_layout_voters_and_leaders_and_fetches_nothing(clock):
    async with started(clock) as nodes:
        await nodes.split(1, 2, b"m")
        await nodes.move((1, 2))
        new = await nodes.admit(4)
        new.disk.runners["snapshot"].gate.clear()
        await clock.sleep(3.0)
        table = new.replicas.local.table
        assert all(not group.has_state for group in new.replicas.groups.values())
        assert table.layout == nodes[1].replicas.local.table.layout
        for number in (0, 1, 2):
            assert table.descriptor(number).leader == nodes.leader(number).record.name
        assert (table.descriptor(1).epoch, table.descriptor(1).replicas) == (2, ("n1", "n2"))
        assert not any(isinstance(message, Fetch) for _, message in new.sent)

        await nodes.leader().kill()
        await nodes.until(lambda: table.leader_of(1) is None)


@virtual_time
async def test_a_former_voter_forwards_even_serializable_reads(clock):
    async with started(clock, founders=1) as nodes:
        await nodes.admit(2)
        await nodes.move((2,))
        former = nodes[1]
        await nodes.until(lambda: former.replicas.local.table.leader_of(1) == "n2")
        for command in (get(), local_get(), put()):
            former.gateway.submit(command.SerializeToString(), 1000, lambda reply: None)
        assert former.gateway.forwarded_calls == 3


@pytest.mark.deep
@virtual_time
async def test_a_child_starts_with_its_parents_voters_and_a_learner_of_the_parent_does_not_create_it(clock):
    async with started(clock) as nodes:
        voter, learner = await nodes.admit(4), await nodes.admit(5)
        await nodes.move((1, 2, 4))
        nodes.request((1, 2, 5, 4, 3), epoch=2)
        await nodes[3].kill()  # The move cannot complete without this node.
        await nodes.until(lambda: has_caught_up(nodes, learner, [1]))
        await nodes.split(1, 2, b"m")
        await nodes.leader().call(put(b"a", b"1"))
        await nodes.until(lambda: has_caught_up(nodes, voter, [1, 2]) and has_caught_up(nodes, learner, [1]))
        assert {node.record.id: node.group(2).replica.epoch for node in nodes.hosts(2)} == {1: 2, 2: 2, 4: 2}


@pytest.mark.deep
@virtual_time
async def test_a_child_enters_the_next_epoch_only_once_it_has_its_own_store(clock):
    async with started(clock) as nodes:
        slow = next(node for node in nodes.values() if node is not nodes.leader())
        slow.disk.runners["snapshot"].gate.clear()
        await nodes.split(1, 2, b"m")
        await nodes.admit(4)
        await nodes.move((nodes.leader().record.id, slow.record.id, 4), group=2)
        await nodes.until(lambda: slow.group(2).machine.configuration is not None)
        await clock.sleep(1.0)
        assert slow.group(2).replica.epoch == 1
        slow.disk.runners["snapshot"].gate.set()
        await nodes.until(lambda: slow.group(2).replica.epoch == 2, within_s=0.05)


async def waits_for_child_store(nodes, node):
    """Delete a node's stores of shard 2 and its child 3, and return whether 2 waits for the snapshot of 3."""
    await nodes.until(lambda: has_caught_up(nodes, node, node.shards) and {2, 3} <= {*node.shards})
    await nodes.clock.sleep(2 * KEPT_S)  # A snapshot from before the split must not be offered again.
    shards = node.shards
    await node.kill()
    del node.disk.factories[2], node.disk.factories[3]
    receive = SnapshotSink.receive
    with patch.object(SnapshotSink, "receive", lambda sink, *message: sink._group.id == 3 or receive(sink, *message)):
        await node.start()
        await nodes.clock.sleep(5.0)
        assert node.replicas.hosted[2].sink.received_bytes and not node.group(3).has_state
        waits = not node.group(2).has_state
    await nodes.until(lambda: has_caught_up(nodes, node, shards))
    return waits


@pytest.mark.deep
@virtual_time
async def test_an_empty_parent_waits_for_its_childs_store_only_on_a_first_voter_of_that_child(clock):
    for number, waits in ((3, True), (4, False)):
        async with started(clock) as nodes:
            await nodes.admit(4)
            await nodes.split(1, 2, b"m")
            await nodes.split(2, 3, b"t")
            for group in (2, 3):
                await nodes.move((1, 3, 4), group)
            assert await waits_for_child_store(nodes, nodes[number]) == waits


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
