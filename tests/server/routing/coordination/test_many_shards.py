"""Operations work across many shards at a cost that is proportional to the work, and the shard count is limited."""

import asyncio
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

from ostraka._core.calls.caller import ClusterCaller
from ostraka._core.calls.snapshots import read_range
from ostraka.errors import Compacted, InvalidRequest, OstrakaError, OutcomeUnknown, TooLarge
from ostraka.txn import Put
from ostraka.v1.kv_pb2 import DESCENDING, RangeRequest
from ostraka_server.base.config import Split
from tests.simulation.stack.injectors.leaderless import without_a_leader
from tests.simulation.stack.simulator import cluster as clusters
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


def shards(cluster):
    return len(cluster.group_numbers) - 1


async def keys_of(scan):
    return [kv.key async for kv in scan]


@pytest.mark.deep
def test_concurrent_splits_do_not_exceed_the_logs_limit_of_groups(monkeypatch) -> None:
    monkeypatch.setattr("ostraka_server.replica.disk.log.acceptor.MAX_GROUPS", 8)
    monkeypatch.setattr("ostraka_server.routing.gateway.routing.MAX_GROUPS", 8)
    # Each node checks this against its own layout.
    monkeypatch.setattr("ostraka_server.services.cluster.splitter.SHARDS_MAX", 7)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for keys in ("m", "ft", "cipw", "bdgknrux"):
            for each in await asyncio.gather(*map(client.split, keys), return_exceptions=True):
                assert isinstance(each, OstrakaError) or not isinstance(each, BaseException)
        await cluster.sleep(5)
        assert shards(cluster) == 7
        with pytest.raises(TooLarge, match="SHARDS_MAX"):
            await client.split("z")
        assert (await client.split("m")).shard == 2
        await client.put("a", "")
        assert await client.count() == 1

    run(scenario)


@pytest.mark.deep
def test_the_first_shard_begins_with_the_smallest_key() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        assert (await client.split(b"\0")).shard == 1
        assert shards(cluster) == 1

    run(scenario)


def split_automatically(monkeypatch, split):
    configs = clusters.configs
    monkeypatch.setattr(
        clusters, "configs", lambda *given, **named: [replace(each, split=split) for each in configs(*given, **named)]
    )


@pytest.fixture
def splits_when_busy(monkeypatch):
    split_automatically(monkeypatch, Split(above_operations=100))


async def load_32_keys(cluster, make_call, per_s):
    await cluster.sleep(2)
    client = cluster.client(balancer={cluster.must_lead.address: 1e9})
    for number in range(32):
        await client.put(f"{number:02}", "")
        await cluster.sleep(0.1)
    began = cluster.now
    async with asyncio.TaskGroup() as calls:  # A single caller reaches only about 100 calls per second.
        for number in range(45 * per_s):
            await cluster.sleep(max(0.0, began + number / per_s - cluster.now))
            calls.create_task(make_call(client, number))


@pytest.mark.deep
@pytest.mark.usefixtures("splits_when_busy")
@pytest.mark.parametrize(
    ("make_call", "per_s", "expected"),
    [
        pytest.param(lambda client, _: client.count(), 130, 1, id="counts read no key"),
        pytest.param(lambda client, _: keys_of(client.range()), 5, 2, id="scans read many"),
        pytest.param(lambda client, number: client.get(f"{number * 7 % 32:02}"), 160, 2, id="gets"),
        pytest.param(lambda client, _: client.put_many({f"{key:02}": "" for key in range(32)}), 5, 2, id="puts"),
        pytest.param(
            lambda client, number: client.put_many({f"log/{number:04}/{key:02}": "" for key in range(32)}),
            5,
            1,
            id="appends",
        ),
    ],
)
@pytest.mark.release
def test_load_splits_a_shard_only_if_the_split_divides_the_load(make_call, per_s, expected) -> None:
    async def scenario(cluster: Cluster) -> None:
        await load_32_keys(cluster, make_call, per_s)
        assert shards(cluster) == expected

    run(scenario)


@pytest.mark.deep
def test_the_status_reports_a_tiny_threshold_and_why_a_shard_is_not_split(monkeypatch) -> None:
    monkeypatch.setattr("ostraka_server.services.cluster.split_policy.AUTOMATIC_SHARDS_MAX", 3)
    monkeypatch.setattr("ostraka_server.services.status.problems.WARNING_SHARDS", 3)
    split_automatically(monkeypatch, Split(above_bytes=512))

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put_many({f"{number:03}": "" for number in range(300)})
        await cluster.sleep(20)
        status = await client.status(cluster.nodes[0].address)
        assert shards(cluster) in (3, 4)
        assert {each.kind for each in status.problems} == {"shards_running_out", "split_threshold_low"}
        assert all("automatic splits stop at 3" in each.split_waits_for for each in status.replicas if each.shard)
        assert (await client.enable_etcd()).enabled

    run(scenario, size=1)


@pytest.mark.deep
def test_revisions_can_be_compared_only_if_they_belong_to_one_shards_history() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        written = [await client.put(key, "") for key in "xbyaz"]
        position, later = await client.position(), (written[1].revision, None)
        scan = client.range(mod_revisions=later, page_size=2)
        assert [kv.key for kv in await scan.page()] == [b"a", b"b"]
        for _ in range(2):
            for past in (position, written[-1].revision):
                assert b"".join(await keys_of(client.range(revision=past, sort_by="mod"))) == b"xbyaz"
                assert b"".join(await keys_of(client.range(revision=past, sort_by="create", limit=3))) == b"xby"
                assert b"".join(await keys_of(client.range(revision=past, mod_revisions=later))) == b"abyz"
            await client.split("m")
            await client.put("c", "")
        paged = client.range(revision=written[-1].revision, mod_revisions=later, page_size=1)
        assert b"".join(await keys_of(paged)) == b"abyz"
        assert [kv.key for kv in await scan.page()] == [b"y", b"z"]
        for past in (None, await client.position()):
            with pytest.raises(InvalidRequest, match="cannot be compared"):
                await keys_of(client.range(revision=past, sort_by="mod"))

    run(scenario)


@pytest.mark.deep
def test_a_partial_compaction_has_an_unknown_outcome() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.split("m")
        for key in "azaz":
            await client.put(key, "")
        position = await client.position()
        with without_a_leader(2):
            await cluster.sleep(5)
            with pytest.raises(OutcomeUnknown, match="some shards are compacted"):
                await client.compact(position)
        await client.compact(position)  # continues the partial compaction

    run(scenario)


@pytest.mark.deep
def test_a_compaction_does_not_use_a_layout_that_lacks_shards_of_its_position() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("z", "")
        await cluster.sleep(2)
        behind = cluster.followers[0]
        cluster.cut_off([behind], 30)
        await client.split("m")
        old = await client.put("z", "old")
        await client.put("z", "new")
        await cluster.client(behind.address).compact(await client.position())
        with pytest.raises(Compacted):
            await client.get("z", revision=old.revision)

    run(scenario)


@pytest.mark.deep
def test_the_first_write_of_a_client_needs_no_other_shard() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for key in "hp":
            await client.split(key)
        with without_a_leader(2):
            await cluster.sleep(5)
            for key in "az":
                await cluster.client().put(key, "")
            fresh = cluster.client()
            too_long, leaderless, *done = await asyncio.gather(
                *(fresh.put(key, "") for key in ("i" * 5000, *"ibcxy")), return_exceptions=True
            )
            assert isinstance(too_long, OstrakaError) and isinstance(leaderless, OstrakaError)
            assert not any(isinstance(each, BaseException) for each in done)
        assert b"".join(await keys_of(client.range())) == b"abcxyz"

    run(scenario)


async def many_shards(cluster, count):
    """Split each shard off from the previous one, and return a key in each."""
    client = cluster.client()
    keys = [f"k{number:02}" for number in range(1, count)]
    for key in keys:
        await client.split(key)
    return ["a", *keys]


@contextmanager
def client_latency(seconds):
    """Delay every client request by `seconds`."""
    call = ClusterCaller.call

    async def slowly(caller, *arguments, **options):
        await caller._clock.sleep(seconds)
        return await call(caller, *arguments, **options)

    with patch.object(ClusterCaller, "call", slowly):
        yield


@pytest.mark.deep
def test_a_lease_outlives_a_long_chain_of_splits() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        async with client.lease(ttl=6) as lease:
            await client.put("a", "", lease=lease)
            await client.put("z", "", lease=lease)
            with client_latency(0.4):
                await many_shards(cluster, 16)
                await cluster.sleep(12)
            assert not lease.lost
            assert await client.count() == 2
        assert await client.count() == 0

    run(scenario)


@pytest.mark.deep
def test_a_lease_is_not_lost_with_a_shard_that_was_only_guessed_to_have_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        holder, other = cluster.client(), cluster.client()
        await other.split("h")
        last = await other.split("p")
        async with holder.lease(ttl=3) as lease:
            await other.put("i", "", lease=lease.id)
            with without_a_leader(last.shard):
                await cluster.sleep(10)
                assert not lease.lost
                assert await other.get("i") is not None

    run(scenario)


@pytest.mark.deep
def test_a_lease_is_copied_to_all_shards_of_a_transaction_concurrently() -> None:
    async def scenario(cluster: Cluster) -> None:
        keys, client = await many_shards(cluster, 12), cluster.client()
        for key in keys:
            await client.put(key, "")
        async with client.lease(ttl=60) as lease:
            with client_latency(0.4):
                await client.txn(then=[Put(key, "", lease=lease) for key in keys], timeout=4)
        assert await client.count() == 0

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("first_is_led", [True, False])
def test_a_lease_that_is_revoked_while_its_shards_are_guessed_is_released(first_is_led) -> None:
    async def scenario(cluster: Cluster) -> None:
        holder, other, lost = cluster.client(), cluster.client(), []
        lease = holder.lease(ttl=9, on_lost=lost.append)
        await lease.grant()
        for key in "ahpz":
            await holder.put(key, "", lease=lease)
        for key in "hpw":
            await other.split(key)
        while not any(each.is_presumed for each in holder._core.leasing.keeper._held.values()):
            await cluster.sleep(0.0005)
        with nullcontext() if first_is_led else without_a_leader(1), suppress(OutcomeUnknown):
            await lease.revoke()
        await cluster.sleep(30)
        assert (lost, await other.count()) == ([], 0)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("written", ["a", "m"])
@pytest.mark.parametrize("limit", [1, 2, 3])
def test_paging_by_a_plain_revision_reads_current_data_or_is_rejected(limit, written, descending):
    """The SDK of commit a54daa1 pages in this way. One shard is still at the revision of the split."""

    async def scenario(cluster):
        client, now = cluster.client(), dict.fromkeys((b"a", b"b", b"m", b"n"), b"old")
        for key, value in now.items():
            await client.put(key, value)
        await client.split("m")
        for key in (written.encode(), bytes([ord(written) + 1])):
            await client.put(key, b"new")
            now[key] = b"new"
        request = RangeRequest(key=b"a", range_end=b"z", limit=limit, sort_order=DESCENDING if descending else 0)
        first = await read_range(client._core.caller, request, 5.0)
        if descending:
            request.range_end = first.kvs[-1].key
        else:
            request.key = first.kvs[-1].key + b"\0"
        request.revision, request.limit = first.read_revision, 0
        if limit > 2 or (descending and limit == 2):  # the rest is in one shard
            rest = await read_range(client._core.caller, request, 5.0)
            assert {kv.key: kv.value for kv in (*first.kvs, *rest.kvs)} == now
        else:
            with pytest.raises(InvalidRequest, match="pass a position"):
                await read_range(client._core.caller, request, 5.0)
        scan = client.range(page_size=limit, descending=descending)
        await keys_of(scan)
        with pytest.raises(InvalidRequest, match="pass a position"):
            await keys_of(client.range(revision=scan.revision))

    run(scenario)
