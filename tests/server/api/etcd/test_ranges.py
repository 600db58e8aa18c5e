"""A range that exceeds a native page arrives whole and from one revision, or fails."""

import asyncio
from collections.abc import Callable
from itertools import product
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.large.memory import BUILDERS_MAX
from ostraka_server.api.etcd.large.parts import whole
from ostraka_server.replica.calls.call import NODE, acting_as
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.api.etcd.large_responses import KEYS, MIB, after_each_command, filled
from tests.server.api.etcd.lone_services import ALL, Services, error_of
from tests.server.services.access.guarded_node import GuardedNode


@pytest.mark.deep
@virtual_time
async def test_the_size_of_a_page_does_not_affect_the_response(clock: VirtualClock) -> None:
    paged, single = await filled(clock), await filled(clock, MIB)
    options = {}, {"keys_only": True}, {"min_mod_revision": 20, "max_create_revision": 25}, {"revision": 40}
    for target, order, limit, more in product(range(5), (0, 2), (0, 2, 12, KEYS), options):
        request = {**ALL, "sort_target": target, "sort_order": order, "limit": limit, **more}
        assert await paged.range(**request) == await single.range(**request), request
    assert len(paged.commands) > 3 * len(single.commands)


@pytest.mark.deep
@pytest.mark.parametrize("target", ["KEY", "MOD"])
@virtual_time
async def test_pages_are_read_at_one_revision(clock: VirtualClock, target: str) -> None:
    services = await filled(clock)
    expected = await services.range(**ALL, sort_target=target)
    after_each_command(services, lambda: services.node.submit(Command(delete={"key": b"a/", "range_end": b"a0"})))
    assert await services.range(**ALL, sort_target=target) == expected


@pytest.mark.deep
@pytest.mark.parametrize(("compactions", "revision"), [(1, 0), (100, 0), (1, 2 * KEYS)])
@virtual_time
async def test_a_compaction_between_pages_restarts_only_a_read_of_the_current_state(
    clock: VirtualClock, compactions: int, revision: int
) -> None:
    services, left = await filled(clock), iter(range(compactions))

    def compact() -> None:
        if next(left, None) is not None:
            (reply,) = services.node.submit(Command(put={"key": b"other"}))
            services.node.submit(Command(compact={"revision": reply.put.header.revision}))

    after_each_command(services, compact)
    reading = services.keys(**ALL, revision=revision)
    if revision:
        assert (await error_of(reading)).message == Known.COMPACTED.message
    elif compactions > 1:
        assert (await error_of(reading)).code == Status.UNAVAILABLE
    else:
        assert len(await reading) == KEYS


@pytest.mark.deep
@pytest.mark.parametrize("target", ["KEY", "VALUE"])
@virtual_time
async def test_a_response_above_the_limit_fails_but_its_first_rows_can_be_read(
    clock: VirtualClock, target: str
) -> None:
    services = await filled(clock, response_bytes_max=1500)
    for _ in range(BUILDERS_MAX + 1):
        assert "etcd.response_bytes_max" in (await error_of(services.range(**ALL, sort_target=target))).message
    expected = await (await filled(clock)).range(**ALL, sort_target=target, limit=8)
    assert await services.range(**ALL, sort_target=target, limit=8) == expected


@virtual_time
async def test_large_reads_wait_while_unread_responses_use_the_memory(clock: VirtualClock) -> None:
    services, unsent = await filled(clock, response_bytes_max=4200), list[Callable[[], None]]()

    def read(timeout_s: float) -> asyncio.Task[Any]:
        rpc = EtcdRpc(clock.now() + timeout_s, when_sent=unsent.append)
        return asyncio.create_task(services.kv.range(etcd.RangeRequest(**ALL), rpc))

    await asyncio.gather(*(read(1) for _ in range(BUILDERS_MAX)))
    cancelled, impatient, patient = read(9), read(1), read(9)
    assert (await error_of(impatient)).message == Known.TOO_MANY_REQUESTS.message
    assert len(await services.keys(**ALL, limit=2)) == 2 and not patient.done()
    unsent.pop()()
    cancelled.cancel()
    assert len(whole(await patient).kvs) == KEYS


@pytest.mark.deep
@virtual_time
async def test_20_mib_arrive_whole_in_a_transaction_and_under_a_rate_limit(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    services, keys = Services(clock, node=node), [b"%02d" % number for number in range(20)]
    for key in keys:
        node.send(NODE, Command(put={"key": b"a/" + key, "value": key * (MIB // 2)}))
    inner = {"compare": [{"key": b"00"}], "failure": [{"request_range": {**ALL, "sort_order": "DESCEND"}}]}
    done = await services.txn(success=[{"request_range": {"key": b"03", "revision": 9}}, {"request_txn": inner}])
    assert done.responses[0].response_range.kvs[0].value == b"03" * (MIB // 2)
    found = done.responses[1].response_txn.responses[0].response_range
    assert ([each.key for each in found.kvs], found.count, found.more) == (keys[::-1], 20, False)
    node.set_user("a", bytes_per_s=MIB)
    with acting_as(node.caller("a")):
        assert list((await services.range(**ALL)).kvs) == found.kvs[::-1]
        await clock.sleep(10)
        assert (await error_of(services.range(b"00"))).message == Known.TOO_MANY_REQUESTS.message
