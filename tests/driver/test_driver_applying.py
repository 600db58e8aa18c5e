"""When a turn applies what is decided: after what others wait for, and as much as one turn may."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial
from itertools import groupby
from operator import itemgetter
from unittest.mock import patch

from ostraka_server.driver import codec
from ostraka_server.driver.schedule import PAUSE_S, POSTPONED_S, STEP_BYTES
from ostraka_server.levels import Level
from ostraka_server.paxos import messages as m
from ostraka_server.shard import applier
from ostraka_server.values import Entry
from ostraka_server.wire.entry_pb2 import Entry as Payload
from tests.client.virtual_time import VirtualClock, turns, virtual_time
from tests.machine import commands
from tests.machine.commands import entry
from tests.shard.asking import Asked, get, put
from tests.shard.script import new_group
from tests.shard.turner import LEADER, Turner


@virtual_time
async def test_what_is_durable_is_answered_while_the_next_sync_is_under_way(clock: VirtualClock) -> None:
    turner = Turner(clock)
    await turner.lead()
    first, second = Asked(put(), deadline=1e9), Asked(put(), deadline=1e9)
    turner.group.submit(first)
    turner.driver.wake()
    await turns()
    turner.runner.gate.clear()
    turner.group.submit(second)
    await turner.accepted(3, 2)
    assert turner.log.entries.keys() == {1, 2, 3}, "the second is written, and not synced"
    assert first.reply.HasField("put"), "its entry had been synced before"
    assert not second.replies
    turner.runner.gate.set()
    await turner.accepted(3, 3)
    assert second.reply.HasField("put")
    await turner.stop()


@virtual_time
async def test_a_follower_votes_before_it_applies(clock: VirtualClock) -> None:
    turner = Turner(clock)
    await turner.follow(b"")
    turner.runner.gate.clear()
    applied: list[int] = []
    turner.transport.before_each = lambda: applied.append(turner.group.machine.applied_slot)
    await turner.hear(2, m.Heartbeat(LEADER, 1, 1), m.Accept(LEADER, (Entry(2, LEADER, b""),), 2))
    turner.done.clear()
    turner.runner.gate.set()
    await turns()
    assert turner.done == ["flush", "synced", "send Accepted"]
    assert (applied[-1], turner.group.machine.applied_slot) == (0, 2)
    await turner.stop()


@virtual_time
async def test_what_is_too_much_for_a_turn_is_applied_by_the_next_ones(clock: VirtualClock) -> None:
    turner = Turner(clock)
    await turner.follow(*[entry(commands.put(b"%d" % slot, b"v")) for slot in range(4)])
    with patch.object(applier, "TURN_BYTES_MAX", 1):
        await turner.hear(2, m.Heartbeat(LEADER, 1, 4))
    assert turner.group.machine.applied_slot == 4, "though nothing else happens"
    await turner.stop()


@asynccontextmanager
async def awaiting_votes(clock):
    """A write waits in group 1, which is led here. Then slot 1 of group 2 is decided, which is not."""
    turner = Turner(clock, new_group(now=clock.now), new_group(number=2, now=clock.now))
    followed = turner.groups[1]
    for group in turner.groups:
        group._host.on_wake = partial(turner.driver.wake, group.id)
    followed._host.mind = partial(turner.driver.mind, 2)
    await turner.lead()
    write = Asked(put(), deadline=1e9)
    turner.group.submit(write)
    await turner.hear(2, m.Accept(LEADER, (Entry(1, LEADER, b""),), 1), group=2)
    assert (followed.replica.decided_through, followed.machine.applied_slot) == (1, 0)
    yield turner, followed, write
    await turner.stop()


@virtual_time
async def test_a_node_answers_before_it_applies_what_it_only_follows(clock):
    async with awaiting_votes(clock) as (turner, followed, write):
        applied = []
        write._ended = lambda *_: applied.append(followed.machine.applied_slot)
        await turner.accepted(2, 2)
        assert (applied, followed.machine.applied_slot) == ([0], 0)
        await clock.sleep(1.1 * PAUSE_S)
        assert followed.machine.applied_slot == 1


@virtual_time
async def test_a_write_that_comes_while_a_node_catches_up_waits_for_one_step(clock):
    async with awaiting_votes(clock) as (turner, followed, _):
        large = entry(commands.put(b"k", bytes(STEP_BYTES)))
        await turner.hear(2, m.Accept(LEADER, tuple(Entry(slot, LEADER, large) for slot in range(2, 12)), 11), group=2)
        await turner.accepted(2, 2)
        write = Asked(put(), deadline=1e9)
        followed.applier._on_applied = lambda entry, _: entry.slot == 3 and turner.group.submit(write)
        await clock.sleep(5 * PAUSE_S)
        assert followed.machine.applied_slot == 3
        await turner.accepted(2, 3)
        await clock.sleep(1.1 * PAUSE_S)
        assert write.reply.HasField("put") and followed.machine.applied_slot == 11


@virtual_time
async def test_a_node_without_writes_of_its_own_postpones_nothing(clock):
    async with awaiting_votes(clock) as (turner, followed, _):
        await turner.accepted(2, 2)
        await clock.sleep(1.1 * POSTPONED_S)
        await turner.hear(2, m.Accept(LEADER, (Entry(2, LEADER, b""),), 2), group=2)
        assert followed.machine.applied_slot == 2


@virtual_time
async def test_what_is_postponed_waits_for_a_bounded_time(clock):
    async with awaiting_votes(clock) as (_, followed, _):
        await clock.sleep(1.1 * POSTPONED_S)
        assert followed.machine.applied_slot == 1


@virtual_time
async def test_later_entries_do_not_prolong_that(clock):
    async with awaiting_votes(clock) as (turner, followed, _):
        await clock.sleep(0.9 * POSTPONED_S)
        await turner.hear(2, m.Accept(LEADER, (Entry(2, LEADER, b""),), 2), group=2)
        await clock.sleep(0.2 * POSTPONED_S)
        assert followed.machine.applied_slot == 2


@virtual_time
async def test_a_split_is_not_postponed(clock):
    """The election in the new shard needs a vote from here."""
    async with awaiting_votes(clock) as (turner, followed, _):
        split = Payload(format=Level.SHARDS, split={"group": 3, "at": b"m"}).SerializeToString()
        await turner.hear(2, m.Accept(LEADER, (Entry(2, LEADER, split),), 2), group=2)
        assert followed.machine.applied_slot == 2


@virtual_time
async def test_no_read_waits_for_what_is_postponed(clock):
    async with awaiting_votes(clock) as (_, followed, _):
        followed.submit(Asked(get(), deadline=1e9))
        await turns()
        assert followed.machine.applied_slot == 1


@virtual_time
async def test_nor_while_the_log_syncs_for_another_group(clock):
    async with awaiting_votes(clock) as (turner, followed, _):
        turner.runner.gate.clear()
        turner.group.submit(Asked(put(), deadline=1e9))
        await turns()
        followed.submit(Asked(get(), deadline=1e9))
        await turns()
        applied = followed.machine.applied_slot
        turner.runner.gate.set()
        assert applied == 1


@virtual_time
async def test_what_is_postponed_goes_on_once_while_its_own_group_syncs(clock):
    """Again and again would keep the loop from hearing that the sync is done."""
    async with awaiting_votes(clock) as (turner, followed, _):
        turner.runner.gate.clear()
        await turner.hear(2, m.Accept(LEADER, (Entry(2, LEADER, b""),), 2), group=2)
        once = [followed.applier.go_on]
        with patch.object(followed.applier, "go_on", side_effect=lambda: once.pop()()):
            followed.submit(Asked(get(), deadline=1e9))
            await turns()
        turner.runner.gate.set()
        await turns()
        assert followed.machine.applied_slot == 2 and not turner.task.done()


@virtual_time
async def test_a_step_of_what_was_postponed_is_bounded_like_a_turn(clock):
    """Small entries may hold much, as deletes of ranges do."""
    async with awaiting_votes(clock) as (turner, followed, _):
        small = tuple(Entry(slot, LEADER, entry(commands.put(b"%d" % slot, b"v"))) for slot in range(2, 6))
        await turner.hear(2, m.Accept(LEADER, small, 5), group=2)
        with patch.object(applier, "TURN_BYTES_MAX", 1):
            assert followed.applier.apply_some(STEP_BYTES)
            assert followed.machine.applied_slot == 2
            await turner.accepted(2, 2)
            await clock.sleep(1.1 * PAUSE_S)
        assert followed.machine.applied_slot == 5


async def applied_in_turns(clock, *payloads):
    """Group 1, 2, ... gets two entries with its payload, of a second each. Which group applied in which turn."""
    turner, applied = Turner(clock, *(new_group(number=1 + each) for each in range(len(payloads)))), []
    turner.driver._pace.now = lambda: float(len(applied))
    for group, payload in zip(turner.groups, payloads, strict=True):
        group.applier._on_applied = lambda *_, number=group.id: applied.append((turner.turns, number))
        accept = m.Accept(LEADER, (Entry(1, LEADER, payload), Entry(2, LEADER, payload)), 2)
        turner.driver.receive("n2", [codec.encode(group.id, 2, 1, accept)])
    await clock.sleep(0.001)
    await turner.stop()
    return [[number for _, number in each] for _, each in groupby(applied, key=itemgetter(0))]


LONG = entry(commands.delete(b"a", b"z"))


@virtual_time
async def test_groups_with_long_entries_take_turns(clock):
    assert await applied_in_turns(clock, LONG, LONG, LONG) == [[1], [1], [2], [3], [2], [3]]


@virtual_time
async def test_a_put_does_not_queue_behind_the_long_entries_of_other_groups(clock):
    first, second, *_ = await applied_in_turns(clock, LONG, LONG, entry(commands.put(b"k", b"v")))
    assert (first, second) == ([1, 3], [1, 3])
