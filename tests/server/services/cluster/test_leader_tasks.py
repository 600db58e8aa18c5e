"""Leader tasks run exactly while this node leads the group, once per term."""

import asyncio

import pytest

from ostraka_server.services.cluster.leader_tasks import run_while_leading
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.script import Script


@virtual_time
async def test_a_task_runs_once_per_term_and_terms_do_not_overlap(clock: VirtualClock) -> None:
    events: list[str] = []

    async def task() -> None:
        events.append("start")
        try:
            await asyncio.Future()
        finally:
            await clock.sleep(1.0)
            events.append("end")

    script = Script()
    running = asyncio.create_task(run_while_leading(script.group, [task]))
    await turns()
    assert events == []
    script.lead()
    await turns()
    assert events == ["start"]
    script.deposed()
    script.lead()  # The next term begins before the event loop has run.
    await clock.sleep(2.0)
    assert events == ["start", "end", "start"]
    script.deposed()
    await clock.sleep(2.0)
    assert events == ["start", "end"] * 2
    script.lead()
    await turns()
    running.cancel()
    await clock.sleep(2.0)
    assert events == ["start", "end"] * 3
    assert running.cancelled()


@virtual_time
async def test_a_task_starts_on_a_node_that_already_leads_and_its_exception_is_raised(clock: VirtualClock) -> None:
    async def task() -> None:
        raise OSError("disk failure")

    script = Script()
    script.lead()
    with pytest.raises(ExceptionGroup) as raised:
        await run_while_leading(script.group, [task])
    assert raised.group_contains(OSError, match="disk failure")
