"""Cross-shard transactions behave as in a single shard when they interact with splits, leases and limits."""

import asyncio
from unittest.mock import patch

import pytest

from ostraka.errors import Fenced, FutureRevision, NoSuchLease, TooLarge
from ostraka.txn import Get, Put, Range, absent, exists
from ostraka_server.routing.coordination.txn.attempt import AttemptRun
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.routing.gateway.shard_client import ShardClient
from ostraka_server.services.cluster.leader_balancer import LeaderBalancer
from tests.simulation.stack.helpers.transactions import nothing_is_left, three_shards
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


@pytest.fixture
def without_leader_balancing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep leaders in place after splits. A transfer would also restart a transaction that is in progress."""
    monkeypatch.setattr(LeaderBalancer, "_choose_offer", lambda balancer, system: None)


@pytest.mark.deep
@pytest.mark.usefixtures("without_leader_balancing")
def test_a_leader_that_has_not_applied_the_split_responds_truthfully_to_a_retried_transaction() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, committed = cluster.client(timeout=60.0), []
        await client.txn(then=[Put("a", "0"), Put("i", "0")])
        await cluster.sleep(4.0)
        behind, other = sorted(cluster.followers, key=lambda node: node.up.replicas.groups[SYSTEM_GROUP].leads)
        other.up.group.replica.may_lead = behind.up.group.replica.may_lead = False
        behind.disk.slowness["store"] = 10_000.0
        for key in "tph":
            await client.split(key)
        behind.up.group.replica.may_lead = True
        reply = AttemptRun._reply

        async def hang_once(this, commit):
            committed.append(commit)
            if len(committed) == 1:
                await asyncio.Event().wait()
            return await reply(this, commit)

        async def add(tx):
            for key in "ai":
                tx.put(key, str(int((await tx.get(key)).value) + 1))

        with patch.object(AttemptRun, "_reply", hang_once):
            adding = asyncio.ensure_future(client.transact(add))
            await cluster.until(lambda: committed, 30.0)
            cluster.must_lead.kill()
            await cluster.until(lambda: behind.up.group.leads, 10.0)
            assert behind.up.group.machine.key_range.has(b"i")
            await cluster.sleep(3.0)
            behind.disk.slowness["store"] = 1.0
            await adding
        assert [kv.value async for kv in client.range()] == [b"1", b"1"]

    run(scenario)


@pytest.mark.deep
def test_an_invalid_operation_in_the_untaken_branch_is_ignored() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await three_shards(cluster)
        for error, operation in ((NoSuchLease, Put("z", "", lease=7)), (FutureRevision, Get("z", revision=999))):
            for key in ("a", "i", "y"):
                done = await client.txn([exists(key)], then=[Put("b", "then"), operation], otherwise=[Put("b", key)])
                assert not done.succeeded
                with pytest.raises(error):
                    await client.txn([absent(key)], then=[Put("b", "then"), Put("j", "then"), operation])
                assert [kv.value async for kv in client.range()] == [key.encode()]
        with pytest.raises(Fenced):
            await client.put("z", "", lease=7, fence=("a lock", 5))
        await nothing_is_left(cluster)

    run(scenario)


@pytest.mark.deep
@pytest.mark.usefixtures("without_leader_balancing")
def test_a_commit_names_its_anchor_even_if_it_writes_nothing_there() -> None:
    """Otherwise a shard that has just split off the anchor would accept the commit, and the child would abort it."""

    async def scenario(cluster: Cluster) -> None:
        client, request, ranges = await three_shards(cluster), ShardClient.request, []

        def record_commits(shards, command, deadline):
            if command.HasField("commit"):
                ranges.append((command.commit.start, command.commit.end))
            return request(shards, command, deadline)

        with patch.object(ShardClient, "request", record_commits):
            assert not (await client.txn([exists("i", "zz")], then=[Put("c", "")], otherwise=[Put("z", "")])).succeeded
        assert [start <= b"c" and end == b"c\0" for start, end in ranges] == [True] * 2

    run(scenario)


@pytest.mark.deep
def test_an_empty_range_where_a_shard_begins_has_no_keys() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await three_shards(cluster)
        await client.put("p", "")
        assert not (await client.txn([exists("p", "p")], then=[Put("a", ""), Put("i", "")])).succeeded
        done = await client.txn(then=[Put("b", ""), Put("j", ""), Range("p", "p")])
        assert not done.results[2].kvs
        assert [kv.key async for kv in client.range()] == [b"b", b"j", b"p"]
        await nothing_is_left(cluster)

    run(scenario)


@pytest.mark.deep
def test_a_range_without_keys_is_not_changed_by_a_split() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("0", "")
        async with client.transaction() as tx:
            await tx.range("a", "z")
            await client.split("m")
            tx.put("0", "done")
        assert (await client.get("0")).value == b"done"

    run(scenario)


@pytest.mark.deep
def test_large_results_can_be_read_but_are_rejected_if_the_log_would_have_to_hold_them() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await three_shards(cluster)
        for number in range(100):
            await client.put(f"r{number}", bytes(16_000))
        assert len((await client.txn(then=[Get("a"), Range("r", "s")])).results[1].kvs) == 100
        with pytest.raises(TooLarge, match=r"paxos\.window_bytes"):
            await client.txn(then=[Put("a", ""), Range("r", "s")])
        assert await client.get("a") is None
        for ranges in (1, 2):
            large = [Put("a", ""), Range("r", "s"), *[Range("i", "j")] * (ranges - 1)]
            assert not (await client.txn([exists("a")], then=large, otherwise=[Put("b", "")])).succeeded
            for number in range(100):
                await client.put(f"i{number}", bytes(16_000))
        await nothing_is_left(cluster)

    run(scenario)


@pytest.mark.deep
def test_a_key_expires_in_time_although_transactions_read_it_continually() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await three_shards(cluster)
        await cluster.sleep(3.0)
        await client.put("z", "", ttl=0.5)
        began = cluster.now

        async def read_until_it_is_gone(number):
            reader = cluster.client()
            await cluster.sleep(number * 0.0013)
            while (await reader.txn(then=[Get("a"), Get("z")])).results[1] is not None:
                assert cluster.now < began + 1.0

        await asyncio.gather(*map(read_until_it_is_gone, range(8)))
        await nothing_is_left(cluster)

    run(scenario)


@pytest.mark.deep
def test_writers_of_a_key_are_as_quick_after_a_transaction_as_before() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, written = await three_shards(cluster), []
        await cluster.sleep(3.0)

        async def write():
            while True:
                written.append(await client.put("z", "", prev=True))

        async def writes_in(seconds):
            await cluster.sleep(0.1)
            written.clear()
            await cluster.sleep(seconds)
            return len(written)

        writers = [client.process.start(write()) for _ in range(30)]
        before = await writes_in(0.1)
        await cluster.client().txn(then=[Put("a", ""), Put("z", "")])
        assert await writes_in(0.1) > before / 2
        for writer in writers:
            writer.cancel()

    run(scenario)
