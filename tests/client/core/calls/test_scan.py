"""Scans read a range page by page, at one revision."""

import asyncio

import pytest

from ostraka import errors
from ostraka._core.calls.scan import Scan
from ostraka._util.clock import next_turn
from ostraka.aio import Client
from ostraka.v1 import common_pb2 as pb
from ostraka.v1 import kv_pb2
from ostraka.v1.exchange_pb2 import Call, Reply
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing


async def fill(client: Client, count: int = 40) -> None:
    for i in range(count):
        await client.put(f"key{i:03}", "v" * 50)


def pages_of(cluster: FakeCluster) -> list[kv_pb2.RangeRequest]:
    return [command.range for command in cluster.commands if command.HasField("range")]


@virtual_time
async def test_later_pages_request_the_revision_of_the_first(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await fill(client)
        scan = client.range(max_staleness=5.0, min_revision=3)
        assert scan.revision == 0
        await anext(scan)
        assert scan.revision == 41
        await client.put("later", "v")
        _ = [kv async for kv in scan]
        first, *later = pages_of(cluster)
        assert (first.strength, first.revision, first.min_revision) == (pb.BOUNDED, 0, 3)
        assert len(later) > 2
        for page in later:
            assert (page.strength, page.revision) == (pb.SERIALIZABLE, 41)
            assert page.max_staleness_ms == page.min_revision == page.at_unix_ms == 0
        assert scan.revision == 41


@virtual_time
async def test_later_pages_come_from_any_node(clock: VirtualClock) -> None:
    cluster = FakeCluster()
    async with client_of(cluster, clock) as client:
        await fill(client)
        _ = [kv async for kv in client.range()]
        assert all(any(call.command.HasField("range") for call in node.calls) for node in cluster.nodes)


@virtual_time
async def test_a_descending_scan_continues_before_the_last_key(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    keys = [b"c", b"b", b"a"]

    def descending(call: Call) -> Reply:
        end = call.command.range.range_end
        left = [key for key in keys if end == b"\0" or key < end]
        kvs = [pb.KeyValue(key=key) for key in left[:1]]
        response = kv_pb2.RangeResponse(kvs=kvs, more=len(left) > 1, read_revision=4)
        response.header.node = "n1"
        return Reply(range=response)

    cluster.nodes[0].behaviour = descending
    async with client_of(cluster, clock) as client:
        assert [kv.key async for kv in client.range(descending=True)] == keys
    assert all(page.sort_order == kv_pb2.DESCENDING for page in pages_of(cluster))


@virtual_time
async def test_a_scan_that_is_not_sorted_by_key_is_limited_to_one_page(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await fill(client, 20)
        assert len([kv async for kv in client.range(sort_by="mod", limit=3)]) == 3
        assert pages_of(cluster)[-1].limit == 3
        assert pages_of(cluster)[-1].sort_target == kv_pb2.BY_MOD_REVISION
        with pytest.raises(errors.TooLarge, match="set limit="):
            _ = [kv async for kv in client.range(sort_by="value")]
        assert pages_of(cluster)[-1].limit == 0


@virtual_time
async def test_filters_are_passed_on(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await client.range(mod_revisions=(2, None), create_revisions=(3, 9)).page()
    (page,) = pages_of(cluster)
    bounds = (page.min_mod_revision, page.max_mod_revision, page.min_create_revision, page.max_create_revision)
    assert bounds == (2, 0, 3, 9)


@virtual_time
async def test_a_scan_whose_revision_is_compacted_raises_compacted(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await fill(client)
        scan = client.range()
        await anext(scan)
        cluster.nodes[0].behaviour = failing(errors.Status.OUT_OF_RANGE, pb.COMPACTED)
        with pytest.raises(errors.Compacted):
            _ = [kv async for kv in scan]


class Pages:
    """Returns pages of one key each while `open` is set, and counts the requests."""

    def __init__(self) -> None:
        self.requested = 0
        self.open = asyncio.Event()
        self.open.set()
        self.failure: Exception | None = None

    async def read(self, request: kv_pb2.RangeRequest) -> kv_pb2.RangeResponse:
        self.requested += 1
        await self.open.wait()
        if self.failure is not None:
            raise self.failure
        return kv_pb2.RangeResponse(
            kvs=[pb.KeyValue(key=b"%d" % self.requested)], more=self.requested < 5, read_revision=4
        )

    def scan(self, limit: int | None = None) -> Scan:
        return Scan(self.read, kv_pb2.RangeRequest(), limit)


@virtual_time
async def test_one_page_is_prefetched_from_the_second_page_on(clock: VirtualClock) -> None:
    pages = Pages()
    scan = pages.scan()
    requested = []
    while not scan.ended:
        (kv,) = await scan.page()
        requested.append((kv.key, pages.requested))
    assert requested == [(b"1", 1), (b"2", 3), (b"3", 4), (b"4", 5), (b"5", 5)]


@virtual_time
async def test_no_page_is_prefetched_beyond_the_limit(clock: VirtualClock) -> None:
    pages = Pages()
    assert len([kv async for kv in pages.scan(limit=2)]) == 2
    assert pages.requested == 2


@virtual_time
async def test_a_failed_page_can_be_requested_again(clock: VirtualClock) -> None:
    pages = Pages()
    scan = pages.scan()
    await scan.page()
    pages.failure = errors.DeadlineExceeded("slow")
    with pytest.raises(errors.DeadlineExceeded):
        await scan.page()
    pages.failure = None
    assert [kv.key for kv in await scan.page()] == [b"3"]
    pages.open.clear()
    pages.failure = errors.DeadlineExceeded("slow")
    pages.open.set()
    assert [kv.key for kv in await scan.page()] == [b"4"], "this page was already prefetched"
    with pytest.raises(errors.DeadlineExceeded):
        await scan.page()


@virtual_time
async def test_a_page_whose_reader_was_cancelled_is_not_lost(clock: VirtualClock) -> None:
    wanted = [b"%d" % number for number in range(5)]

    async def read(request: kv_pb2.RangeRequest) -> kv_pb2.RangeResponse:
        left = [key for key in wanted if key >= request.key]
        await next_turn()
        return kv_pb2.RangeResponse(kvs=[pb.KeyValue(key=left[0])], more=len(left) > 1, read_revision=4)

    cancelled = 0
    for iterations in range(10):
        scan = Scan(read, kv_pb2.RangeRequest(), None)
        keys = [kv.key for kv in await scan.page()]
        reader = asyncio.create_task(scan.page())
        for _ in range(iterations):
            await next_turn()
        reader.cancel()
        await asyncio.wait([reader])
        cancelled += reader.cancelled()
        keys += [] if reader.cancelled() else [kv.key for kv in reader.result()]
        assert keys + [kv.key async for kv in scan] == wanted, iterations
    assert 0 < cancelled < 10


@virtual_time
async def test_an_abandoned_scan_requests_no_more_pages(clock: VirtualClock) -> None:
    pages = Pages()
    scan = pages.scan()
    await scan.page()
    await scan.page()
    await turns()
    assert pages.requested == 3


@virtual_time
async def test_a_retry_after_too_large_does_not_truncate_the_result(clock: VirtualClock) -> None:
    limits = []

    async def read(request: kv_pb2.RangeRequest) -> kv_pb2.RangeResponse:
        limits.append(request.limit)
        kvs = [pb.KeyValue(key=b"%d" % number) for number in range(min(request.limit, 60))]
        return kv_pb2.RangeResponse(kvs=kvs, more=True, read_revision=4)

    scan = Scan(read, kv_pb2.RangeRequest(sort_target=kv_pb2.BY_MOD_REVISION), limit=100)
    for _ in range(2):
        with pytest.raises(errors.TooLarge):
            await scan.page()
    assert limits == [100, 100]
    assert not scan.ended


@pytest.mark.parametrize("count", [3, 40], ids=["one page", "several pages"])
@virtual_time
async def test_page_continues_where_iteration_stopped(clock: VirtualClock, count: int) -> None:
    async with client_of(FakeCluster(1), clock) as client:
        await fill(client, count)
        scan = client.range()
        rows = [await anext(scan)]
        while not scan.ended:
            rows += await scan.page()
        assert [kv.key for kv in rows] == [b"key%03d" % number for number in range(count)]
        assert [kv async for kv in scan] == []
