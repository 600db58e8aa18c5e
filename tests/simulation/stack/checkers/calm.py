"""Determines the periods in which contention is the only obstacle for a transaction.

The cluster is *calm* while all nodes are healthy (`health.py`) and every shard keeps its leader. Waiting transactions
depend on each other, so it is not calm while a node is down or some client cannot reach one.
"""

from collections.abc import Hashable
from math import inf

from ostraka_server.base.levels import MINIMUM
from tests.simulation.stack.checkers.health import VISIBLE, Health
from tests.simulation.stack.checkers.liveness import SAMPLE_S
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.tiers.plan import StackPlan

SETTLED_S = 2.0
"""The time after a fault until the cluster is calm. The reservations that the fault has orphaned expire meanwhile."""


class Calm:
    """Samples one cluster, from its creation until the end of the run."""

    def __init__(self, plan: StackPlan, cluster: Cluster) -> None:
        self.since = inf
        """The time from which the cluster has been calm, or will be unless something disturbs it."""
        self._cluster = cluster
        self._health = Health(cluster)
        self._state: Hashable = None
        self._hidden_until = -inf
        if plan.lasting - VISIBLE:
            self._hidden_until = inf
        elif plan.faults - VISIBLE:
            self._hidden_until = cluster.now + plan.duration_s
        self._sample()

    def disturb(self) -> None:
        """Record an obstacle that only the workload knows, such as a commit that does not yield to reservations."""
        self.since = max(self.since, self._cluster.now + SETTLED_S)

    def _sample(self) -> None:
        self._cluster.after(SAMPLE_S, self._sample)
        state = self._current_state()
        if state is None:
            self.since = inf
        elif state != self._state:
            self.since = self._cluster.now + SETTLED_S
        self._state = state

    def _current_state(self) -> Hashable:
        """Return a value that stays equal while the cluster is undisturbed, or None if it is not healthy."""
        cluster = self._cluster
        majority = self._health.majority() if cluster.now > self._hidden_until else None
        if majority is None or majority.broken_links or len(majority.nodes) < len(cluster.nodes):
            return None
        running = [each for each in cluster.clients if each.process.alive and not each.process.paused]
        if not all(self._health.reaches(client, majority) for client in running):
            return None

        ballots = []
        for number in cluster.watch.groups:
            leader = cluster.leader_of(number)
            if leader is None or (group := leader.up.replicas.groups[number]).machine.level < MINIMUM:
                return None
            ballots.append(group.replica.ballot)
        return majority, tuple(ballots)
