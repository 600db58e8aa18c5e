"""No call silently escapes its transaction or the fence of its block."""

from functools import partial

import pytest

from ostraka.errors import Fenced
from ostraka.txn import Put, version
from ostraka.v1.exchange_pb2 import Command
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport, over_shards


@virtual_time
async def test_a_current_read_with_an_option_is_rejected_inside_a_transaction(clock):
    async with over_shards(clock) as client, client.transaction():
        with pytest.raises(RuntimeError, match="transaction"):
            await client.get("key", min_revision=1)
        assert await client.get("key", serializable=True) is None


@virtual_time
async def test_a_generator_is_no_transaction_function(clock):
    async def generate(tx):
        yield tx.put("key", "")

    async with over_shards(clock) as client:
        with pytest.raises(TypeError, match="cannot be a generator"):
            await client.transact(generate)


@virtual_time
async def test_an_acknowledgement_in_a_transaction_takes_no_fence_of_its_own(clock):
    async with over_shards(clock) as client:
        await client.queue("jobs").put("job")
        async with client.queue("jobs").take() as job, client.transaction():
            with pytest.raises(ValueError, match="pass fence= to that transaction"):
                await job.ack(fence=(b"door", 1))


@virtual_time
async def test_a_job_whose_acknowledgement_was_rejected_is_not_acknowledged_without_its_writes(clock):
    cluster = NodeTransport(clock)
    async with client_of(cluster, clock) as client, client_of(cluster, clock, seed=2) as other:
        jobs = client.queue("jobs")
        await jobs.put("job")
        async with jobs.take() as job, other.transaction():
            with pytest.raises(RuntimeError, match="transaction of another client"):
                await job.ack(Put("key", ""))
        assert await jobs.size() == 1


@virtual_time
async def test_a_transactional_handler_with_bound_arguments_acknowledges_its_job_in_its_commit(clock):
    async def credit(tx, key, job):
        tx.increment(key)

    async with over_shards(clock) as client:
        jobs = client.queue("jobs")
        await jobs.put("job")
        await jobs.run(partial(client.transactional(credit), "credited"), burst=True, stop_on_sigterm=False)
        revision = (await client.get("credited")).mod_revision
        assert not await client.count(prefix="_recipes/queue/jobs/jobs/", revision=revision)


@virtual_time
async def test_a_compare_of_the_key_with_the_name_of_a_lock_does_not_replace_its_fence(clock):
    cluster = NodeTransport(clock)

    async def write_after_the_loss(client):
        async with client.lock("door"):
            await cluster.node.call(Command(release={"name": b"door", "force": True}))
            await client.txn([version("door") == 0], then=[Put("key", "")])

    async with client_of(cluster, clock) as client:
        with pytest.raises(Fenced):
            await write_after_the_loss(client)
        assert await client.get("key") is None
