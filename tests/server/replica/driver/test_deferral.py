"""Tests of deferred messages to the follower that a quorum does not need, and of which votes cause an iteration."""

from contextlib import asynccontextmanager

from ostraka_server.replica.driver.deferral import DEFERRED_BYTES_MAX, DEFERRED_S
from ostraka_server.replica.shard.reads.read_index import ReadIndexRequest, ReadIndexResponse
from ostraka_server.rules.paxos.leadership import SPARE_RESET_ENTRIES
from ostraka_server.rules.paxos.messages import Accept
from tests.rigs.clocks import turns, virtual_time
from tests.server.replica.shard.calls import RecordedCall, put
from tests.server.replica.shard.driver_rig import DriverRig
from tests.server.replica.shard.script import new_group


@asynccontextmanager
async def leading(clock):
    """Yield a leader whose slot 2 was decided with the vote of n2."""
    rig = DriverRig(clock, new_group(clock=clock))
    await rig.lead()
    await write(rig)
    await rig.accepted(2, 2)
    rig.transport.sent.clear()
    yield rig
    await rig.stop()


async def write(rig, value=b"v"):
    call = RecordedCall(put(value=value))
    rig.group.submit(call)
    await turns()
    return call


def slots_sent(rig, node):
    accepts = [each for to, each in rig.transport.sent if to == node and isinstance(each, Accept)]
    return [[entry.slot for entry in each.entries] for each in accepts]


@virtual_time
async def test_the_spare_follower_gets_several_entries_in_one_message(clock):
    async with leading(clock) as rig:
        for slot in (3, 4):
            await write(rig)
            await rig.accepted(2, slot)
        assert (slots_sent(rig, "n2"), slots_sent(rig, "n3")) == ([[3], [4]], [])
        await clock.sleep(DEFERRED_S)
        assert slots_sent(rig, "n3") == [], "decided entries must wait for the heartbeat"
        await clock.sleep(rig.group.replica.config.heartbeat_s)
        assert slots_sent(rig, "n3") == [[3, 4]]
        assert next(each for to, each in rig.transport.sent if to == "n3").decided_through == 3


@virtual_time
async def test_spare_follower_replaces_a_follower_that_stalls(clock):
    async with leading(clock) as rig:
        call = await write(rig)
        await clock.sleep(DEFERRED_S)
        await rig.accepted(3, 3)
        assert call.reply.HasField("put")
        await write(rig)
        assert (slots_sent(rig, "n2"), slots_sent(rig, "n3")) == ([[3]], [[3], [4]])


@virtual_time
async def test_later_write_that_stalls_is_deferred_no_longer_than_the_first(clock):
    async with leading(clock) as rig:
        await write(rig)
        await rig.accepted(2, 3)
        await clock.sleep(DEFERRED_S / 4)
        await write(rig)
        await clock.sleep(1.01 * DEFERRED_S)
        assert slots_sent(rig, "n3") == [[3, 4]]


@virtual_time
async def test_all_followers_periodically_get_an_entry_immediately(clock):
    async with leading(clock) as rig:
        immediate = []
        for slot in range(3, 3 + 2 * SPARE_RESET_ENTRIES):
            await clock.sleep(1.1 * rig.group.replica.config.heartbeat_s)
            await write(rig)
            immediate.append([slot] in slots_sent(rig, "n3"))
            await rig.accepted(2, slot)
        assert sum(immediate) == 2


@virtual_time
async def test_entries_are_not_deferred_for_a_follower_that_serves_reads(clock):
    async with leading(clock) as rig:
        await write(rig)
        await rig.hear(3, ReadIndexRequest(rig.ballot, 1))
        await write(rig)
        assert [type(each) for to, each in rig.transport.sent if to == "n3"] == [Accept, ReadIndexResponse, Accept]


@virtual_time
async def test_half_a_window_of_entries_ends_the_deferral(clock):
    async with leading(clock) as rig:
        half = rig.group.replica.config.window_entries // 2
        for slot in range(3, 3 + 2 * half):
            await write(rig)
            await rig.accepted(2, slot)
        assert list(map(len, slots_sent(rig, "n3"))) == [half, half]


@virtual_time
async def test_byte_limit_ends_the_deferral(clock):
    async with leading(clock) as rig:
        await write(rig)
        await write(rig, bytes(DEFERRED_BYTES_MAX))
        assert slots_sent(rig, "n3") == [[3, 4]]


@virtual_time
async def test_write_takes_one_iteration_to_propose_and_one_to_apply(clock):
    async with leading(clock) as rig:
        before = rig.turns
        call = await write(rig)
        await rig.accepted(2, 3)
        await rig.accepted(3, 3)
        assert call.reply.HasField("put") and rig.turns == before + 2
