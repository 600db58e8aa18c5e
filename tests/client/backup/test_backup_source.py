"""The data that a backup reads from nodes: held cuts, leases, the description, and a node without a quorum."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext

import pytest

from ostraka._protocol.position import Position
from ostraka.aio import Client
from ostraka.backup import _source as source
from ostraka.backup._hold import RENEW_INTERVAL_S, held_cut
from ostraka.backup._source import SourceShard
from ostraka.errors import Compacted, InvalidRequest, NoSuchShard, TooLarge
from ostraka.v1.backup_pb2 import ReadReplicaRequest
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import PutRequest
from ostraka_server.base.config import History, Placement
from ostraka_server.node.metric_definitions import backup_jobs, held_revisions, last_backup
from ostraka_server.replica.calls import backup_responses
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.shard.checkpoint import holds
from ostraka_server.replica.shard.checkpoint.compaction import CHECK_INTERVAL_S
from ostraka_server.replica.shard.checkpoint.holds import HOLD_TTL_S, NEW_LEADER_GRACE_S
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.cluster import backups
from tests.simulation.stack.helpers.placement import move, sharded
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation

SHORT = History(revisions=1000)
THREE_REPLICAS = Placement(replicas=3)
KEYS = [f"{letter}{number:02}".encode() for letter in "az" for number in range(50)]
COMPACTS_WITHIN_S = NEW_LEADER_GRACE_S + 2 * CHECK_INTERVAL_S
"""The time after which even a new leader has compacted all eligible revisions."""


def leader(cluster: Cluster, number: int) -> Group:
    host = cluster.leader_of(number)
    assert host is not None
    return host.up.replicas.groups[number]


async def fill(client: Client, value: str, times: int = 1) -> None:
    await asyncio.gather(*(client.put(key, value) for _ in range(times) for key in KEYS))


async def load(cluster: Cluster, client: Client, seconds: float) -> None:
    """Write 1,500 revisions into each half of the keys, spread over this time."""
    for _ in range(5):
        await fill(client, "later", times=6)
        await cluster.sleep(seconds / 5)


async def values_at(client: Client, cut: Position) -> list[bytes]:
    return [kv.value async for kv in client.range(revision=cut)]


@asynccontextmanager
async def taken_cut(client: Client, *, is_held: bool) -> AsyncIterator[Position]:
    if is_held:
        async with held_cut(client) as hold:
            yield hold.cut
    else:
        yield await client.position()


async def put_in_system_group(cluster: Cluster, key: bytes, value: bytes) -> None:
    command, replies = Command(put=PutRequest(key=key, value=value)), list[Reply]()
    host = cluster.leader_of(SYSTEM_GROUP)
    assert host is not None and host.process is not None
    call = Call(command.SerializeToString(), command, host.process.clock.now() + 5, replies.append, forwarded=True)
    leader(cluster, SYSTEM_GROUP).submit(call)
    await cluster.until(lambda: bool(replies), 5.0)
    assert replies[0].HasField("put")


@pytest.mark.deep
@pytest.mark.parametrize("is_held", [True, False])
def test_only_a_held_cut_stays_readable_under_load_through_a_leader_kill_and_a_split(is_held: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, writer = cluster.client(), cluster.client()
        await fill(writer, "before", times=5)
        async with taken_cut(client, is_held=is_held) as cut:
            await load(cluster, writer, CHECK_INTERVAL_S)
            cluster.must_lead.kill()
            await load(cluster, writer, CHECK_INTERVAL_S)
            await writer.split("m")
            await load(cluster, writer, HOLD_TTL_S)
            with nullcontext() if is_held else pytest.raises(Compacted):
                assert await values_at(client, cut) == [b"before"] * len(KEYS)
            assert [held_revisions(leader(cluster, shard)) > SHORT.revisions for shard in (1, 2)] == [is_held] * 2
        await cluster.sleep(CHECK_INTERVAL_S)
        for key in (KEYS[0], KEYS[-1]):
            with pytest.raises(Compacted):
                await client.get(key, revision=cut)

    run(scenario, history=SHORT)


@pytest.mark.deep
def test_a_hold_follows_its_shard_to_another_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, paused=True)
        await fill(client, "before")
        async with held_cut(client) as hold:
            await load(cluster, client, 1.0)
            target = next(node for node in cluster.nodes if node not in cluster.voters(1))
            await move(cluster, client, 1, cluster.must_lead, target)
            await cluster.until_caught_up()
            await client.transfer_leader(1, target.name)
            await cluster.sleep(COMPACTS_WITHIN_S)
            assert await values_at(client, hold.cut) == [b"before"] * len(KEYS)
            assert len(leader(cluster, 1).holds) == 1

    run(scenario, size=4, placement=THREE_REPLICAS, history=SHORT)


@pytest.mark.deep
def test_a_new_leader_waits_for_a_client_that_is_briefly_unreachable() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, writer = cluster.client(), cluster.client()
        await fill(writer, "before")
        async with held_cut(client) as hold:
            await load(cluster, writer, 1.0)
            cluster.wires.isolate([client.number], [node.number for node in cluster.nodes], 2 * CHECK_INTERVAL_S)
            await writer.transfer_leader(1, cluster.followers[0].name)
            await cluster.sleep(COMPACTS_WITHIN_S)
            assert await values_at(client, hold.cut) == [b"before"] * len(KEYS)

    run(scenario, history=SHORT)


@pytest.mark.deep
def test_a_cut_is_held_before_it_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, writer = cluster.client(), cluster.client()
        await fill(writer, "before")

        async def delayed_position() -> Position:
            position = await writer.position()
            await load(cluster, writer, COMPACTS_WITHIN_S)
            return position

        monkeypatch.setattr(client, "position", delayed_position)
        async with held_cut(client) as hold:
            assert await values_at(client, hold.cut) == [b"before"] * len(KEYS)

    run(scenario, size=1, history=SHORT)


@pytest.mark.deep
def test_a_hold_moves_only_when_it_is_advanced_and_does_not_block_a_manual_compaction() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await fill(client, "before")
        first = await client.position()
        await fill(client, "later")
        async with held_cut(client, since=first) as hold:
            await load(cluster, client, 1.0)
            second = await hold.next_cut()
            await load(cluster, client, COMPACTS_WITHIN_S)
            assert await values_at(client, first) == [b"before"] * len(KEYS)
            hold.advance(second)
            await cluster.sleep(RENEW_INTERVAL_S + CHECK_INTERVAL_S)
            assert [leader(cluster, 1).machine.compact_revision] == second.revisions
            await client.compact(await client.position())
            with pytest.raises(Compacted):
                await values_at(client, second)

    run(scenario, size=1, history=SHORT)


def test_a_hold_that_is_not_required_is_skipped_if_the_shard_has_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holds, "HOLDS_MAX", 1)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(held_cut(client))
            with pytest.raises(TooLarge, match="run fewer backups"):
                await stack.enter_async_context(held_cut(client))
            hold = await stack.enter_async_context(held_cut(client, required=False))
            assert hold.cut == await client.position()
        assert len(leader(cluster, 1).holds) == 0

    run(scenario, size=1)


@pytest.mark.deep
def test_the_listing_has_every_lease_although_the_shard_is_split_between_its_pages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backup_responses, "EXPORTED_LEASES_MAX", 7)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await asyncio.gather(*(client.put(key, "", ttl=500) for key in KEYS))
        of_keys = {each.lease for each in await client.leases()}
        async with client.lease(ttl=300) as shared, client.lease(ttl=200) as unused, client.lock("lock"):
            for key in ("b", "y"):
                await client.put(key, "", lease=shared)
            pages = source.leases(client)
            listed = await anext(pages)
            await client.split("m")
            listed += [lease async for page in pages for lease in page]
        expected = {(lease, 500_000, True) for lease in of_keys}
        expected |= {(shared.id, 300_000, False), (unused.id, 200_000, False)}
        assert {(lease, ttl_ms, of_key) for lease, ttl_ms, _, of_key, _ in listed} == expected
        assert all(ttl_ms - 10_000 < remaining_ms <= ttl_ms for _, ttl_ms, remaining_ms, *_ in listed)

    run(scenario, size=1)


@pytest.mark.deep
def test_every_node_describes_the_cluster_with_its_settings_and_token_parameters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backups, "PAGE_ROWS", 2)
    settings, floor = {b"settings/%d" % number: b"\xff%d" % number for number in range(5)}, 1 << 60

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.split("m")
        await client.raise_token_floor(floor)
        for key, value in {**settings, b"settings": b"", b"settings0": b""}.items():
            await put_in_system_group(cluster, key, value)
        async with client.lock("z") as lock:
            for node in cluster.nodes:
                found = await source.describe(cluster.client_through(node))
                assert (found.cluster_name, found.settings, found.recoveries) == ("simulated", settings, 0)
                assert found.cluster_id == f"{node.up.replicas.cluster:016x}"
                assert [each[:3] for each in found.shards] == [(1, b"\0", b"m"), (2, b"m", b"")]
                shard = found.shard_of(b"z")
                assert (shard.generation << 44) + shard.token_base + shard.revision == lock.token > floor

    run(scenario)


@pytest.mark.deep
def test_the_time_of_the_last_backup_is_the_same_on_all_nodes_and_survives_a_restart() -> None:
    async def scenario(cluster: Cluster) -> None:
        def reported() -> list[float | None]:
            return [last_backup(node.up.replicas).get(()) if node.serves else None for node in cluster.nodes]

        assert reported() == [0] * 3
        follower = next(node for node in cluster.nodes if node is not cluster.leader_of(SYSTEM_GROUP))
        client = cluster.client_through(follower)
        time_ms = (await source.describe(client)).time_ms
        await source.record_backup(client, 1 << 62)
        await cluster.until_caught_up()
        assert all(seconds is not None and abs(seconds - time_ms / 1000) < 60 for seconds in reported())
        await source.record_backup(client, time_ms - 5000)
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.start()
        await cluster.until(lambda: reported() == [(time_ms - 5000) / 1000] * 3, 20.0)

    run(scenario)


@pytest.mark.deep
def test_a_restarted_node_without_a_quorum_returns_its_local_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "PAGE_ROWS", 30)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await fill(client, "value")
        await client.put(KEYS[-1], "value", ttl=500)
        await client.split("m")
        await put_in_system_group(cluster, b"settings/a", b"1")
        (lease,), expected = await client.leases(), await source.describe(client)
        rows = [(*kv, lease.lease if kv.key == KEYS[-1] else 0) async for kv in client.range()]
        await cluster.until_caught_up()
        await cluster.sleep(5.0)
        survivor = cluster.nodes[0]
        for node in cluster.nodes:
            node.kill()
        survivor.start()
        await cluster.until_serves(survivor)

        found = await source.describe_node(client, survivor.address)
        assert (found.node, found.settings, found.missing) == (survivor.name, {b"settings/a": b"1"}, ())
        assert [each[:6] for each in found.shards] == [each[:6] for each in expected.shards]
        assert [row async for page in source.node_rows(client, survivor.address, found) for row in page] == rows
        listed = [each async for page in source.node_leases(client, survivor.address, found) for each in page]
        assert {(each[0], each[1], each[3]) for each in listed} == {(lease.lease, 500_000, True)}
        for request, error in (
            (ReadReplicaRequest(shard=SYSTEM_GROUP), NoSuchShard),
            (ReadReplicaRequest(shard=9), NoSuchShard),
            (ReadReplicaRequest(shard=1), InvalidRequest),
            (ReadReplicaRequest(shard=1, start=b"c", end=b"b"), InvalidRequest),
        ):
            with pytest.raises(error):
                await client._core.caller.call_node(survivor.address, source.READ_REPLICA, request, timeout=1.0)

    run(scenario)


@pytest.mark.deep
def test_a_node_reports_the_ranges_of_which_it_has_no_replica() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, paused=True)
        await fill(client, "value")
        await client.split("m")
        target = next(node for node in cluster.nodes if node not in cluster.voters(2))
        await move(cluster, client, 2, cluster.voters(2)[0], target)
        await cluster.until_caught_up()
        found = await source.describe_node(client, target.address)
        assert found.missing == ((b"\0", b"m"),)
        assert [row[0] async for page in source.node_rows(client, target.address, found) for row in page] == KEYS[50:]

    run(scenario, size=4, placement=THREE_REPLICAS)


def test_a_child_shard_is_preferred_to_a_parent_that_has_not_applied_the_split() -> None:
    parent, child = SourceShard(1, b"c", b"x", 5, 0, 0, 0), SourceShard(2, b"m", b"t", 9, 0, 0, 0)
    shards, missing = source._divide([parent, child])
    assert [each[:3] for each in shards] == [(1, b"c", b"m"), (2, b"m", b"t"), (1, b"t", b"x")]
    assert missing == [(b"\0", b"c"), (b"x", b"")]


@pytest.mark.deep
def test_each_kind_of_backup_has_its_own_time_until_it_is_forgotten() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def reported() -> tuple[object, ...]:
            await cluster.until_caught_up()
            replicas = cluster.nodes[0].up.replicas
            return last_backup(replicas)[()], *backup_jobs(replicas).values()

        client = cluster.client()
        await source.record_backup(client, 1000)
        await source.record_backup(client, 2000, interval_s=5.0)
        assert await reported() == (2, (1, 0), (2, 5))
        await source.forget_job(client, continuous=True)
        assert await reported() == (2, (1, 0), (0, 0))

    run(scenario)
