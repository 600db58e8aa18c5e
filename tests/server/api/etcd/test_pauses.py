"""Large responses are built in parts, between which other tasks run."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from ostraka._protocol.feed.cursor import Cursor
from ostraka._protocol.feed.feed import Batch
from ostraka._util.clock import next_turn
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse
from ostraka.v1.watch_pb2 import Event
from ostraka_server.api.etcd import runs, watch, watch_events
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.large import ranges
from ostraka_server.api.etcd.large.parts import whole
from ostraka_server.api.etcd.large.sorter import Sorter
from ostraka_server.api.v1 import watch_service
from ostraka_server.base.config import Limits
from ostraka_server.base.flow.budget import IterationBudget
from ostraka_server.routing.coordination import ranges as cross_shard
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.api.etcd.lone_services import ALL, Services

KEYS = [b"%03d" % number for number in range(200)]


class Work:
    """Measures the most items that one iteration of the event loop has handled."""

    def __init__(self) -> None:
        self.most = self._items = 0

    def counting(self, function: Callable[..., Any], items: Callable[..., int]) -> Callable[..., Any]:
        def counted(*arguments: Any) -> Any:
            if not self._items:
                asyncio.get_running_loop().call_soon(setattr, self, "_items", 0)
            self._items += items(*arguments)
            self.most = max(self.most, self._items)
            return function(*arguments)

        return counted


async def iterations_of(work: Awaitable[Any]) -> tuple[Any, int]:
    task, count = asyncio.ensure_future(work), 0
    while not task.done():
        count += 1
        await next_turn()
    return task.result(), count


def filled(clock: VirtualClock, page_bytes: int) -> Services:
    node = SteppedNode(clock, Limits(key_bytes_max=100, value_bytes_max=100, range_response_bytes_max=page_bytes))
    node.submit(Command(puts={"keys": [b"a/" + key for key in KEYS], "values": KEYS[::-1]}))
    return Services(clock, node=node)


@pytest.mark.parametrize("page_bytes", [400, 4000, 1 << 20])
@pytest.mark.parametrize("target", ["KEY", "VALUE"])
@virtual_time
async def test_a_range_is_translated_in_parts(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch, page_bytes: int, target: str
) -> None:
    services, work = filled(clock, page_bytes), Work()
    monkeypatch.setattr(runs, "ROWS_PER_ITERATION", 10)
    monkeypatch.setattr(ranges, "add_kvs", work.counting(ranges.add_kvs, lambda _to, kvs, _keyspace: len(kvs)))
    services.keyspace.fill_kv = work.counting(services.keyspace.fill_kv, lambda *_: 1)
    keys = await services.keys(**ALL, sort_target=target, serializable=True)
    assert keys == (KEYS if target == "KEY" else KEYS[::-1])
    assert 0 < work.most <= 20


@virtual_time
async def test_runs_are_merged_and_freed_in_parts(clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "ROWS_PER_ITERATION", 10)
    unmerged = [list(range(first, 200, 20)) for first in range(20)]
    parts, count = await iterations_of(runs.merged(unmerged))
    assert [each for part in parts for each in part] == list(range(200))
    assert not unmerged and count >= 20 + 20


@pytest.mark.parametrize(("rows", "size", "rows_per_part"), [(10, 1000, 10), (1000, 12, 4)])
@virtual_time
async def test_rows_are_sorted_in_steps_of_limited_number_and_size(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch, rows: int, size: int, rows_per_part: int
) -> None:
    monkeypatch.setattr(runs, "ROWS_PER_ITERATION", rows)
    sorter = Sorter()
    for first in range(20):
        sorter.add([(int(key), key) for key in KEYS[first::20]])
    parts, count = await iterations_of(sorter.take_parts(size))
    assert b"".join(parts) == b"".join(KEYS)
    assert count >= len(parts) == len(KEYS) // rows_per_part


@pytest.mark.parametrize("fragment", [False, True])
@virtual_time
async def test_a_large_revision_is_translated_page_by_page(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch, fragment: bool
) -> None:
    monkeypatch.setattr(watch_events, "FRAGMENT_BYTES_MAX", 500)
    services, work = filled(clock, 2100), Work()
    revision = (await services.delete(**ALL)).header.revision
    services.keyspace.fill_kv = work.counting(services.keyspace.fill_kv, lambda *_: 1)

    async def requests() -> AsyncIterator[etcd.WatchRequest]:
        yield etcd.WatchRequest(create_request={**ALL, "start_revision": revision, "fragment": fragment, "watch_id": 5})

    stream = watch.WatchService(services.keyspace, 600).watch(requests(), EtcdRpc())
    assert (await anext(stream)).created
    responses = [whole(await anext(stream))]
    while responses[-1].fragment:
        responses.append(whole(await anext(stream)))
    await stream.aclose()
    assert [event.kv.key for each in responses for event in each.events] == KEYS
    assert {(each.watch_id, each.header.revision) for each in responses} == {(5, revision)}
    assert (len(responses) > 1) == fragment and work.most <= 10
    assert not fragment or all(sum(event.ByteSize() for event in each.events) <= 500 for each in responses)


@virtual_time
async def test_the_watches_of_a_stream_are_served_and_ended_in_steps(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    services, served, ended = filled(clock, 2100), Work(), Work()
    gateway = services.node.gateway
    gateway.stream_intake, gateway.feeds.intake = IterationBudget(10), IterationBudget(10)
    monkeypatch.setattr(watch._WatchStream, "deliver", served.counting(watch._WatchStream.deliver, lambda *_: 1))
    monkeypatch.setattr(watch._Watch, "stop", ended.counting(watch._Watch.stop, lambda _: 1))

    async def requests() -> AsyncIterator[etcd.WatchRequest]:
        for _ in range(50):
            yield etcd.WatchRequest(create_request={"key": b"k"})
        await services.put(b"k")

    stream = watch.WatchService(services.keyspace, 600).watch(requests(), EtcdRpc())
    assert [whole(await anext(stream)).watch_id for _ in range(100)] == [*range(50), *range(50)]
    await stream.aclose()
    await clock.sleep(1)
    assert gateway.watches == 0
    assert 10 <= served.most <= 20 and 10 <= ended.most <= 20


@virtual_time
async def test_a_native_watch_copies_a_large_revision_in_parts(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_service, "EVENTS_PER_ITERATION", 10)
    events = [Event(kv={"key": key}) for key in KEYS]
    position = Cursor((b"0",), (2,), b"1")
    responses = watch_service._responses(Batch(b"0", b"1", events, 2), position, position, 1 << 20)
    response, count = await iterations_of(anext(responses))
    await responses.aclose()
    assert ([event.kv.key for event in response.events], response.fragment) == (list(KEYS), False) and count >= 20


def test_the_pages_of_several_shards_are_merged_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cross_shard, "MERGED_PER_STEP", 50)
    pages, whole = [RangeResponse(kvs=[{"key": key} for key in KEYS[first::2]]) for first in (0, 1)], RangeResponse()
    assert [len(whole.kvs) for _ in cross_shard.merge_rows(RangeRequest(), pages, whole)] == [50, 100, 150, 200]
    assert [each.key for each in whole.kvs] == KEYS
