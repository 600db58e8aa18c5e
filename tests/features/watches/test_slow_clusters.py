"""Watches and snapshots of a simulated cluster with slow transactions, distant nodes or no majority."""

import asyncio

import pytest

from ostraka.errors import NoLeader
from ostraka.txn import Put
from tests.simulation.network import Conditions
from tests.simulation.stack.helpers.transactions import three_shards
from tests.simulation.stack.injectors.messages import Withholder
from tests.simulation.stack.simulator.cluster import PAXOS, Cluster, run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

SLOW_TRANSACTION_S = 3 * PAXOS.election_timeout_ms / 1000


def test_snapshots_and_watches_advance_while_slow_transactions_overlap() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, withholder = await three_shards(cluster), Withholder(cluster)
        writer, running = cluster.client(), await client.watch("a", "z")
        is_writing = True

        async def write_slowly(key: str) -> None:
            while is_writing:
                rule = withholder.withhold("resolve", key.encode())
                writing = asyncio.create_task(writer.txn(then=[Put(f"a{key}", ""), Put(key, "")], timeout=30))
                await cluster.sleep(SLOW_TRANSACTION_S)
                withholder.release(rule)
                await writing
                await cluster.sleep(0.05)

        writers = []
        for key in "iq":
            writers.append(asyncio.create_task(write_slowly(key)))
            await cluster.sleep(SLOW_TRANSACTION_S / 2)
        try:
            assert await client.count("a", "z", timeout=10) == 4
            async with client.watch("a", "z", timeout=10), client.cache("a", "z", timeout=10) as cache:
                await client.put("b", "")
                await cache.sync()
                assert "b" in cache
            while (event := await running.poll(2 * SLOW_TRANSACTION_S)) and event.key != b"b":
                pass
            assert event is not None
        finally:
            is_writing = False
            await asyncio.gather(*writers)
            await running.close()

    run(scenario)


def test_a_watch_starts_in_its_shards_concurrently() -> None:
    round_trip_s = 0.1

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for key in "bcdefgh":
            await client.split(key)
        position = await client.position()
        cluster.wires.lines.conditions = Conditions(delay_s=(round_trip_s / 2, round_trip_s / 2))

        began = cluster.now
        async with client.watch(prefix="", after=position):
            assert round_trip_s <= cluster.now - began < 3 * round_trip_s

    run(scenario, size=1)


def test_a_watch_that_a_stuck_transaction_keeps_from_starting_names_the_shard() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, withholder = await three_shards(cluster), Withholder(cluster)
        rule = withholder.withhold("resolve", b"i")
        await client.txn(then=[Put("a", ""), Put("i", "")])
        for end in ("j", "z"):
            with pytest.raises(NoLeader, match="holds keys of shard 2 "):
                await client.watch("h", end)
        withholder.release(rule)

    run(scenario)


def test_errors_without_a_majority_name_a_shard_and_count_a_restarted_node_as_reachable(caplog) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await three_shards(cluster)
        async with client.watch("a", "z"):
            for node in cluster.nodes:
                node.kill()
            await cluster.sleep(20)
            assert any("no node can be reached" in message for message in caplog.messages)
            assert not any("ostraka dev" in message for message in caplog.messages)

            cluster.nodes[0].start()
            await cluster.sleep(3)
            for end in ("b", "z"):
                with pytest.raises(NoLeader, match=r"shard \d"):
                    await client.watch("a", end)
        for node in cluster.nodes[1:]:
            node.start()

    run(scenario)
