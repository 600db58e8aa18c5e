"""A node deletes a replica once the shard no longer needs it, and its tombstone keeps later replicas safe."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from ostraka_server.replica.shard.snapshots.messages import WantSnapshot
from ostraka_server.rules.paxos.messages import Heartbeat
from ostraka_server.services.hosting.assignments import LEARNER_KEPT_S
from ostraka_server.wire.membership_pb2 import Notices
from tests.rigs.clocks import virtual_time
from tests.rigs.node.hosted import CONFIG
from tests.server.replica.shard.calls import get, put
from tests.server.services.hosting.nodes import started
from tests.server.services.hosting.progress import has_caught_up


def follower(nodes):
    return next(node for node in nodes.hosts() if node is not nodes.leader())


async def replace_follower(nodes):
    """Move the first shard from one of its followers to a new node. Return the follower and the new voters."""
    former = follower(nodes)
    await nodes.admit(4)
    voters = sorted(nodes.keys() - {former.record.id})
    await nodes.move(voters)
    return former, voters


@pytest.mark.deep
@virtual_time
async def test_a_former_voter_keeps_only_a_tombstone_and_gets_no_heartbeats_even_after_a_restart(clock):
    async with started(clock) as nodes:
        await nodes.leader().call(put())
        former, _ = await replace_follower(nodes)
        await nodes.until(lambda: not former.stores, within_s=1.0)
        promised, decided_through, base = tombstone = former.replicas.log.state(1)
        assert (promised.epoch, decided_through) == (2, base)
        assert nodes.leader().group().replica.configuration.began < base <= nodes.leader().notice().decided_through

        await former.kill()
        await former.start()
        assert former.shards == []
        await clock.sleep(1.0)
        nodes.leader().sent.clear()
        await clock.sleep(5.0)
        assert (former.shards, former.stores, former.replicas.log.state(1)) == ([], [], tombstone)
        assert former.record.id not in {to for to, message in nodes.leader().sent if isinstance(message, Heartbeat)}
        assert former.replicas.local.table.leader_of(1) == nodes.leader().record.name


@pytest.mark.deep
@virtual_time
async def test_a_former_voter_keeps_its_store_until_the_next_epoch_has_decided_an_entry(clock):
    async with started(clock, founders=1) as nodes:
        for number in (2, 3):
            await nodes.admit(number)
        nodes.drops = lambda sender, receiver: nodes[1] not in (sender, receiver)
        nodes.request((2, 3))
        await nodes.until(lambda: nodes[1].notice().epoch == 2)
        await clock.sleep(2 * LEARNER_KEPT_S)
        assert nodes[1].stores == [1]
        nodes.drops = lambda sender, receiver: False
        await nodes.until(lambda: not nodes[1].stores)


@pytest.mark.deep
@virtual_time
async def test_a_shard_moves_away_and_back_without_losing_a_write(clock):
    async with started(clock, founders=1) as nodes:
        await nodes.admit(2)
        for count in range(20):
            await nodes.leader().call(put(b"%d" % count, b"v"))
            await nodes.move((2 - count % 2,))
            await clock.sleep(count % 3 / 10)  # The next move meets different stages of the deletion.
        assert all([(await nodes.leader().call(get(b"%d" % count))).get.kv.value == b"v" for count in range(20)])
        await nodes.until(lambda: (nodes[1].stores, nodes[2].stores) == ([1], []))


@pytest.mark.deep
@virtual_time
async def test_the_learner_of_an_abandoned_move_is_deleted_after_a_minute(clock):
    async with started(clock) as nodes:
        learner, _ = await nodes.admit(4), await (await nodes.admit(5)).kill()
        nodes.request((1, 4, 5))
        await nodes.until(lambda: has_caught_up(nodes, learner, [1]))
        await clock.sleep(2 * LEARNER_KEPT_S)
        nodes.moves = []
        await clock.sleep(LEARNER_KEPT_S - 2.0)
        assert learner.stores == [1]
        await nodes.until(lambda: not learner.stores, within_s=4.0)
        await learner.kill()
        await learner.start()
        assert learner.shards == []


@pytest.mark.deep
@virtual_time
async def test_outdated_notices_neither_reopen_a_deleted_replica_nor_delete_a_voter(clock):
    async with started(clock) as nodes:
        first_leader, naming = nodes.leader(), nodes.leader().replicas.notices()
        former, voters = await replace_follower(nodes)
        await nodes.until(lambda: not former.stores)
        second_leader, omitting = nodes.leader(), nodes.leader().replicas.notices()

        async def deliver_only(sender, notices):
            post, former.board.post = former.board.post, lambda node, notices: None
            for node in nodes:
                post(node, notices if node == sender.record.id else Notices())
            await clock.sleep(3.0)
            former.board.post = post

        await deliver_only(first_leader, naming)
        assert former.shards == []
        await nodes.move((*voters, former.record.id))
        await clock.sleep(2 * LEARNER_KEPT_S)
        await deliver_only(second_leader, omitting)
        assert former.stores == [1]


@pytest.mark.deep
@virtual_time
async def test_a_replica_that_is_being_deleted_is_not_made_a_voter(clock):
    async with started(clock) as nodes:
        former = follower(nodes)
        others = sorted(nodes.keys() - {former.record.id})
        post, former.board.post = former.board.post, lambda node, notices: None  # It may still get a releasing notice.
        await nodes.move(others)
        nodes.request((1, 2, 3), epoch=2)
        await clock.sleep(3.0)
        assert nodes.leader().notice().move_waits_for == f"node {former.record.name} to confirm that it keeps its copy"
        former.board.post = post
        await nodes.move((1, 2, 3))


@pytest.mark.deep
@virtual_time
async def test_the_calls_of_a_deleted_replica_are_sent_to_the_leader(clock):
    async with started(clock) as nodes:
        former = follower(nodes)
        nodes.drops = lambda sender, receiver: receiver is former
        former.group().replica._timer.due_at = float("inf")
        reading = asyncio.create_task(former.call(get()))
        await nodes.move(sorted(nodes.keys() - {former.record.id}))
        await nodes.until(lambda: former.others.forwarded, within_s=1.0)
        assert (former.shards, former.others.forwarded[0].node) == ([], nodes.leader().record.name)
        reading.cancel()


@pytest.mark.deep
@pytest.mark.parametrize("kept", [[], [1], [2], [1, 2]], ids=str)
def test_a_node_that_missed_a_split_and_the_moves_of_both_halves_has_exactly_the_shards_that_name_it(kept):
    async def scenario(clock):
        async with started(clock) as nodes:
            await nodes[3].kill()
            await nodes.admit(4)
            await nodes.until(nodes.leader)
            await nodes.split(1, 2, b"m")
            for group in (1, 2):
                await nodes.move((1, 2, 4, 3) if group in kept else (1, 2, 4), group)
            await nodes[3].start()
            await nodes.until(lambda: has_caught_up(nodes, nodes[3], kept) and nodes[3].stores == kept)
            await clock.sleep(5.0)
            assert nodes[3].stores == kept
            assert nodes[3].replicas.local.table.layout == nodes[1].replicas.local.table.layout

    virtual_time(scenario)()


@pytest.mark.deep
@virtual_time
async def test_a_parent_that_returns_does_not_create_its_deleted_child_again(clock):
    async with started(clock) as nodes:
        await nodes.split(1, 2, b"m")
        for group in (2, 1):
            await nodes.move((1, 2), group)
        await nodes.until(lambda: not nodes[3].stores)
        nodes[3].sent.clear()
        await nodes.move((1, 2, 3))
        await clock.sleep(3.0)
        assert (nodes[3].shards, nodes[3].stores) == ([1], [1])
        assert sum(isinstance(message, WantSnapshot) for _, message in nodes[3].sent) <= 2


@pytest.mark.deep
@virtual_time
async def test_a_parent_is_not_deleted_while_its_child_uses_its_store(clock):
    async with started(clock) as nodes:
        slow = follower(nodes)
        (copying := slow.disk.runners["snapshot"].gate).clear()
        await nodes.split(1, 2, b"m")
        await nodes.move(sorted(nodes.keys() - {slow.record.id}))
        await clock.sleep(5.0)
        assert slow.shards == [1, 2] and slow.group(2).applier.borrows_store
        copying.set()
        await nodes.until(lambda: has_caught_up(nodes, slow, [2]) and slow.stores == [2])


@pytest.mark.deep
@virtual_time
async def test_a_child_that_cannot_be_copied_is_deleted_once_it_has_moved_away(clock):
    async with started(clock) as nodes:
        full = follower(nodes)
        full.replicas.reserve.has_room = lambda size: False
        await nodes.split(1, 2, b"m")
        await nodes.until(full.replicas.lacks_space)
        await nodes.move(sorted(nodes.keys() - {full.record.id}), group=2)
        await nodes.until(lambda: has_caught_up(nodes, full, [1]) and not full.replicas.lacks_space())


@pytest.mark.deep
@virtual_time
async def test_a_parent_moves_after_its_child_has_left_all_of_its_voters(clock):
    async with started(clock, founders=1) as nodes:
        await nodes.admit(2)
        await nodes.split(1, 2, b"m")
        await nodes.move((2,), group=2)
        await nodes.until(lambda: nodes[1].stores == [1])
        await nodes.move((2,))
        await nodes.until(lambda: (nodes[1].stores, nodes[2].stores) == ([], [1, 2]))


@pytest.mark.deep
@virtual_time
async def test_a_divergence_is_no_longer_reported_once_its_replica_is_deleted(clock):
    async with started(clock) as nodes:
        leader, diverged = nodes.leader(), follower(nodes)
        check = leader.replicas.digest_checks[1]
        for node in nodes.values():
            check.add(node.record.name, 1, b"wrong" if node is diverged else b"right", clock.now())
        assert list(check.mismatches) == [diverged.record.name]
        await nodes.move(sorted(nodes.keys() - {diverged.record.id}))
        await nodes.until(lambda: not diverged.stores)
        await clock.sleep(1.0)
        check.compare(clock.now())
        assert not check.mismatches and diverged.record.name not in check.nodes


@pytest.mark.deep
@virtual_time
async def test_a_move_back_takes_one_snapshot_and_does_not_wait_for_the_periodic_flush(clock):
    async with started(clock, founders=1) as nodes:
        with patch(
            "tests.server.services.hosting.nodes.CONFIG",
            replace(CONFIG, store=replace(CONFIG.store, flush_interval_ms=10_000)),
        ):
            await nodes.admit(2)
        await nodes.move((2,))
        await nodes.until(lambda: not nodes[1].stores)
        hosted, began = nodes[2].replicas.hosted[1], clock.now()
        assert hosted.group.machine.unflushed_entries
        await nodes.move((1,))
        assert (hosted.source.taken, clock.now() - began < 1.0) == (1, True)


@pytest.mark.deep
@virtual_time
async def test_the_tombstone_of_a_learner_has_a_promise_even_if_no_leader_has_reached_it(clock):
    async with started(clock) as nodes:
        learner = await nodes.admit(4)
        nodes.drops = lambda sender, receiver: learner in (sender, receiver)
        nodes.request((1, 2, 4))
        await nodes.until(lambda: learner.shards)
        nodes.moves = []
        await nodes.until(lambda: not learner.stores, within_s=2 * LEARNER_KEPT_S)
        assert learner.replicas.log.state(1).promised.epoch == 1
