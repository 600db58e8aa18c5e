"""Plans in which a minority or one link fails cleanly, and stays down long enough to expose a stalled operation."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from functools import partial
from random import Random

from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.plan import Injection
from tests.simulation.recorder import State
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.process import Process
from tests.simulation.stack.tiers.plan import StackPlan

FAULTS = Fault.PAUSE, Fault.PARTITION, Fault.PARTITION, Fault.CRASH
"""Partitions are drawn twice as often because there are two kinds: clients reach the minority, or they do not."""
STARTS_S = (2.0, 4.0), (12.0, 14.0)
"""Each outage starts within one of these intervals."""
OUTAGE_S = 7.0
LINK_FAULTS = Fault.RING, Fault.ASYMMETRIC
"""A link is cut in both directions or in one. It stays down for the rest of the plan, because detection is slow."""
LINK_STARTS_S = 4.0, 6.0
DURATION_S = 22.0
LEADERS = 0.8
"""The share of outages that are aimed at the leader of a shard."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutagePlan(StackPlan):
    """A plan whose pauses, partitions and crashes are injected by `Outages`."""


def with_outages(plan: StackPlan, *, of_link: bool = False) -> OutagePlan:
    """Return a plan with the same settings and load, whose faults are outages of nodes or of one link."""
    random = plan.random("outages")
    injections = [Injection(n, random.uniform(*span), random.choice(FAULTS)) for n, span in enumerate(STARTS_S, 1)]
    if of_link:
        injections = [Injection(1, random.uniform(*LINK_STARTS_S), random.choice(LINK_FAULTS))]
    changes = {
        "members": max(3, plan.members),
        "duration_s": DURATION_S,
        "lasting": plan.lasting & {Fault.POWER_LOSS, Fault.SHORT_LOG},
        "injections": tuple(injections),
    }
    return OutagePlan(**{field.name: getattr(plan, field.name) for field in fields(plan)} | changes)


class Outages:
    """The injectors of an `OutagePlan`. Every outage ends before the cluster is healed."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._cluster = scene.cluster
        self.by_fault: Mapping[Fault, Injector] = {
            Fault.PAUSE: self._freeze,
            Fault.PARTITION: self._cut_off,
            Fault.CRASH: self._crash,
            **{fault: partial(self._cut_link, fault) for fault in LINK_FAULTS},
        }

    @property
    def _seconds(self) -> float:
        return min(OUTAGE_S, self._scene.plan.duration_s - self._cluster.now)

    def _minority(self, random: Random) -> list[Host]:
        """Choose running nodes, fewer than half of all. The first one usually leads a shard."""
        hosts = [host for host in self._scene.hosts if host.serves]
        random.shuffle(hosts)
        if random.random() < LEADERS:
            hosts.sort(key=_shards_led, reverse=True)
        return hosts[: random.randint(1, max(1, (len(self._scene.hosts) - 1) // 2))]

    def _freeze(self, random: Random) -> None:
        for host in self._minority(random):
            self._scene.fired(Fault.PAUSE)
            self._cluster.trace.state(host.number, State.PAUSED, True)
            host.process.pause()
            self._scene.timeline.after(self._seconds, partial(self._thaw, host, host.process))

    def _thaw(self, host: Host, process: Process) -> None:
        self._cluster.trace.state(host.number, State.PAUSED, False)
        process.resume()

    def _cut_off(self, random: Random) -> None:
        self._scene.fired(Fault.PARTITION)
        self._cluster.cut_off(self._minority(random), self._seconds, clients_too=random.random() < 0.5)

    def _cut_link(self, fault: Fault, random: Random) -> None:
        """Cut the link between the two nodes that lead the most shards."""
        hosts = [host for host in self._scene.hosts if host.serves]
        if len(hosts) < 2:  # Splits have stopped the other nodes, which restart soon.
            self._scene.timeline.after(0.1, partial(self._cut_link, fault, random))
            return

        a, b = random.sample([host.number for host in sorted(hosts, key=_shards_led)[-2:]], 2)
        self._scene.fired(fault)
        links = [(a, b), (b, a)] if fault is Fault.RING else [(a, b)]
        self._cluster.wires.cut(links, self._scene.plan.duration_s - self._cluster.now)

    def _crash(self, random: Random) -> None:
        for host in self._minority(random)[:1]:
            self._scene.fired(Fault.CRASH)
            self._scene.away = host
            self._scene.down(host, random)
            self._scene.timeline.after(self._seconds, partial(self._restart, host))

    def _restart(self, host: Host) -> None:
        self._scene.away = None
        self._scene.start(host)


def _shards_led(host: Host) -> int:
    return sum(group.replica.serving for number, group in host.up.replicas.groups.items() if number != SYSTEM_GROUP)
