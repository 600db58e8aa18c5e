"""Large responses share a node's memory without exceeding it, without a deadlock, and without delaying smaller ones."""

import asyncio
from collections.abc import AsyncIterator, Callable
from math import inf
from typing import Any

import pytest

from ostraka._util.clock import next_turn
from ostraka.errors import Status
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.large import memory
from ostraka_server.api.etcd.large.parts import Parted, whole
from ostraka_server.api.etcd.watch import WatchService
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.api.etcd.large_responses import KEYS, TOO_LARGE, after_each_command, filled, is_unused
from tests.server.api.etcd.lone_services import ALL, Services, error_of

RESPONSE_BYTES = 3420
"""The size of all rows."""


@pytest.fixture(autouse=True)
def small_pools(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "ORDINARY_BYTES", 1000)
    monkeypatch.setattr(memory, "HUGE_POOL_BYTES_MIN", 0)


class Reads:
    """Reads whose responses stay unsent until the test calls a function in `unsent`."""

    def __init__(self, services: Services) -> None:
        self.unsent: list[Callable[[], None]] = []
        self._services = services

    def start(self, **fields: Any) -> asyncio.Task[Any]:
        rpc = EtcdRpc(when_sent=self.unsent.append)
        return asyncio.create_task(self._services.kv.range(etcd.RangeRequest(**ALL, **fields), rpc))


@pytest.mark.deep
@virtual_time
async def test_huge_reads_take_turns_while_ordinary_ones_continue(clock: VirtualClock) -> None:
    services = await filled(clock, memory_bytes=3 * RESPONSE_BYTES)
    expected, reads = await services.range(**ALL), Reads(services)
    tasks = [reads.start() for _ in range(10)]
    for sent in range(10):
        await clock.sleep(1)
        assert sum(task.done() for task in tasks) == sent + 1
        assert len(await services.keys(**ALL, limit=8)) == 8
        reads.unsent.pop()()
    assert all(isinstance(task.result(), Parted) and whole(task.result()) == expected for task in tasks)
    assert is_unused(services.keyspace)


@virtual_time
async def test_an_unread_response_keeps_only_the_memory_that_it_uses(clock: VirtualClock) -> None:
    services = await filled(clock, memory_bytes=3 * RESPONSE_BYTES)
    reads = Reads(services)
    await reads.start(limit=10)
    assert len(whole(await reads.start()).kvs) == KEYS
    started, waiting = clock.now(), reads.start()
    assert (await error_of(waiting)).message == Known.TOO_MANY_REQUESTS.message
    assert clock.now() == pytest.approx(started + 60)
    for sent in reads.unsent:
        sent()
    assert is_unused(services.keyspace)


@virtual_time
async def test_a_response_that_could_never_fit_fails(clock: VirtualClock) -> None:
    services = await filled(clock, memory_bytes=4 * RESPONSE_BYTES)
    error = await error_of(Reads(services).start(sort_target="MOD"))
    assert error.code == Status.RESOURCE_EXHAUSTED and "limits.memory_bytes" in error.message
    assert is_unused(services.keyspace)


@pytest.mark.scaled
@pytest.mark.parametrize("pages", range(2, 8))
@virtual_time
async def test_a_cancelled_read_returns_its_memory(clock: VirtualClock, pages: int) -> None:
    services, left = await filled(clock, memory_bytes=3 * RESPONSE_BYTES), iter(range(pages - 1))
    task = Reads(services).start()
    after_each_command(services, lambda: next(left, None) is None and task.cancel())
    await asyncio.wait([task])
    assert task.cancelled() and is_unused(services.keyspace)


@pytest.mark.deep
@pytest.mark.parametrize("end", ["read", "close"])
@pytest.mark.parametrize("fragment", [False, True])
@virtual_time
async def test_a_huge_revision_waits_for_memory_and_keeps_it_until_it_is_sent(
    clock: VirtualClock, fragment: bool, end: str
) -> None:
    services = await filled(clock, memory_bytes=8 * RESPONSE_BYTES)
    reads, huge = Reads(services), services.keyspace.memory.huge
    rows = whole(await reads.start()).kvs
    revision = (await services.delete(**ALL)).header.revision

    async def requests() -> AsyncIterator[etcd.WatchRequest]:
        options = {"start_revision": revision, "prev_kv": True, "fragment": fragment}
        yield etcd.WatchRequest(create_request={**ALL, **options})

    stream = WatchService(services.keyspace, 600).watch(requests(), EtcdRpc())
    assert whole(await anext(stream)).created
    receiving = asyncio.ensure_future(anext(stream))
    await clock.sleep(100)
    assert not receiving.done() and huge.waiting
    reads.unsent.pop()()
    assert [event.prev_kv for event in whole(await receiving).events] == list(rows)
    assert not is_unused(services.keyspace)
    ending = asyncio.ensure_future(anext(stream) if end == "read" else stream.aclose())
    await clock.sleep(1)
    assert is_unused(services.keyspace)
    ending.cancel()


@virtual_time
async def test_parts_are_freed_in_steps(clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "FREED_PER_ITERATION", 2)
    room, freed = memory.MemoryReservation(memory.ResponseMemory(1000, 0, clock), ""), list[int]()

    class Part(bytes):
        def __del__(self) -> None:
            freed.append(id(self))

    async def fill() -> None:
        for _ in range(6):
            room.add(Part(b"part"))

    await room.build(fill, inf)
    room.release()
    for count in 2, 4, 6:
        assert len(freed) == count
        await next_turn()
    assert [max(freed[:2]), min(freed[-2:])] == [max(freed), min(freed)]


@virtual_time
async def test_a_write_is_applied_once_although_its_response_has_to_wait(clock: VirtualClock) -> None:
    services = await filled(clock, memory_bytes=3 * RESPONSE_BYTES)
    reads = Reads(services)
    rows = whole(await reads.start()).kvs
    services.rejections = [TOO_LARGE]
    deleting = asyncio.create_task(services.delete(**ALL, prev_kv=True))
    await clock.sleep(1)
    assert not deleting.done() and await services.keys(**ALL) == []
    await services.put(b"later")
    reads.unsent.pop()()
    assert (await deleting).prev_kvs == rows and await services.keys(**ALL) == [b"later"]
