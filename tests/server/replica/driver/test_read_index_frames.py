"""The ReadIndex messages of many groups share frames."""

from ostraka_server.replica.driver import codec
from ostraka_server.replica.shard.reads.read_index import ReadIndexRequest, ReadIndexResponse
from ostraka_server.rules.paxos.messages import Heartbeat
from tests.rigs.clocks import turns, virtual_time
from tests.server.replica.shard.calls import RecordedCall, get
from tests.server.replica.shard.driver_rig import LEADER, DriverRig
from tests.server.replica.shard.script import FIRST_NONCE, new_group, peer

GROUPS = (1, 2, 3, 4)


async def following(clock):
    """Return a node that follows n2 in all groups, and the list of the frames that it sends from now on."""
    rig, frames = DriverRig(clock, *(new_group(number=number, clock=clock) for number in GROUPS)), []
    rig.transport.send = lambda node, messages, lanes: frames.append((node, list(messages))) or ()
    for number in GROUPS:
        await rig.hear(2, Heartbeat(LEADER, 1, 0), group=number)
    frames.clear()
    return rig, frames


@virtual_time
async def test_reads_of_several_shards_send_one_frame_to_their_leader_and_need_no_iteration(clock):
    rig, frames = await following(clock)
    calls, before = [RecordedCall(get()) for _ in GROUPS], rig.turns
    for group, call in zip(rig.groups, calls, strict=True):
        group.submit(call)
    await turns()
    assert frames == [("n2", [codec.encode(number, 1, 2, ReadIndexRequest(LEADER, FIRST_NONCE)) for number in GROUPS])]
    response = ReadIndexResponse(LEADER, FIRST_NONCE, 0, decided=True)
    rig.driver.receive(peer(2), [codec.encode(number, 2, 1, response) for number in GROUPS])
    await turns()
    assert all(call.reply.HasField("get") for call in calls) and rig.turns == before
    await rig.stop()


@virtual_time
async def test_a_lost_request_is_repeated_on_an_idle_node(clock):
    rig, frames = await following(clock)
    rig.group.submit(RecordedCall(get()))
    await clock.sleep(2.1 * rig.group.replica.config.heartbeat_s)
    assert [codec.decode(data)[-1].nonce for _, (data,) in frames] == [FIRST_NONCE, FIRST_NONCE + 1]
    await rig.stop()
