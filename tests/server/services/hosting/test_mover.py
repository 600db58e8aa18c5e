"""A leader ends its epoch when that is requested and safe, and explains what it waits for until then."""

import asyncio
from dataclasses import replace

import pytest

from ostraka_server.rules.membership.directory import State
from ostraka_server.rules.paxos.messages import TakeOver
from tests.rigs.clocks import virtual_time
from tests.server.replica.shard.calls import get, put
from tests.server.services.hosting.nodes import started

CHILD = 5


async def obstacle(nodes, group=1):
    """Return what the leader reports after a long wait, in which the epoch must not have ended."""
    epoch = nodes.leader(group).group(group).replica.epoch
    await nodes.clock.sleep(5.0)
    notice = nodes.leader(group).notice(group)
    assert (notice.epoch, notice.serving) == (epoch, True)
    assert nodes.leader(group).group(group).replica.has_room, "proposals must not stay paused"
    return notice.move_waits_for


def followers(nodes):
    return [number for number in (1, 2, 3) if nodes[number] is not nodes.leader()]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("founders", "voters"),
    [(3, (1, 2, 4)), (3, (1, 3, 4)), (3, (2, 3, 4)), (3, (4, 5, 6)), (1, (1, 4, 5)), (1, (4,))],
    ids=str,
)
@pytest.mark.parametrize("group", [0, 1])
def test_a_group_moves_to_any_voters_and_is_without_a_leader_only_briefly(founders, voters, group):
    async def scenario(clock):
        async with started(clock, founders) as nodes:
            await nodes.leader().call(put(b"k", b"v"))
            for number in set(voters) - nodes.keys():
                await nodes.admit(number)
            moving, paused_s = asyncio.create_task(nodes.move(voters, group)), 0.0
            while not moving.done():
                await clock.sleep(0.01)
                paused_s += 0.0 if (leader := nodes.leader(group)) and leader.group(group).replica.has_room else 0.01
            await moving
            assert paused_s < 0.25
            await nodes.until(lambda: all(node.notice(group).epoch == 2 for node in nodes.hosts(group)))
            assert {node.record.id for node in nodes.hosts(group) if node.group(group).replica.is_voter} == set(voters)
            assert (await nodes.leader().call(get(b"k"))).get.kv.value == b"v"
            await clock.sleep(1.0)
            notices = [node.notice(group) for node in nodes.hosts(group)]
            assert [(each.epoch, each.move_waits_for) for each in notices] == [(2, "")] * len(
                voters if group else nodes
            )

    virtual_time(scenario)()


@pytest.mark.deep
@virtual_time
async def test_a_leader_that_is_removed_first_transfers_to_a_voter_that_stays(clock):
    async with started(clock) as nodes:
        leader, staying = nodes.leader(), followers(nodes)
        await nodes.admit(4)
        await nodes.move((*staying, 4))
        (target,) = [to for to, message in leader.sent if isinstance(message, TakeOver)]
        assert target in staying


@pytest.mark.deep
@virtual_time
async def test_a_node_that_lost_its_disk_is_replaced_under_its_name(clock):
    async with started(clock) as nodes:
        wiped, other = followers(nodes)
        await nodes[wiped].kill()
        successor = await nodes.admit(4, name=f"n{wiped}")
        await nodes.move((nodes.leader().record.id, other, 4))
        await nodes[other].kill()
        assert (await nodes.leader().call(put())).HasField("put")
        assert successor.replicas.driver.rejected_messages == 0, "messages for the former node must not be sent"


@pytest.mark.deep
@virtual_time
async def test_a_move_waits_for_the_new_voter_to_respond_to_have_a_store_and_to_catch_up(clock):
    async with started(clock) as nodes:
        new = await nodes.admit(4)
        await new.kill()
        nodes.request((1, 2, 4))
        assert await obstacle(nodes) == "node n4 to respond"

        nodes.drops = lambda sender, receiver: receiver is new
        await new.start()
        assert await obstacle(nodes) == "node n4 to receive a snapshot"

        nodes.moves, nodes.drops = [], lambda sender, receiver: False
        await nodes.until(lambda: new.notice().applied_slot == nodes.leader().notice().applied_slot)
        await clock.sleep(1.0)
        nodes.drops = lambda sender, receiver: receiver is new
        await nodes.leader().call(put())
        nodes.request((1, 2, 4))
        assert await obstacle(nodes) == "node n4 to catch up"

        nodes.drops = lambda sender, receiver: False
        await nodes.move((1, 2, 4))


@pytest.mark.deep
@virtual_time
async def test_a_move_waits_for_a_quorum_of_the_next_voters(clock):
    async with started(clock) as nodes:
        dead, _ = followers(nodes)
        await nodes[dead].kill()
        await clock.sleep(2.0)
        nodes.request((nodes.leader().record.id, dead))
        assert await obstacle(nodes) == f"node n{dead} to respond"


@pytest.mark.deep
@virtual_time
async def test_a_node_that_is_leaving_is_not_promoted(clock):
    async with started(clock) as nodes:
        new = await nodes.admit(4)
        nodes.change(replace(new.record, state=State.LEAVING))
        nodes.request((1, 2, 4))
        assert await obstacle(nodes) == "the leader's node directory to list node n4 as active"


@pytest.mark.deep
@virtual_time
async def test_a_move_is_ignored_if_it_is_for_another_epoch_changes_nothing_or_has_an_outdated_sender(clock):
    async with started(clock, founders=1) as nodes:
        requester, second = nodes[1], await nodes.admit(2)
        for voters, epoch in (((2,), 2), ((1,), 1), ((), 1)):
            nodes.request(voters, epoch=epoch)
            assert await obstacle(nodes) == ""
        await nodes.move((2,))
        second.roster.adopt(nodes.directory.with_nodes(requester.record))
        nodes.request((1,), epoch=2)
        assert await obstacle(nodes) == ""


@pytest.mark.deep
@virtual_time
async def test_a_leader_does_not_report_that_it_serves_while_its_seal_is_undecided(clock):
    async with started(clock) as nodes:
        leader = nodes.leader()
        nodes.drops = lambda sender, receiver: sender.group().is_sealing
        nodes.request((leader.record.id,))
        await nodes.until(lambda: leader.group().is_sealing)
        assert leader.group().replica.serving
        assert not leader.notice().serving


@pytest.mark.deep
@virtual_time
async def test_a_seal_waits_until_a_quorum_has_a_store_for_a_shard_that_was_split_off_just_before(clock):
    async with started(clock) as nodes:
        leader = nodes.leader()
        copying = [nodes[number].disk.runners["snapshot"].gate for number in followers(nodes)]
        for gate in copying:
            gate.clear()
        proposer, pause = leader.group().proposer, leader.group().proposer.pause

        def split_and_pause():
            assert proposer.split(CHILD, b"m")
            proposer.pause = pause
            pause()

        proposer.pause = split_and_pause
        nodes.request((leader.record.id,))
        names = " or ".join(f"n{number}" for number in followers(nodes))
        assert await obstacle(nodes) == f"node {names} to copy shard 5, which was split from this shard"
        copying[0].set()
        await nodes.move((leader.record.id,))
        assert set(leader.group(CHILD).voters) == {1, 2, 3}
