"""Tests of deferred messages to the follower that a quorum does not need, and of which votes cause an iteration."""

from __future__ import annotations

from contextlib import asynccontextmanager

from ostraka_server.driver.deferral import DEFERRED_BYTES_MAX, DEFERRED_S
from ostraka_server.paxos.leadership import SPARE_RESET_ENTRIES
from ostraka_server.paxos.messages import Accept
from ostraka_server.shard.reads.read_index import ReadIndexRequest, ReadIndexResponse
from tests.client.virtual_time import turns, virtual_time
from tests.shard.calls import Asked, put
from tests.shard.driver_rig import Turner
from tests.shard.script import new_group


@asynccontextmanager
async def leading(clock):
    """Yield a leader whose slot 2 was decided with the vote of n2."""
    turner = Turner(clock, new_group(clock=clock))
    await turner.lead()
    await write(turner)
    await turner.accepted(2, 2)
    turner.transport.sent.clear()
    yield turner
    await turner.stop()


async def write(turner, value=b"v"):
    call = Asked(put(value=value))
    turner.group.submit(call)
    await turns()
    return call


def slots_sent(turner, node):
    accepts = [each for to, each in turner.transport.sent if to == node and isinstance(each, Accept)]
    return [[entry.slot for entry in each.entries] for each in accepts]


@virtual_time
async def test_the_spare_follower_gets_several_entries_in_one_message(clock):
    async with leading(clock) as turner:
        for slot in (3, 4):
            await write(turner)
            await turner.accepted(2, slot)
        assert (slots_sent(turner, "n2"), slots_sent(turner, "n3")) == ([[3], [4]], [])
        await clock.sleep(DEFERRED_S)
        assert slots_sent(turner, "n3") == [], "decided entries must wait for the heartbeat"
        await clock.sleep(turner.group.replica.config.heartbeat_s)
        assert slots_sent(turner, "n3") == [[3, 4]]
        assert next(each for to, each in turner.transport.sent if to == "n3").decided_through == 3


@virtual_time
async def test_spare_follower_replaces_a_follower_that_stalls(clock):
    async with leading(clock) as turner:
        call = await write(turner)
        await clock.sleep(DEFERRED_S)
        await turner.accepted(3, 3)
        assert call.reply.HasField("put")
        await write(turner)
        assert (slots_sent(turner, "n2"), slots_sent(turner, "n3")) == ([[3]], [[3], [4]])


@virtual_time
async def test_later_write_that_stalls_is_deferred_no_longer_than_the_first(clock):
    async with leading(clock) as turner:
        await write(turner)
        await turner.accepted(2, 3)
        await clock.sleep(DEFERRED_S / 4)
        await write(turner)
        await clock.sleep(1.01 * DEFERRED_S)
        assert slots_sent(turner, "n3") == [[3, 4]]


@virtual_time
async def test_all_followers_periodically_get_an_entry_immediately(clock):
    async with leading(clock) as turner:
        immediate = []
        for slot in range(3, 3 + 2 * SPARE_RESET_ENTRIES):
            await clock.sleep(1.1 * turner.group.replica.config.heartbeat_s)
            await write(turner)
            immediate.append([slot] in slots_sent(turner, "n3"))
            await turner.accepted(2, slot)
        assert sum(immediate) == 2


@virtual_time
async def test_entries_are_not_deferred_for_a_follower_that_serves_reads(clock):
    async with leading(clock) as turner:
        await write(turner)
        await turner.hear(3, ReadIndexRequest(turner.ballot, 1))
        await write(turner)
        assert [type(each) for to, each in turner.transport.sent if to == "n3"] == [Accept, ReadIndexResponse, Accept]


@virtual_time
async def test_half_a_window_of_entries_ends_the_deferral(clock):
    async with leading(clock) as turner:
        half = turner.group.replica.config.window_entries // 2
        for slot in range(3, 3 + 2 * half):
            await write(turner)
            await turner.accepted(2, slot)
        assert list(map(len, slots_sent(turner, "n3"))) == [half, half]


@virtual_time
async def test_byte_limit_ends_the_deferral(clock):
    async with leading(clock) as turner:
        await write(turner)
        await write(turner, bytes(DEFERRED_BYTES_MAX))
        assert slots_sent(turner, "n3") == [[3, 4]]


@virtual_time
async def test_write_takes_one_iteration_to_propose_and_one_to_apply(clock):
    async with leading(clock) as turner:
        before = turner.turns
        call = await write(turner)
        await turner.accepted(2, 3)
        await turner.accepted(3, 3)
        assert call.reply.HasField("put") and turner.turns == before + 2
