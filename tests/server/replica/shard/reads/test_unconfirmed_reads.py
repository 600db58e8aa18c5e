"""Which reads a leader serves without a quorum, and what transaction functions return if it has been replaced."""

import pytest

from ostraka.errors import Retryable
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.helpers.upgrades import until_upgraded
from tests.simulation.stack.injectors.replaced_leaders import strand
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


async def client_of_a_replaced_leader(cluster):
    """Return a client whose leader has missed a write of the key "a", and the revision of that write."""
    await until_upgraded(cluster)
    client = cluster.client()
    await client.put("a", "old")
    await client.get("a")
    replaced = cluster.must_lead
    writer = cluster.client(cluster.followers[0].address)

    strand(cluster, replaced, [client.number], 8.0)
    await cluster.until(lambda: cluster.leader is not replaced, 5.0)
    return client, (await writer.put("a", "new")).revision


@pytest.mark.deep
def test_a_function_sees_the_value_of_a_replaced_leader_but_does_not_return_it():
    async def scenario(cluster):
        client, _ = await client_of_a_replaced_leader(cluster)
        seen = []

        async def read(tx):
            seen.append((await tx.get("a")).text)
            return seen[-1]

        assert await client.transact(read, timeout=20.0) == "new"
        assert seen == ["old", "new"]

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("option", ["revision", "min_revision"])
def test_a_replaced_leader_does_not_deny_a_revision_that_it_has_missed(option):
    async def scenario(cluster):
        client, revision = await client_of_a_replaced_leader(cluster)
        with pytest.raises(Retryable):
            await client._core.query(Command(get={"key": b"a", "unconfirmed": True, option: revision}), b"a", 0.3)

    run(scenario)


@pytest.mark.deep
def test_a_follower_passes_an_unconfirmed_read_to_the_leader():
    async def scenario(cluster):
        await cluster.client().put("a", "")
        client = cluster.client_through(cluster.followers[0])
        reply = await client._core.query(Command(get={"key": b"a", "unconfirmed": True}), b"a")
        assert reply.get.header.node == cluster.must_lead.name

    run(scenario)
