"""The leader of the system group publishes the first layout, and never forwards that write to another node."""

import asyncio
from functools import partial

from ostraka._util.clock import Clock
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import LAYOUT_KEY, Layout, RoutingTable
from ostraka_server.services.cluster.layout_publisher import LayoutPublisher
from ostraka_server.services.cluster.leader_tasks import run_while_leading
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.stepped import ScriptedNode
from tests.server.replica.shard.script import Script, new_group


async def publish(system: Group, clock: Clock) -> asyncio.Task[None]:
    """Run the publisher as the control plane does."""
    publisher = LayoutPublisher(system, RoutingTable(), clock)
    task = asyncio.create_task(run_while_leading(system, [publisher.run]))
    await turns()
    return task


async def lead(script: Script) -> None:
    script.lead()
    await turns()


@virtual_time
async def test_the_first_leader_publishes_the_first_layout_and_the_next_does_not(clock: VirtualClock) -> None:
    script = Script(new_group(number=0))
    task = await publish(script.group, clock)
    await lead(script)
    script.accept()
    row = script.group.machine.get(LAYOUT_KEY)
    assert row is not None
    assert [(shard.group, shard.next) for shard in Layout.decode(row.value).shards] == [(1, 2)]
    script.deposed()
    await lead(script)
    script.accept()
    assert script.group.stats.proposals == 1
    task.cancel()


@virtual_time
async def test_a_follower_publishes_nothing(clock: VirtualClock) -> None:
    script = Script(new_group(number=0))
    task = await publish(script.group, clock)
    script.led_by_2(b"")
    await clock.sleep(10.0)
    assert script.host.wakes == 0
    task.cancel()


@virtual_time
async def test_unproposed_layout_is_not_forwarded_as_a_client_put(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    system = Script(rig.system)
    system.host.on_reroute = partial(rig.gateway.reroute, system.group.id)
    task = await publish(system.group, clock)
    await lead(system)
    assert system.group.queued_writes, "the write is queued until the next iteration"
    system.deposed()
    system.led_by_2(b"")
    await clock.sleep(10.0)
    task.cancel()
    assert not rig.others.forwarded
    assert not system.group.queued_writes


@virtual_time
async def test_layout_that_lost_its_slot_is_not_forwarded(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    system = Script(rig.system)
    system.host.on_reroute = partial(rig.gateway.reroute, system.group.id)
    task = await publish(system.group, clock)
    await lead(system)
    system.turn()
    system.deposed()
    system.led_by_2(b"")
    await clock.sleep(10.0)
    task.cancel()
    assert not rig.others.forwarded
