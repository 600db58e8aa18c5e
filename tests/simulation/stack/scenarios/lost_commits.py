"""Workloads in which the responses to some commits are lost, after the commits have been applied.

Random plans rarely break a connection within the milliseconds between a commit and its response.
"""

from dataclasses import replace
from random import Random
from unittest.mock import patch

from ostraka.errors import Status, to_wire
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import errors
from ostraka_server.routing.gateway.shard_client import ShardClient
from tests.simulation.faults import Fault
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.tiers import plan as stack_plan
from tests.simulation.stack.tiers.run import Run
from tests.simulation.stack.tiers.stack import TxnsTier
from tests.simulation.stack.workloads.contention import ContentionLoad
from tests.simulation.stack.workloads.cross_shard_transactions import TxnLoad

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


def leave_coordinators_in_doubt(seed: int) -> None:
    """Run the `txns` tier with splits and unknown outcomes as its only faults, and raise `Violation` as it does."""
    request, random = ShardClient.request, Random(seed)

    async def request_unreliably(shards, command, deadline, **options):
        reply = await request(shards, command, deadline, **options)
        is_lost = reply.HasField("commit") and random.random() < LOST
        return errors.deadline(surely_not_done=False) if is_lost else reply

    plan = TxnsTier().draw(seed)
    splits = tuple(each for each in plan.injections if each.fault is Fault.SPLIT)
    with patch.object(ShardClient, "request", request_unreliably):
        Run(replace(plan, members=1, lasting=frozenset(), injections=splits), load=TxnLoad).live()
