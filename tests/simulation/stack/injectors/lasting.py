"""The faults that last for a whole run. All other faults are injected at points in time."""

from tests.simulation.faults import Fault
from tests.simulation.recorder import Link
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.timeline import Timeline

RECEIVERS_INTERVAL_S = 1.0
"""The interval at which the receivers of each node's messages are chosen again."""


class Lasting:
    """Applies these faults from `begin` until `calm`. The settings `SHORT_LOG` and `TINY_LIMITS` stay in effect."""

    def __init__(self, plan: StackPlan, cluster: Cluster, timeline: Timeline) -> None:
        self._plan = plan
        self._cluster = cluster
        self._timeline = timeline
        self._random = plan.random("few hear")
        self._active = True

    def begin(self) -> None:
        if not self._active:
            return
        plan, wires, trace = self._plan, self._cluster.wires, self._cluster.trace
        wires.frames.conditions = wires.lines.conditions = plan.conditions
        if Fault.BANDWIDTH in plan.lasting:
            trace.count(Fault.BANDWIDTH)
            wires.lines.bandwidth = plan.slow_bytes_per_s
        if Fault.SLUGGISH in plan.lasting:
            trace.count(Fault.SLUGGISH)
            self._slow_down(plan.sluggish_s)
            self._cluster.host_listeners.append(lambda host: host.slow_down(plan.sluggish_s * self._active))
        if Fault.BARE_QUORUM in plan.lasting:
            self._choose_receivers()
        for fault in (Fault.SHORT_LOG, Fault.TINY_LIMITS):
            if fault in plan.lasting:
                trace.count(fault)

    def calm(self) -> None:
        """End the faults that `Wires.calm` does not end."""
        self._active = False
        self._slow_down(0.0)

    def _slow_down(self, busy_s: float) -> None:
        for host in (*self._cluster.nodes, *self._cluster.retired):
            host.slow_down(busy_s)

    def _choose_receivers(self) -> None:
        """Deliver each node's messages only to a quorum that includes the node itself."""
        if not self._active:
            return
        numbers = [host.number for host in self._cluster.nodes]
        unheard = set[Link]()
        for source in numbers:
            others = [number for number in numbers if number != source]
            unheard.update((source, other) for other in self._random.sample(others, (len(numbers) - 1) // 2))
        self._cluster.wires.frames.unheard = frozenset(unheard)
        self._timeline.after(RECEIVERS_INTERVAL_S, self._choose_receivers)
