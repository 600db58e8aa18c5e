"""Large responses share a node's memory without exceeding it, without a deadlock, and without delaying smaller ones."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.keyspace import Keyspace, Rpc
from ostraka_server.api.etcd.large import memory
from ostraka_server.api.etcd.large.parts import Parted, whole
from ostraka_server.wire import etcd_pb2 as etcd
from tests.api.etcd.lone_services import ALL, Services, error_of
from tests.api.etcd.test_large_writes import TOO_LARGE
from tests.api.etcd.test_ranges import KEYS, after_each_command, filled
from tests.rigs.clocks import VirtualClock, virtual_time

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

    def start(self, copies: int = 1, **fields: Any) -> asyncio.Task[Any]:
        rpc = Rpc(when_sent=self.unsent.append, copies=copies)
        return asyncio.create_task(self._services.kv.range(etcd.RangeRequest(**ALL, **fields), rpc))


def is_unused(keyspace: Keyspace) -> bool:
    pools = keyspace.memory.ordinary, keyspace.memory.huge
    return all(pool.free == pool.capacity and not pool.waiting for pool in pools)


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


@pytest.mark.parametrize("options", [{"copies": 3}, {"sort_target": "MOD"}], ids=["grpcio", "sorted"])
@virtual_time
async def test_a_response_that_could_never_fit_fails(clock: VirtualClock, options: dict[str, Any]) -> None:
    services = await filled(clock, memory_bytes=4 * RESPONSE_BYTES)
    error = await error_of(Reads(services).start(**options))
    assert error.code == Status.RESOURCE_EXHAUSTED and "limits.memory_bytes" in error.message
    assert is_unused(services.keyspace)


@pytest.mark.parametrize("pages", range(2, 8))
@virtual_time
async def test_a_cancelled_read_returns_its_memory(clock: VirtualClock, pages: int) -> None:
    services, left = await filled(clock, memory_bytes=3 * RESPONSE_BYTES), iter(range(pages - 1))
    task = Reads(services).start()
    after_each_command(services, lambda: next(left, None) is None and task.cancel())
    await asyncio.wait([task])
    assert task.cancelled() and is_unused(services.keyspace)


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
