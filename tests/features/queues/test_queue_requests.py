"""The calls that add, list and purge jobs send only the requests that they need."""

import asyncio

import pytest

from ostraka._aio.queue.puts import BATCH_OPERATIONS
from ostraka._protocol.queue_keys import CLAIM
from ostraka.errors import TooLarge
from ostraka.txn import Enqueue
from tests.client.shared_node import Node
from tests.rigs.clocks import virtual_time


def transactions(node: Node) -> int:
    return sum(command.HasField("txn") for command in node.commands)


@pytest.mark.parametrize("delay", [None, 60])
@virtual_time
async def test_a_transaction_with_too_many_jobs_fails_after_at_most_two_attempts(clock, delay):
    node = Node(clock)
    node.holds_back = lambda _: transactions(node) > 2
    async with node.client() as client:
        with pytest.raises(TooLarge):
            await client.txn(then=[Enqueue("work", "job", delay=delay) for _ in range(BATCH_OPERATIONS + 1)])


@virtual_time
async def test_no_batch_of_delayed_jobs_is_rejected_as_too_large(clock):
    node = Node(clock)
    async with node.client() as client:
        await client.queue("work").put_many(["job"] * BATCH_OPERATIONS, delay=60)
        assert transactions(node) == 2  # Each job needs a second operation for the index.


@pytest.mark.parametrize(("state", "count"), [("ready", 20), ("delayed", 3), ("failed", 0), (None, 23)])
@virtual_time
async def test_a_list_reads_only_the_jobs_of_its_state_and_reads_them_together(clock, state, count):
    node = Node(clock)
    async with node.client() as client:
        queue = client.queue("work")
        await queue.put_many(["job"] * 20)
        await queue.put_many(["job"] * 3, delay=60)

        replies = []
        node.node.gateway.observer.end = lambda call, reply, now: replies.append(reply)
        assert len(await queue.jobs(state, limit=None)) == count
        assert [len(reply.range.kvs) for reply in replies if reply.HasField("range")] == [count]


@virtual_time
async def test_a_purge_of_the_ready_jobs_spares_a_running_job_whose_claim_expires_meanwhile(clock):
    node = Node(clock)
    async with node.client() as client:
        queue = client.queue("work")
        await queue.put_many(["running", "ready"])
        job = await queue.take()
        (claim,) = [row.key async for row in client.range() if row.key.endswith(CLAIM)]

        node.holds_back = lambda command: command.range.HasField("position")
        purging = asyncio.create_task(queue.purge("ready"))
        await node.has_held_back.wait()
        await client.delete(claim)
        node.deliver()

        assert await purging == 1
        node.holds_back = lambda command: False
        assert [each.id for each in await queue.jobs()] == [job.id]
