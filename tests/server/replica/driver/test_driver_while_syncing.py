"""Tests of the driver's timers during a sync of its log."""

from unittest.mock import patch

from ostraka_server.base.values import Entry
from ostraka_server.rules.paxos import messages as m
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.calls import RecordedCall, bounded_get
from tests.server.replica.shard.driver_rig import LEADER, DriverRig


@virtual_time
async def test_overdue_read_index_request_is_repeated_during_the_sync(clock: VirtualClock) -> None:
    rig = DriverRig(clock)
    await rig.follow(b"")
    rig.group.submit(RecordedCall(bounded_get(0), deadline=1e9))
    await turns()
    assert rig.done[-1] == "send ReadIndexRequest"
    rig.runner.gate.clear()
    await rig.hear(2, m.Accept(LEADER, (Entry(2, LEADER, b""),), 0))
    with patch.object(rig.group.ahead, "step", wraps=rig.group.ahead.step) as step:
        await clock.sleep(rig.group.read_index.deadline - clock.now() + 0.1)
    assert not rig.task.done()
    assert step.call_count <= 20
    assert rig.done.count("send ReadIndexRequest") == 2
    rig.runner.gate.set()
    await rig.stop()


@virtual_time
async def test_each_sync_is_reported_with_its_size(clock: VirtualClock) -> None:
    rig = DriverRig(clock)
    await rig.follow(b"")
    rig.driver.take_syncs()
    with patch.object(rig.driver, "_flush_log", lambda: 0.2):
        for slot, size in (2, 100), (3, 4 << 20):
            await rig.hear(2, m.Accept(LEADER, (Entry(slot, LEADER, bytes(size)),), 0))
    assert rig.driver.take_syncs() == [(0.2, 100), (0.2, 4 << 20)]
    await rig.stop()
