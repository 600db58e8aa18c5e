"""F31: snapshots take seconds, and an election or a crash happens during one of them."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from random import Random
from unittest.mock import patch

from ostraka_server.replica.shard.snapshots import download, size_classes, source
from ostraka_server.services.hosting.hosted_group import HostedGroup
from tests.simulation.faults import Fault
from tests.simulation.plan import draw_injections
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.simulator.cluster import KiB
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.tiers.plan import StackPlan

SHARE = 0.35
"""The share of the plans that have this fault."""
MEAN_INTERVAL_S = 2.5
LASTS_S = 4.0
POLL_S = 0.3
SLOWNESS = {"snapshot": 100.0, "copy": 1000.0, "verification": 2000.0}
"""On average, a chunk then takes 50 ms on each side, a copy 0.5 s, and a verification 1 s."""


def with_slow_copies(plan: StackPlan, always: frozenset[Fault]) -> StackPlan:
    """Add the fault to some plans. Their other faults keep their numbers."""
    if Fault.SLOW_COPY not in always and plan.random("slow copies").random() >= SHARE:
        return plan
    last = max((each.number for each in plan.injections), default=0)
    drawn = draw_injections(plan.seed, {Fault.SLOW_COPY}, MEAN_INTERVAL_S, plan.duration_s)
    added = (replace(each, number=last + each.number) for each in drawn)
    return replace(plan, injections=tuple(sorted((*plan.injections, *added), key=lambda each: each.at_s)))


@contextmanager
def large_stores(from_bytes: int = 0) -> Iterator[None]:
    """Give small stores several chunks, and the threads of large ones if they exceed `from_bytes`."""
    with (
        patch.object(size_classes, "CLASS_BYTES", (from_bytes,)),
        patch.object(download, "CHUNK_BYTES", 16 * KiB),
        patch.object(source, "CHUNK_BYTES", 16 * KiB),
    ):
        yield


def strike(scene: Scene, random: Random) -> None:
    """Slow down all snapshots for a while, and disturb one of them."""
    for host in scene.hosts:
        host.disk.slowness.update(SLOWNESS)
        scene.timeline.after(LASTS_S, partial(host.disk.slowness.update, dict.fromkeys(SLOWNESS, 1.0)))
    _await_copy(scene, random)


def _await_copy(scene: Scene, random: Random) -> None:
    if all(host.disk.slowness.get("copy", 1.0) == 1.0 for host in scene.hosts):  # The fault has ended.
        return
    replicas = ((host, each) for host in scene.hosts if host.serves for each in host.up.replicas.hosted.values())
    copies = [(host, each) for host, each in replicas if each.sink.source is not None]
    if copies and random.random() < 0.5 and (event := _disturb(scene, *random.choice(copies), random)):
        scene.fired(Fault.SLOW_COPY)
        scene.cluster.trace.count(f"{event} during a copy")
    else:
        scene.timeline.after(POLL_S, partial(_await_copy, scene, random))


def _disturb(scene: Scene, receiver: Host, copy: HostedGroup, random: Random) -> str:
    """Cause an election or a crash, and return its name, or "" if it is not possible now."""
    leader = scene.cluster.leader_of(copy.group.id)
    if leader is not None and random.random() < 0.4:
        group = leader.up.replicas.groups[copy.group.id]
        targets = [each for each in group.replica.others if each != copy.group.replica.id]
        return "election" if targets and group.transfer(random.choice(targets)) else ""

    sender = next((host for host in scene.hosts if host.name == copy.group.names.get(copy.sink.source)), None)
    role, victim = random.choice((("leader", leader), ("source", sender), ("receiver", receiver)))
    if victim is None or not scene.may_end(victim):
        return ""
    scene.down(victim, random)
    return f"crash of the {role}"
