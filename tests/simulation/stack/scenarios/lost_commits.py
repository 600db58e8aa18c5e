"""Contended transfers on a node that loses the responses to some commits, after it has applied them.

Random plans rarely break a connection within the milliseconds between a commit and its response.
"""

from __future__ import annotations

from dataclasses import replace

from ostraka.errors import Status, to_wire
from ostraka.v1.exchange_pb2 import Reply
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.tiers import plan as stack_plan
from tests.simulation.stack.tiers.run import Run
from tests.simulation.stack.workloads.contention import ContentionLoad

LOST = 0.2
"""The share of the responses to transactions that are lost."""


def lose_responses_to_commits(seed: int) -> None:
    """Run the workload of the `contention` tier without other faults, and raise `Violation` as it does."""

    async def lose_responses(cluster: Cluster) -> None:
        gateway = cluster.nodes[0].up.gateway
        submit = gateway.submit

        def submit_unreliably(command, timeout_ms, respond, **options):
            def on_reply(reply: Reply) -> None:
                is_lost = reply.HasField("txn") and cluster.random.random() < LOST
                respond(Reply(error=to_wire(Status.UNAVAILABLE, "the connection broke")) if is_lost else reply)

            return submit(command, timeout_ms, on_reply, **options)

        gateway.submit = submit_unreliably

    plan = replace(stack_plan.draw(seed), members=1, duration_s=1.0, lasting=frozenset(), injections=())
    Run(plan, load=ContentionLoad, prepare=lose_responses).live()
