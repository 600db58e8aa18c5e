"""Renewals get truthful responses during a large delete, whatever else waits for that delete."""

import asyncio

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.shard.status import why_not_ready
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.slow_entries import slow_down

pytestmark = pytest.mark.simulation

TTL_MS = 5000
LOCK, GRANTED, OF_KEY, ABSENT, WAITER = range(7, 12)
SESSION = {"client": 77, "sequence": 1}


def renew(*leases, **options):
    return {"renew": {"key": b"a", "leases": leases, **options}}


def submit(cluster, request):
    return asyncio.ensure_future(
        cluster.must_lead.up.gateway.backend.shards.request(Command(**request), cluster.now + 20)
    )


def begin_delete(cluster, seconds):
    for group in cluster.groups(1):
        slow_down(group, b"old/", seconds)
    return submit(cluster, {"delete": {"key": b"old/", "range_end": b"old0"}})


async def create_leases(cluster):
    await cluster.client().lease(5, id=GRANTED).grant(renew=False)
    await submit(cluster, {"register": {"client": SESSION["client"]}})
    await submit(cluster, {"leased_put": {"put": {"key": b"k"}, "lease": OF_KEY, "ttl_ms": TTL_MS}})
    for owner in LOCK, WAITER:
        await submit(cluster, {"acquire": {"name": b"lock", "owner": owner, "ttl_ms": TTL_MS}})


@pytest.mark.deep
@pytest.mark.parametrize(
    ("write", "pending"),
    [
        ({"release": {"name": b"lock", "owner": LOCK}}, [LOCK]),
        ({"release": {"name": b"lock", "force": True}}, [LOCK]),
        ({"release": {"name": b"lock", "owner": WAITER}}, []),
        ({"revoke": {"key": b"a", "lease": GRANTED}}, [GRANTED]),
        ({"grant": {"key": b"a", "lease": GRANTED, "ttl_ms": 1000}}, [GRANTED]),
        (renew(LOCK, ttl_ms=1000), [LOCK]),
        (renew(LOCK, ttl_ms=9000), []),
        (renew(LOCK, ttl_ms=1000, add=True), []),
        ({"delete": {"key": b"k"}}, [OF_KEY]),
        ({"leased_put": {"put": {"key": b"n"}, "lease": ABSENT, "ttl_ms": TTL_MS}}, [ABSENT]),
    ],
)
def test_only_the_leases_that_an_unapplied_write_may_change_are_pending(write, pending):
    async def scenario(cluster):
        await create_leases(cluster)
        writes = [begin_delete(cluster, 1.5), submit(cluster, write)]
        await cluster.sleep(0.2)

        leases = [LOCK, GRANTED, OF_KEY, ABSENT]
        strict = submit(cluster, renew(*leases))
        early = (await submit(cluster, renew(*leases, allows_pending=True))).renew
        assert not writes[0].done()
        assert [leases[index] for index in early.pending_indexes] == pending
        assert early.remaining_ms == [0 if each in (*pending, ABSENT) else TTL_MS for each in leases]

        final = (await strict).renew
        assert writes[0].done() == bool(pending)
        assert not final.pending_indexes
        await asyncio.gather(*writes)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("delay_s", [0, 0.3], ids=["proposed behind the delete", "queued"])
@pytest.mark.parametrize(
    "renewal",
    [
        renew(LOCK),
        renew(LOCK, ttl_ms=TTL_MS) | SESSION,
        {"batch": {"commands": [renew(LOCK), renew(OF_KEY)]}} | SESSION,
    ],
    ids=["plain", "reacquire", "batch"],
)
def test_every_form_of_renewal_overtakes_the_delete(renewal, delay_s):
    async def scenario(cluster):
        await create_leases(cluster)
        await cluster.sleep(1)
        deletion = begin_delete(cluster, 1.5)
        if delay_s:
            await cluster.sleep(delay_s)

        reply = await submit(cluster, renewal)
        assert not deletion.done()
        assert all(each.renew.remaining_ms == [TTL_MS] for each in reply.batch.replies or [reply])

        await deletion
        (lease,) = (await submit(cluster, {"leases": {"key": b"a", "lease": LOCK}})).leases.leases
        assert lease.remaining_ms > TTL_MS - 500

    run(scenario, size=1)


@pytest.mark.deep
def test_a_queued_batch_is_divided_if_a_put_delays_its_renewal():
    async def scenario(cluster):
        await create_leases(cluster)
        deletion = begin_delete(cluster, 2)
        await cluster.sleep(0.2)

        reply = await submit(cluster, {"batch": {"commands": [renew(LOCK), {"put": {"key": b"n"}}]}})
        assert "separately" in reply.error.message
        assert not deletion.done()
        assert await cluster.client().get("n") is None

    run(scenario, size=1)


@pytest.mark.deep
def test_a_worker_keeps_its_lock_and_its_other_job_while_it_acknowledges_one_and_all_replicas_stay_ready():
    async def scenario(cluster):
        client = cluster.client(timeout=20)
        queue = client.queue("mail", ttl=2)
        await queue.put_many(["first", "second"])
        first = await queue.take()
        second = await queue.take()
        lost = []
        async with client.lock("lock", timeout=2, on_lost=lost.append):
            for group in cluster.groups(1):
                slow_down(group, b"old/", 8)
            writes = asyncio.gather(client.delete(prefix="old/"), first.ack())
            await cluster.sleep(7.5)
            assert not (writes.done() or lost or second.lost)
            assert [why_not_ready(group) for group in cluster.groups(1)] == [None] * 3

            await writes
            await second.ack()

    run(scenario)


def test_explicit_renewals_that_share_a_batch_survive_a_split_that_their_client_has_missed():
    async def scenario(cluster):
        client = cluster.client()
        leases = [client.lease(30, near=key) for key in "az"]
        for lease in leases:
            await lease.grant(renew=False)
        await cluster.client().split("m")
        assert await asyncio.gather(*(lease.renew() for lease in leases)) == [30, 30]

    run(scenario, size=1)
