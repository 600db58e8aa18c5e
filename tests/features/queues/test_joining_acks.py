"""An acknowledgement becomes part of an open transaction only if that has the job's writes."""

import pytest

from ostraka.errors import Permanent
from ostraka.txn import Increment
from tests.client.shared_node import Node
from tests.rigs.clocks import virtual_time


@virtual_time
async def test_a_handler_that_is_a_transaction_of_another_client_can_acknowledge_its_job(clock):
    async def credit(tx, job):
        tx.put("account", job.value)
        await job.ack()

    node = Node(clock)
    async with node.client() as client, node.client() as other:
        queue = client.queue("credits", max_deliveries=1)
        await queue.put("100")
        await queue.run(other.transactional(credit), burst=True)
        assert (await queue.jobs(), (await client.get("account")).text) == ([], "100")


@virtual_time
async def test_a_job_whose_own_acknowledgement_has_failed_is_not_acknowledged_by_a_transaction_around_it(clock):
    async with Node(clock).client() as client:
        queue = client.queue("credits")
        await queue.put("100")
        await client.put("account", "no number")

        async with client.transaction() as tx, queue.take() as job:
            with tx.outside(), pytest.raises(Permanent):
                await job.ack(Increment("account", 100))
        assert await queue.size() == 1
