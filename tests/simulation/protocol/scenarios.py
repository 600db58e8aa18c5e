"""Scripted runs of the protocol tier, for situations that its random plans rarely reach."""

from dataclasses import replace
from itertools import product

from tests.simulation.protocol.cluster import Cluster
from tests.simulation.protocol.plan import draw

PHASE_S = 10.0
"""The duration of each phase, which is enough for several elections."""


def depose_a_leader_that_keeps_a_learner(seed: int) -> None:
    """Cut a leader and a learner off from the other two voters, while the learner requests read indexes."""
    plan = replace(draw(seed), members=3, lasting=frozenset(), injections=())
    cluster = Cluster(plan, None)
    learner = cluster.membership.add_learner(plan.random("learner"))
    cluster.timeline.run_until(PHASE_S)

    (leader,) = _leaders(cluster)
    minority = {leader, learner.me}
    majority = {host.me for host in cluster.hosts} - minority
    cluster.network.block([*product(minority, majority), *product(majority, minority)])

    # With a correct clock, the leader would step down before its successor has decided anything.
    cluster.membership.by_id[leader].clock.run_at(0.001)
    cluster.timeline.run_until(2 * PHASE_S)
    assert len(_leaders(cluster)) == 2


def _leaders(cluster: Cluster) -> list[int]:
    return [host.me for host in cluster.hosts if host.life.replica.leads]
