"""Tests that an iteration applies decided entries after its urgent work, and only within its budget."""

from itertools import groupby
from operator import itemgetter

from ostraka_server.base.values import Entry
from ostraka_server.replica.driver import codec
from ostraka_server.rules.paxos import messages as m
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.calls import RecordedCall, put
from tests.server.replica.shard.driver_rig import LEADER, DriverRig
from tests.server.replica.shard.script import new_group, peer
from tests.server.rules.machine import commands
from tests.server.rules.machine.commands import entry


@virtual_time
async def test_durable_write_is_acknowledged_while_the_next_sync_is_in_flight(clock: VirtualClock) -> None:
    rig = DriverRig(clock)
    await rig.lead()
    first, second = RecordedCall(put(), deadline=1e9), RecordedCall(put(), deadline=1e9)
    rig.group.submit(first)
    await turns()
    rig.runner.gate.clear()
    rig.group.submit(second)
    await rig.accepted(3, 2)
    assert rig.log.entries.keys() == {1, 2, 3}, "the second write must be appended but not synced"
    assert first.reply.HasField("put"), "the first write was synced earlier"
    assert not second.replies
    rig.runner.gate.set()
    await rig.accepted(3, 3)
    assert second.reply.HasField("put")
    await rig.stop()


@virtual_time
async def test_a_follower_votes_before_it_applies(clock: VirtualClock) -> None:
    rig = DriverRig(clock)
    await rig.follow(b"")
    rig.runner.gate.clear()
    applied: list[int] = []
    rig.transport.before_each = lambda: applied.append(rig.group.machine.applied_slot)
    await rig.hear(2, m.Heartbeat(LEADER, 1, 1), m.Accept(LEADER, (Entry(2, LEADER, b""),), 2))
    rig.done.clear()
    rig.runner.gate.set()
    await turns()
    assert rig.done == ["flush", "synced", "send Accepted"]
    assert (applied[-1], rig.group.machine.applied_slot) == (0, 2)
    await rig.stop()


@virtual_time
async def test_entries_beyond_the_budget_are_applied_in_later_iterations(clock: VirtualClock) -> None:
    rig = DriverRig(clock)
    await rig.follow(*[entry(commands.put(b"%d" % slot, b"v")) for slot in range(4)])
    rig.driver.apply_budget.now = lambda: float(rig.group.machine.applied_slot)  # Each entry takes a second.
    before = rig.turns
    await rig.hear(2, m.Heartbeat(LEADER, 1, 4))
    assert rig.turns > before + 1
    assert rig.group.machine.applied_slot == 4, "applying must continue without further events"
    await rig.stop()


async def applied_per_iteration(clock, *payloads):
    """Give group N two entries with the Nth payload, and return the groups that applied entries in each iteration.

    Each entry takes a second to apply.
    """
    rig, applied = DriverRig(clock, *(new_group(number=1 + each) for each in range(len(payloads)))), []
    rig.driver.apply_budget.now = lambda: float(len(applied))
    for group, payload in zip(rig.groups, payloads, strict=True):
        group.applier._on_applied = lambda *_, number=group.id: applied.append((rig.turns, number))
        accept = m.Accept(LEADER, (Entry(1, LEADER, payload), Entry(2, LEADER, payload)), 2)
        rig.driver.receive(peer(2), [codec.encode(group.id, 2, 1, accept)])
    await clock.sleep(0.001)
    await rig.stop()
    return [[number for _, number in each] for _, each in groupby(applied, key=itemgetter(0))]


LONG = entry(commands.delete(b"a", b"z"))


@virtual_time
async def test_groups_with_long_entries_are_applied_round_robin(clock):
    assert await applied_per_iteration(clock, LONG, LONG, LONG) == [[1], [1], [2], [3], [2], [3]]


@virtual_time
async def test_a_put_does_not_queue_behind_the_long_entries_of_other_groups(clock):
    first, second, *_ = await applied_per_iteration(clock, LONG, LONG, entry(commands.put(b"k", b"v")))
    assert (first, second) == ([1, 3], [1, 3])
