"""Tests of the driver's timers during a sync of its log."""

from __future__ import annotations

from unittest.mock import patch

from ostraka_server.paxos import messages as m
from ostraka_server.values import Entry
from tests.client.virtual_time import VirtualClock, turns, virtual_time
from tests.shard.calls import Asked, bounded_get
from tests.shard.driver_rig import LEADER, Turner


@virtual_time
async def test_overdue_read_index_request_waits_for_the_sync(clock: VirtualClock) -> None:
    turner = Turner(clock)
    await turner.follow(b"")
    turner.group.submit(Asked(bounded_get(0), deadline=1e9))
    await turns()
    assert turner.done[-1] == "send ReadIndexRequest"
    turner.runner.gate.clear()
    await turner.hear(2, m.Accept(LEADER, (Entry(2, LEADER, b""),), 0))
    with patch.object(turner.group, "step_consensus", wraps=turner.group.step_consensus) as step:
        await clock.sleep(turner.group.read_index.deadline - clock.now() + 0.1)
    assert not turner.task.done()
    assert step.call_count <= 20
    turner.runner.gate.set()
    await turns()
    assert turner.done.count("send ReadIndexRequest") == 2, "the request must be repeated after the sync"
    await turner.stop()
