"""The first layout is published by whoever leads the system group, there and nowhere else."""

from __future__ import annotations

from functools import partial

from ostraka.clock import Clock
from ostraka_server.cluster.layout_publisher import LayoutPublisher
from ostraka_server.gateway.layout import FIRST_LAYOUT, LAYOUT_KEY
from ostraka_server.gateway.router import Router
from ostraka_server.shard.group import Group
from tests.api.cluster import ManualClock
from tests.client.virtual_time import VirtualClock, virtual_time
from tests.gateway.test_gateway import Entrance
from tests.shard.script import Script, new_group


def publish(system: Group, clock: Clock | None = None) -> LayoutPublisher:
    return LayoutPublisher(system, Router({0: system, 1: new_group()}), clock or ManualClock())


def publishing() -> Script:
    script = Script(new_group(number=0))
    publish(script.group)
    return script


def test_a_leader_that_finds_none_proposes_the_first_layout() -> None:
    script = publishing()
    script.lead()
    assert script.host.wakes == 1
    script.accept()
    row = script.group.machine.get(LAYOUT_KEY)
    assert row is not None
    assert row.value == FIRST_LAYOUT.encode()


def test_it_is_published_once() -> None:
    script = publishing()
    script.lead()
    script.accept()
    script.deposed()
    script.lead()
    script.accept()
    assert script.group.stats.proposals == 1


def test_a_follower_publishes_nothing() -> None:
    script = publishing()
    script.led_by_2(b"")
    assert script.host.wakes == 0
    assert not script.group.waiting


@virtual_time
async def test_a_layout_that_was_not_proposed_reaches_no_other_node_as_a_clients_put(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    system = Script(entrance.system)
    system.host.on_reroute = partial(entrance.gateway.reroute, system.group)
    publish(system.group, clock)
    system.lead()
    assert system.group.waiting, "queued, but the next turn"
    system.deposed()
    system.led_by_2(b"")
    await clock.sleep(10.0)
    assert not entrance.forwarder.forwarded
    assert not system.group.waiting


@virtual_time
async def test_a_layout_that_lost_its_slot_reaches_no_other_node_either(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    system = Script(entrance.system)
    system.host.on_reroute = partial(entrance.gateway.reroute, system.group)
    publish(system.group, clock)
    system.lead()
    system.turn()
    system.deposed()
    system.led_by_2(b"")
    await clock.sleep(10.0)
    assert not entrance.forwarder.forwarded
