"""Tests that an iteration applies decided entries after its urgent work, and only within its budget."""

from __future__ import annotations

from itertools import groupby
from operator import itemgetter

from ostraka_server.driver import codec
from ostraka_server.paxos import messages as m
from ostraka_server.values import Entry
from tests.client.virtual_time import VirtualClock, turns, virtual_time
from tests.machine import commands
from tests.machine.commands import entry
from tests.shard.calls import Asked, put
from tests.shard.driver_rig import LEADER, Turner
from tests.shard.script import new_group, peer


@virtual_time
async def test_durable_write_is_acknowledged_while_the_next_sync_is_in_flight(clock: VirtualClock) -> None:
    turner = Turner(clock)
    await turner.lead()
    first, second = Asked(put(), deadline=1e9), Asked(put(), deadline=1e9)
    turner.group.submit(first)
    await turns()
    turner.runner.gate.clear()
    turner.group.submit(second)
    await turner.accepted(3, 2)
    assert turner.log.entries.keys() == {1, 2, 3}, "the second write must be appended but not synced"
    assert first.reply.HasField("put"), "the first write was synced earlier"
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
async def test_entries_beyond_the_budget_are_applied_in_later_iterations(clock: VirtualClock) -> None:
    turner = Turner(clock)
    await turner.follow(*[entry(commands.put(b"%d" % slot, b"v")) for slot in range(4)])
    turner.driver.apply_budget.now = lambda: float(turner.group.machine.applied_slot)  # Each entry takes a second.
    before = turner.turns
    await turner.hear(2, m.Heartbeat(LEADER, 1, 4))
    assert turner.turns > before + 1
    assert turner.group.machine.applied_slot == 4, "applying must continue without further events"
    await turner.stop()


async def applied_per_iteration(clock, *payloads):
    """Give group N two entries with the Nth payload, and return the groups that applied entries in each iteration.

    Each entry takes a second to apply.
    """
    turner, applied = Turner(clock, *(new_group(number=1 + each) for each in range(len(payloads)))), []
    turner.driver.apply_budget.now = lambda: float(len(applied))
    for group, payload in zip(turner.groups, payloads, strict=True):
        group.applier._on_applied = lambda *_, number=group.id: applied.append((turner.turns, number))
        accept = m.Accept(LEADER, (Entry(1, LEADER, payload), Entry(2, LEADER, payload)), 2)
        turner.driver.receive(peer(2), [codec.encode(group.id, 2, 1, accept)])
    await clock.sleep(0.001)
    await turner.stop()
    return [[number for _, number in each] for _, each in groupby(applied, key=itemgetter(0))]


LONG = entry(commands.delete(b"a", b"z"))


@virtual_time
async def test_groups_with_long_entries_are_applied_round_robin(clock):
    assert await applied_per_iteration(clock, LONG, LONG, LONG) == [[1], [1], [2], [3], [2], [3]]


@virtual_time
async def test_a_put_does_not_queue_behind_the_long_entries_of_other_groups(clock):
    first, second, *_ = await applied_per_iteration(clock, LONG, LONG, entry(commands.put(b"k", b"v")))
    assert (first, second) == ([1, 3], [1, 3])
