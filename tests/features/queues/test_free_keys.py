"""A put whose deduplication key is free does not read the key's lane, and still never overlooks a successor."""

import asyncio

import pytest

from ostraka._protocol.queue_keys import Keys
from ostraka.errors import JobLost, OutcomeUnknown
from ostraka.txn import Delete, Enqueue, Put, absent
from tests.client.aio.recipes.recipe_steps import counting_requests, drain, expire, keys, losing_one_response
from tests.client.shared_node import Node
from tests.rigs.clocks import virtual_time
from tests.simulation.stack.helpers.upgrades import until_upgraded
from tests.simulation.stack.simulator.cluster import run

KEYS = Keys("work")
CALLERS = 16


async def put_in_transaction(client, key):
    async with client.transaction() as tx:
        await tx.get(f"data/{key}")
        tx.put(f"data/{key}", "")
        tx.enqueue("work", "new", key=key)


WAYS_TO_PUT = {
    "put": lambda client, key: client.queue("work").put("new", key=key),
    "get_or_put": lambda client, key: client.queue("work").get_or_put("new", key=key),
    "put_many": lambda client, key: client.queue("work").put_many(["new", "new"], keys=[key, key]),
    "txn": lambda client, key: client.txn([absent("x")], then=[Enqueue("work", "new", key=key)]),
    "transaction": put_in_transaction,
    "several queues": lambda client, key: client.txn(then=[Enqueue(name, "new", key=key) for name in ("a", "work")]),
}


async def with_successor(cluster):
    """Return a client, a queue and its running job, for which a successor waits."""
    await until_upgraded(cluster)
    client = cluster.client()
    queue = client.queue("work")
    await queue.put("first", key="k")
    job = await queue.take(0)
    await queue.put("successor", key="k")
    return client, queue, job


@pytest.mark.simulation
@pytest.mark.deep
@pytest.mark.parametrize("split", [None, KEYS.markers, KEYS.waiting])
def test_a_successor_whose_holder_has_ended_absorbs_each_kind_of_put(split):
    async def scenario(cluster):
        client, queue, job = await with_successor(cluster)
        if split:
            await client.split(split)

        # This is the acknowledgement of a worker of 0.11, which knows only these keys.
        holder = job._claim.job.key
        await client.txn(then=[Delete(holder), Delete(holder + b"/claim"), Delete(KEYS.marker(b"k"))])
        for put in WAYS_TO_PUT.values():
            await put(client, "k")
        await asyncio.gather(*(put(client, "k") for put in WAYS_TO_PUT.values()))
        assert await drain(queue) == ["successor"]

    run(scenario, size=1)


@pytest.mark.simulation
@pytest.mark.parametrize("is_applied", [False, True])
def test_the_put_of_a_successor_can_be_repeated_after_an_unknown_outcome(is_applied):
    async def scenario(cluster):
        await until_upgraded(cluster)
        queue = cluster.client().queue("work")
        await queue.put("first", key="k")
        async with queue.take(0):
            with losing_one_response("txn", is_applied=is_applied), pytest.raises(OutcomeUnknown):
                await queue.put("second", key="k")
        await queue.put("second", key="k")
        assert await drain(queue) == ["second"]

    run(scenario, size=1)


@pytest.mark.simulation
@pytest.mark.deep
@pytest.mark.parametrize("ending", ["run", "delete", "purge", "replace"])
def test_a_successor_leaves_no_key_behind(ending):
    async def scenario(cluster):
        client, queue, job = await with_successor(cluster)
        await job.ack(*([Enqueue(queue, "next step", key="k")] if ending == "replace" else []))
        if ending == "delete":
            assert await queue.delete(key="k")
        elif ending == "purge":
            assert await queue.purge("waiting")
        assert await drain(queue) == {"run": ["successor"], "replace": ["next step"]}.get(ending, [])
        assert await keys(client) == [KEYS.counter]

    run(scenario, size=1)


@pytest.mark.simulation
def test_a_key_is_free_after_its_successor_was_deleted_like_any_other_key():
    async def scenario(cluster):
        client, queue, job = await with_successor(cluster)
        await job.ack()
        await client.delete(prefix=KEYS.waiting)
        await queue.put("new", key="k")
        assert await drain(queue) == ["new"]

    run(scenario, size=1)


@pytest.mark.simulation
def test_a_lost_job_does_not_replace_its_successor():
    async def scenario(cluster):
        client, queue, job = await with_successor(cluster)
        await expire(client, job)
        with pytest.raises(JobLost):
            await job.ack(Enqueue(queue, "next step", key="k"))
        assert [each.text for each in await queue.jobs()] == ["first", "successor"]

    run(scenario, size=1)


@pytest.mark.parametrize("way", WAYS_TO_PUT)
@virtual_time
async def test_concurrent_puts_of_free_keys_share_all_their_requests(clock, way):
    node = Node(clock)
    async with node.client() as client:
        await WAYS_TO_PUT[way](client, "first")
        node.commands.clear()
        await asyncio.gather(*(WAYS_TO_PUT[way](client, str(number)) for number in range(CALLERS)))
        assert len(node.commands) < CALLERS
        assert await client.queue("work").size() == 1 + CALLERS


@pytest.mark.simulation
@pytest.mark.parametrize("in_transaction", [False, True])
def test_concurrent_jobs_that_pass_their_keys_on_share_their_requests(in_transaction):
    async def scenario(cluster):
        await until_upgraded(cluster)
        client = cluster.client()
        queue = client.queue("work")
        names = list(map(str, range(CALLERS)))
        await queue.put_many(names, keys=names)
        jobs = await asyncio.gather(*(queue.take(0) for _ in names))

        async def pass_on(job):
            if not in_transaction:
                return await job.ack(Enqueue(queue, "next step", key=job.text))
            async with client.transaction() as tx:
                tx.enqueue(queue, "next step", key=job.text)
                tx.ack(job)

        with counting_requests(client) as counts:
            await asyncio.gather(*map(pass_on, jobs))
        assert counts.total() < CALLERS
        assert await queue.size() == CALLERS

    run(scenario, size=1)


@virtual_time
async def test_the_keys_of_several_queues_are_read_together(clock):
    node = Node(clock)
    async with node.client() as client:
        await client.txn(then=[Put("data", ""), *(Enqueue(name, "", key="k") for name in "abc")])
        reads = [command.gets.keys for command in node.commands if command.HasField("gets")]
        assert reads == [[Keys(name).marker(b"k") for name in "abc"]]


@virtual_time
async def test_both_branches_of_a_transaction_can_be_full_of_jobs_with_keys(clock):
    async with Node(clock).client() as client:
        then, otherwise = ([Enqueue("work", "", key=f"{branch}{n}") for n in range(63)] for branch in "ab")
        assert await client.txn([absent("data")], then=then, otherwise=otherwise)
        assert await client.queue("work").size() == 63
