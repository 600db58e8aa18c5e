"""Tests that idle groups share one heartbeat message per node, and need no iteration for it."""

from ostraka_server.replica.driver import codec
from ostraka_server.rules.paxos import messages as m
from tests.rigs.clocks import turns, virtual_time
from tests.server.replica.driver.idle_groups import GROUPS, IdleGroups, heartbeat
from tests.server.replica.shard.calls import RecordedCall, put


@virtual_time
async def test_idle_followers_ack_together_without_an_iteration(clock):
    idle = IdleGroups(clock)
    await idle.led_by_2()
    idle.receive(2, codec.encode_beats(2, 1, [(number, heartbeat(number, 7)) for number in GROUPS]))
    expected = [(number, 1, 2, m.HeartbeatAck(heartbeat(number, 7).ballot, 7, 0)) for number in GROUPS]
    assert idle.sent == [("n2", [expected])], "the acks must be sent immediately"
    await turns()
    assert idle.stepped == []
    await idle.rig.stop()


@virtual_time
async def test_followers_that_receive_idle_heartbeats_do_not_campaign(clock):
    idle = IdleGroups(clock)
    await idle.led_by_2()
    for nonce in range(2, 30):
        await clock.sleep(0.25)
        idle.receive(2, codec.encode_beats(2, 1, [(number, heartbeat(number, nonce)) for number in GROUPS]))
    assert {type(each[3]) for _, messages in idle.sent for part in messages for each in part} == {m.HeartbeatAck}
    await clock.sleep(2.0)
    assert m.PrePrepare in {type(each[3]) for _, messages in idle.sent for part in messages for each in part}
    await idle.rig.stop()


@virtual_time
async def test_only_the_group_with_a_change_needs_an_iteration(clock):
    idle = IdleGroups(clock)
    await idle.led_by_2()
    heartbeats = [(1, heartbeat(1, 7)), (2, heartbeat(2, 7, decided_through=4)), (3, heartbeat(3, 7))]
    idle.receive(2, codec.encode_beats(2, 1, heartbeats))
    await turns()
    assert set(idle.stepped) == {2}
    sent = [each for _, messages in idle.sent for part in messages for each in part]
    assert sorted(number for number, _, _, message in sent if isinstance(message, m.HeartbeatAck)) == [1, 2, 3]
    await idle.rig.stop()


@virtual_time
async def test_heartbeats_of_unknown_groups_are_rejected_and_the_others_accepted(clock):
    idle = IdleGroups(clock)
    await idle.led_by_2()
    idle.receive(2, codec.encode_beats(2, 1, [(9, heartbeat(9, 7)), (1, heartbeat(1, 7))]))
    assert idle.driver.rejected_messages == 1
    assert [each[0] for _, messages in idle.sent for part in messages for each in part] == [1]
    idle.receive(3, codec.encode_beats(2, 1, [(1, heartbeat(1, 8))]))
    assert idle.driver.rejected_messages == 2, "the claimed sender is on another node"
    await idle.rig.stop()


@virtual_time
async def test_idle_leaders_batch_their_heartbeats_and_stay_in_office(clock):
    idle = IdleGroups(clock)
    await idle.lead()
    for _ in range(10):
        await clock.sleep(0.25)
        idle.acknowledge()
        idle.sent, sent = [], idle.sent
        assert {node for node, _ in sent} == {"n2", "n3"}
        assert all({each[0] for each in part} == set(GROUPS) for _, messages in sent for part in messages)
    assert all(group.replica.serving for group in idle.rig.groups)
    await idle.rig.stop()


@virtual_time
async def test_only_the_leader_with_a_write_needs_an_iteration(clock):
    idle = IdleGroups(clock)
    await idle.lead()
    idle.rig.groups[1].submit(RecordedCall(put(), deadline=1e9))
    idle.driver.wake(2)
    await turns()
    assert set(idle.stepped) == {2}
    assert {each[0] for _, messages in idle.sent for part in messages for each in part} == {2}
    await idle.rig.stop()
