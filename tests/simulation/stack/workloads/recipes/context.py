"""The state and the interface that the workloads of the `recipes` tier share."""

import asyncio
from random import Random
from typing import Protocol

from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.tiers.plan import StackPlan
from tests.simulation.stack.workloads.locks import CLOCK_FAULTS
from tests.simulation.violation import Violation


class Scene:
    """The run in which a workload takes part."""

    def __init__(self, plan: StackPlan, cluster: Cluster) -> None:
        self.plan = plan
        self.cluster = cluster
        self.count = cluster.trace.count
        self.has_true_clocks = not CLOCK_FAULTS & {injection.fault for injection in plan.injections}
        """Whether a client's own view of the validity of its leases can be relied on."""
        self.is_stopped = False
        """Whether the faults have ended, so that no new step begins."""
        self.split_keys: list[bytes] = []
        """The keys at which shards are split during the run. Each workload adds some from within its recipe."""

    def can_reach_a_node(self, client: SimulatedClient) -> bool:
        """Return whether a client runs, and knows the address of a node that is still in the cluster."""
        return client.process.alive and client.knows_any(self.cluster.admitted)

    def fail(self, rule: str, detail: str) -> None:
        """End the run with a violation, even if the caller is a task for which nothing waits."""
        asyncio.get_running_loop().fail(Violation(rule, f"at {self.cluster.now:.3f}: {detail}"))


class Workload(Protocol):
    """Uses one recipe, and checks its properties. It is constructed with the `Scene`."""

    async def step(self, client: SimulatedClient, random: Random) -> None:
        """Use the recipe once, in the client's process. An `OstrakaError` is counted and ignored."""

    async def finish(self) -> None:
        """Make the final checks after the faults have ended. Steps may still be running, and must end soon after."""
