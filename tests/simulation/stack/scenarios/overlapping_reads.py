"""Reads whose requests for a read index overlap, with a write that is acknowledged between them."""

import asyncio

from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.rules.paxos.messages import TakeOver
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.sites import Distance
from tests.simulation.violation import Violation


def read_after_each_write(seed: int) -> None:
    """Raise `Violation` if a get at the follower misses the write that has just returned."""

    async def scenario(cluster: Cluster) -> None:
        follower = cluster.followers[0]
        writer = cluster.client(near=cluster.must_lead)
        reader = cluster.client(near=follower, zone=follower.config.zone, stay_in_zone=True)
        await writer.put("key", "")
        await reader.get("key")
        await cluster.sleep(2)  # The nodes measure their round trips.

        for number in range(5):
            value = b"%d" % number
            put = asyncio.ensure_future(writer.put("key", value))
            await cluster.sleep(0.04)
            earlier = asyncio.ensure_future(reader.get("key"))
            await put
            if (await reader.get("key")).value != value:
                raise Violation("P10", "a get has missed a write that was acknowledged before it began")
            await earlier

    run(scenario, seed=seed, distance=Distance(0.12), zones=3)


def replace_the_leader_between_rounds(seed: int) -> None:
    """Raise `Violation` if the delayed acknowledgement of a round lets a replaced leader serve a later read."""

    async def scenario(cluster: Cluster) -> None:
        leader = cluster.must_lead
        successor, other = cluster.followers
        reader = cluster.client_through(leader, near=leader)
        writer = cluster.client_through(successor, near=successor)
        await writer.put("key", "old")
        await reader.get("key")
        await cluster.sleep(2)  # The nodes measure their round trips.

        # Both followers acknowledge the first round, but the leader receives nothing from them for a while.
        # It receives that acknowledgement from the other follower before it learns of its successor.
        leader.up.replicas.groups[FIRST_GROUP].replica.leadership.reads.fastest = ()
        cluster.wires.lines.clog([(other.number, leader.number)], cluster.now + 0.35)
        cluster.wires.lines.clog([(successor.number, leader.number)], cluster.now + 0.4)
        earlier = asyncio.ensure_future(reader.get("key"))
        await cluster.sleep(0.08)

        group = successor.up.replicas.groups[FIRST_GROUP]
        group.stepper.receive(group.replica.leader, TakeOver(group.replica.ballot))
        successor.process.happen("take over", lambda: successor.up.replicas.driver.wake(group))
        await cluster.until(lambda: group.replica.serving, 0.2)
        await writer.put("key", "new")

        if (await reader.get("key")).value != b"new":
            raise Violation("P10", "a replaced leader has served a get that began after its successor's write")
        await earlier

    run(scenario, seed=seed, distance=Distance(0.02), zones=3)
