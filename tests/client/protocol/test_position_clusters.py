"""A position names its cluster, and every other cluster rejects it."""

import pytest

from ostraka._protocol.position import Position
from ostraka._transport import TransportError
from ostraka.errors import Compacted
from ostraka.txn import Count, Get, Put, Txn
from ostraka.v1.common_pb2 import COMPACTED
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse
from tests.features.watches.watch_streams import ALL, Stream
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
@pytest.mark.parametrize("is_sharded", [False, True])
def test_every_position_names_its_cluster_and_one_without_a_name_is_accepted(is_sharded: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        if is_sharded:
            await client.split("m")
        await client.put("a", "old")
        await (scan := client.range(prefix="")).page()
        async with client.watch(prefix="") as watch, client.cache(prefix="") as cache:
            await client.put("a", "new")
            await anext(watch)
            await cache.sync()
            found = [await client.position(), scan.position, watch.position, cache.position]
        assert {Position.parse(str(each)).cluster for each in found} == {(await client.members()).header.cluster}
        saved = scan.position._in_cluster(0)
        assert saved == scan.position != scan.position._in_cluster(1) and hash(saved) == hash(scan.position)
        assert (await client.get("a", revision=saved)).value == b"old"
        async with client.watch(prefix="", after=saved) as watch:
            assert (await anext(watch)).value == b"new" and watch.position.cluster == scan.position.cluster

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("revision", [2, 1000])
def test_every_use_of_a_position_of_another_cluster_fails(revision: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.client().put_many(dict.fromkeys("abc", ""))
        own = await cluster.client().position()
        other = Position.at(revision, b"\0", b"")._in_cluster(own.cluster ^ 1)
        for use in (
            lambda client: client.watch(prefix="", after=other),
            lambda client: client.watch(prefix="", after=other, until=own),
            lambda client: client.watch(prefix="", after=1, until=other),
            lambda client: client.on_change(prefix="", after=other)(print).started(),
            lambda client: client.get("a", revision=other),
            lambda client: client.read("a", serializable=True, min_revision=other),
            lambda client: client.get_many(["a", "b"], revision=other),
            lambda client: client.range(prefix="", revision=other).page(),
            lambda client: client.count(prefix="", revision=other),
            lambda client: client.txn(then=[Put("new", ""), Get("a", revision=other)]),
            lambda client: client.txn(then=[Txn(then=[Count(prefix="a", revision=other)])]),
            lambda client: client.compact(other),
        ):
            with pytest.raises(Compacted, match="belongs to another cluster"):
                await use(cluster.client(timeout=1))
        assert await cluster.client().position() == own

    run(scenario, size=1)


def test_the_range_rpc_returns_and_checks_the_cluster() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def read(**fields) -> RangeResponse:
            request = RangeRequest(key=b"a", range_end=b"z", **fields).SerializeToString()
            address = cluster.nodes[0].address
            return RangeResponse.FromString(await client.wire.unary(address, "/ostraka.v1.KV/Range", request, 3.0))

        await (client := cluster.client()).split("m")
        response = await read()
        assert (await read(position=response.position)).position.cluster == response.header.cluster != 0
        response.position.cluster ^= 1
        with pytest.raises(TransportError) as raised:
            await read(position=response.position)
        assert raised.value.error.detail.reason == COMPACTED

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("revision", [1, 1000])
def test_the_watch_rpc_returns_and_checks_the_cluster(revision: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        own = await cluster.client().position()
        other = Position.at(revision, b"\0", b"")._in_cluster(own.cluster ^ 1)
        accepted, rejected = (Stream(cluster, cluster.nodes[0], after=each.wire, **ALL) for each in (own, other))
        await cluster.sleep(1)
        assert accepted.responses[0].position == own.wire
        assert not rejected.responses and "belongs to another cluster" in rejected.message

    run(scenario, size=1)
