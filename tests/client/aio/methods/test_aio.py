"""The public behavior of the asyncio client, against an in-memory cluster."""

from collections.abc import Awaitable, Callable

import pytest

from ostraka import errors
from ostraka._core.calls.scan import PAGE_KEYS
from ostraka._protocol.values import DeleteResult, KeyValue, PutResult
from ostraka.aio import Client
from ostraka.errors import Status
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Call, Reply
from ostraka.v1.kv_pb2 import RangeResponse
from ostraka.v1.lease_pb2 import LeaseInfo, LeasesResponse
from ostraka.v1.lock_pb2 import LockInfo, LocksResponse
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing


@virtual_time
async def test_put_get_delete(clock: VirtualClock) -> None:
    async with client_of(FakeCluster(), clock) as client:
        assert await client.get("k") is None
        assert await client.put("k", "ö") == PutResult(revision=2)
        assert await client.put(b"k", b"\xff", prev=True) == PutResult(3, KeyValue(b"k", "ö".encode(), 2, 2, 1))
        assert await client.get("k") == KeyValue(b"k", b"\xff", 2, 3, 2)
        assert await client.put("new", "", prev=True) == PutResult(4, None)
        assert await client.delete("k") == DeleteResult(revision=5, deleted=1)
        assert await client.delete("k", prev=True) == DeleteResult(5, 0)
        assert await client.delete("new", prev=True) == DeleteResult(6, 1, (KeyValue(b"new", b"", 4, 4, 1),))


@virtual_time
async def test_ranges_counts_and_range_deletes(clock: VirtualClock) -> None:
    async with client_of(FakeCluster(), clock) as client:
        for key in ("a", "b1", "b2", "b\xff", "c"):
            await client.put(key, f"value of {key}")

        async def keys(*args: str, prefix: str | None = None, limit: int | None = None) -> list[str]:
            return [kv.key.decode() async for kv in client.range(*args, prefix=prefix, limit=limit)]

        assert await keys() == ["a", "b1", "b2", "b\xff", "c"]
        assert await keys("b1", "") == ["b1", "b2", "b\xff", "c"]
        assert await keys("a", "b2") == ["a", "b1"]
        assert await keys(prefix="b") == ["b1", "b2", "b\xff"]
        assert await keys(prefix="b", limit=2) == ["b1", "b2"]
        assert await keys(limit=0) == []
        assert [kv.value async for kv in client.range("a", "b", keys_only=True)] == [b""]
        assert await client.count() == 5
        assert await client.count(prefix="b") == 3
        assert await client.count("b2", "c") == 2
        assert (await client.delete("b1", end="b2")).deleted == 1
        assert (await client.delete(prefix="b")).deleted == 2
        assert (await client.delete("b", end="zz")).deleted == 1
        assert await client.count(start="") == 1


@virtual_time
async def test_a_range_continues_after_a_truncated_page(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with client_of(cluster, clock) as client:
        for i in range(100):
            await client.put(f"key{i:03}", "v" * 50)
        before = sum(len(node.calls) for node in cluster.nodes)
        found = [kv.key async for kv in client.range(prefix="key", limit=90)]
        assert found == [b"key%03d" % i for i in range(90)]
        assert sum(len(node.calls) for node in cluster.nodes) - before > 5  # The fake node's pages are small.


@virtual_time
async def test_a_page_request_does_not_exceed_the_limit(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await client.put("a", "v")
        for limit in (None, 3, PAGE_KEYS + 1):
            _ = [kv async for kv in client.range(limit=limit)]
        assert [call.command.range.limit for call in cluster.nodes[0].calls[1:]] == [PAGE_KEYS, 3, PAGE_KEYS]


@virtual_time
async def test_an_empty_page_that_is_not_the_last_is_a_server_fault(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    cluster.nodes[0].behaviour = lambda call: Reply(range=RangeResponse(more=True))
    async with client_of(cluster, clock) as client:
        with pytest.raises(errors.ServerFault, match="more keys follow"):
            _ = [kv async for kv in client.range()]


@virtual_time
async def test_serializable_reads_are_marked_and_go_to_any_node(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with client_of(cluster, clock) as client:
        await client.put("k", "v")
        await turns()  # The client fetches the members and the layout.
        cluster.leader = None
        for _ in range(3):
            assert await client.get("k", serializable=True) is not None
            assert await client.count(serializable=True) == 1
            assert [kv.key async for kv in client.range(serializable=True)] == [b"k"]
        local = [call.command for node in cluster.nodes for call in node.calls if not call.command.HasField("put")]
        assert all(pb.SERIALIZABLE in (command.get.strength, command.range.strength) for command in local)
        assert all(node.calls for node in cluster.nodes)


@virtual_time
async def test_administrative_calls(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with client_of(cluster, clock) as client:
        assert (await client.status("a2:1")).header.node == "n2"
        assert [member.node for member in (await client.members()).members] == ["n1", "n2", "n3"]
        assert (await client.shards()).shards[0].leader_node == "n1"
        await client.transfer_leader(1, "n3")
        assert (await client.shards()).shards[0].leader_node == "n3"
        cluster.named("n2").up = False
        with pytest.raises(errors.ConnectionLost, match=r"connection refused \(a2:1\)"):
            await client.status("a2:1")
        assert clock.now() == 0.0


@virtual_time
async def test_read_only_administrative_calls_do_not_probe_the_node_first(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await client.members()
        refreshes = cluster.refreshes
        await client.members()
        assert cluster.refreshes == refreshes + 1
        await client.shards()
        assert cluster.refreshes == refreshes + 1


@pytest.mark.parametrize(
    "read",
    [
        lambda client: client.get("k"),
        lambda client: client.read("k"),
        lambda client: client.count(),
        lambda client: client.locks(),
        lambda client: client.leases(),
        lambda client: client.lock("door").locked(),
        lambda client: client.election("door").leader(),
    ],
    ids=["get", "read", "count", "locks", "leases", "locked", "leader"],
)
def test_a_read_whose_response_is_lost_is_retried(read: Callable[[Client], Awaitable[object]]) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = FakeCluster(1)
        (node,) = cluster.nodes

        def once_lost(call: Call) -> Reply:
            if len(node.calls) == 1:
                return failing(Status.UNAVAILABLE, pb.NO_LEADER, surely_not_done=False)(call)
            kind = call.command.WhichOneof("request")
            others = {"locks": Reply(locks=LocksResponse()), "leases": Reply(leases=LeasesResponse())}
            return others[kind] if kind in others else node.serve(call)

        node.behaviour = once_lost
        async with client_of(cluster, clock) as client:
            await read(client)
        assert len(node.calls) == 2

    check()


@virtual_time
async def test_locks_and_leases_are_listed_page_by_page(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    names = [b"a", b"b", b"c"]

    def page(call: Call) -> Reply:
        after = call.command.locks.after or b"%c" % (ord("a") - 1 + call.command.leases.after)
        name = next(each for each in names if each > after)
        if call.command.HasField("locks"):
            return Reply(locks=LocksResponse(locks=[LockInfo(name=name)], more=name != b"c"))
        return Reply(leases=LeasesResponse(leases=[LeaseInfo(lease=names.index(name) + 1)], more=name != b"c"))

    cluster.nodes[0].behaviour = page
    async with client_of(cluster, clock) as client:
        assert [lock.name for lock in await client.locks()] == names
        assert [lease.lease for lease in await client.leases()] == [1, 2, 3]


@virtual_time
async def test_finishing_an_upgrade_returns_the_new_level(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with client_of(cluster, clock) as client:
        assert await client.finish_upgrade() == 5


@virtual_time
async def test_invalid_arguments_are_rejected_locally(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with client_of(cluster, clock) as client:
        for timeout in (0, -1, float("inf"), float("nan")):
            with pytest.raises(ValueError, match="positive and finite"):
                await client.get("k", timeout=timeout)
        with pytest.raises(ValueError, match="no keys were specified"):
            await client.delete()
        with pytest.raises(ValueError, match="end is empty"):
            await client.delete("k", end="")
        with pytest.raises(ValueError, match="limit must be 0 or more; got -1"):
            client.range(limit=-1)
        with pytest.raises(TypeError, match="not int"):
            await client.put("k", 1)  # type: ignore[arg-type]
    assert not any(node.calls for node in cluster.nodes)


@pytest.mark.parametrize(
    ("endpoints", "message"),
    [
        ("7401", "'7401' is not of the form host:port"),
        ("a:", "'a:' is not"),
        (["a:1", "b:x"], "'b:x' is not"),
        (":7401", "':7401' is not"),
        ("a:65536", "'a:65536' is not"),
        ("a:0", "'a:0' is not"),
        ("::1:7401", "'::1:7401' is not of the form host:port; write it like"),
        ("[a:1]:7401", "is not"),
        ("a?b:7401", "is not"),
        ([], "no endpoints"),
    ],
)
def test_endpoints_are_checked(endpoints: str | list[str], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Client(endpoints, _transport=FakeCluster())


@pytest.mark.parametrize("endpoints", ["a:1,b:2,", "http://a:1/ b:2", ["grpc://a:1", "b:2/"]])
def test_endpoints_may_be_one_string_or_urls(endpoints: str | list[str]) -> None:
    assert repr(Client(endpoints, _transport=FakeCluster())) == "<ostraka.aio.Client of a:1, b:2>"


def test_the_port_may_be_left_out() -> None:
    client = Client("localhost,[::1],a:1,ostraka://b", _transport=FakeCluster())
    assert repr(client) == "<ostraka.aio.Client of localhost:7401, [::1]:7401, a:1, b:7401>"


@pytest.mark.parametrize(("host", "port"), [("", 7401), ("a:1", 7401), ("a", 0), ("a", 70000)])
def test_host_and_port_are_checked(host: str, port: int) -> None:
    with pytest.raises(ValueError, match="is not of the form host:port"):
        Client(host=host, port=port, _transport=FakeCluster())


@virtual_time
async def test_an_ipv6_address_is_a_host(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    cluster.nodes[0].address = "[::1]:1"
    for client in (
        Client(host="::1", port=1, _transport=cluster, _clock=clock),
        Client("[::1]:1", _transport=cluster, _clock=clock),
    ):
        await client.put("k", "v")
        await client.close()
    assert len(cluster.nodes[0].calls) == 2


def test_repr_shows_the_endpoints() -> None:
    assert repr(Client(["a:1", "b:2"], _transport=FakeCluster())) == "<ostraka.aio.Client of a:1, b:2>"


def test_endpoints_combined_with_a_host_are_rejected() -> None:
    with pytest.raises(ValueError, match="not both"):
        Client("a:1", host="b", _transport=FakeCluster())


@virtual_time
async def test_host_and_port_are_an_endpoint(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with Client(host="a2", port=1, _transport=cluster, _clock=clock) as client:
        await client.get("k")
    assert len(cluster.named("n2").calls) == 1
    assert cluster.closed
