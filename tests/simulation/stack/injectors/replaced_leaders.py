"""F5 with F25: a leader that has been replaced, does not know it, and still responds to some clients.

A partition alone rarely has this effect, because a leader without a quorum steps down before the next one is elected.
"""

from random import Random

from tests.simulation.faults import Fault
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host

SLOW_RATE = 0.02
"""The rate of the leader's clock, at which its election timeout outlasts the partition."""


def strand(cluster: Cluster, leader: Host, clients: list[int], seconds: float) -> None:
    """Partition a leader and the clients with these numbers from all others, and slow its clock meanwhile."""

    def set_rate(rate: float) -> None:
        leader.clock.run_at(rate)
        if leader.process is not None:
            leader.process.clock.reschedule()

    side = [leader.number, *clients]
    others = [each.number for each in (*cluster.nodes, *cluster.clients) if each.number not in side]
    cluster.wires.isolate(side, others, seconds)

    set_rate(SLOW_RATE)
    cluster.after(seconds, lambda: set_rate(1.0))


def strike(scene: Scene, random: Random) -> None:
    """Strand the leader of a random shard together with half of the clients."""
    cluster = scene.cluster
    leader = cluster.leader_of(scene.shard(random))
    if leader is not None:
        scene.fired(Fault.REPLACED_LEADER)
        clients = [client.number for client in cluster.clients]
        strand(cluster, leader, random.sample(clients, len(clients) // 2), random.uniform(3.0, 5.0))
