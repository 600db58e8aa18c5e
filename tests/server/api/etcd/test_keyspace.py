"""etcd's keys stay within their prefix, and a write is retried only if it was definitely not applied."""

import pytest

from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.api.etcd.errors import Known
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import acting_as
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.api.etcd.lone_services import ALL, Services, error_of
from tests.server.services.access.guarded_node import GuardedNode

LOST = errors.connection_lost("n2", surely_not_done=False)


@pytest.mark.parametrize("prefix", [b"", b"a/", b"a\xff", b"\xff\xff"])
@virtual_time
async def test_every_form_of_range_stays_within_the_prefix(clock: VirtualClock, prefix: bytes) -> None:
    services, keys = Services(clock, prefix), [b"\0", b"k", b"k\0", b"l", b"\xff\xff"]
    foreign = [key for key in (b"a", b"a0", b"b", prefix) if prefix]
    for key in foreign:
        services.node.submit(Command(put={"key": key}))
    for key in keys:
        await services.put(key)
    assert await services.keys(**ALL) == keys
    assert await services.keys(b"k") == [b"k"]
    assert await services.keys(b"k", range_end=b"l") == [b"k", b"k\0"]
    assert await services.keys(b"l", range_end=b"\0") == keys[3:]
    for end in b"l", b"k":
        assert (await services.range(b"l", range_end=end)).count == 0
        assert (await services.delete(b"l", range_end=end)).deleted == 0
    assert (await services.delete(**ALL)).deleted == len(keys)
    assert services.node.submit(Command(range=ALL))[0].range.count == len(foreign)


@virtual_time
async def test_requests_fail_until_the_prefix_is_known(clock: VirtualClock) -> None:
    services = Services(clock, None)
    assert "ostraka etcd enable" in (await error_of(services.put(b"k"))).message
    services.node.gateway.reject_all(errors.loading())
    assert (await error_of(services.put(b"k"))).code == Status.UNAVAILABLE


@pytest.mark.parametrize("rejection", [errors.overloaded("a queue"), errors.no_leader(1), errors.wrong_shard("moved")])
@virtual_time
async def test_a_rejected_write_is_retried_until_the_deadline(clock: VirtualClock, rejection: Reply) -> None:
    services = Services(clock)
    services.rejections = [rejection] * 5
    assert (await services.put(b"k")).header.revision == 2
    services.rejections, deadline = [rejection] * 1000, clock.now() + 1
    await error_of(services.kv.put(etcd.PutRequest(key=b"k"), EtcdRpc(deadline)))
    assert deadline - 0.2 < clock.now() < deadline


@pytest.mark.parametrize("reply", [LOST, errors.deadline(surely_not_done=False), errors.outcome_unknown(1)])
@virtual_time
async def test_an_unknown_outcome_is_retried_only_for_reads(clock: VirtualClock, reply: Reply) -> None:
    services = Services(clock)
    writes = services.put(b"k"), services.txn(success=[{"request_put": {"key": b"k"}}]), services.delete(b"none")
    for write in writes:
        services.lost_replies = [reply]
        assert (await error_of(write)).code == Status.UNAVAILABLE
    assert len(services.commands) == 3
    services.lost_replies = [reply]
    assert (await services.range(b"k")).kvs[0].version == 2


@virtual_time
async def test_no_unknown_outcome_is_retried_or_gets_an_error_that_clients_retry(clock: VirtualClock) -> None:
    services = Services(clock)
    for condition in Condition:
        services.rejections = [condition.reply("why", surely_not_done=False)]
        error = await error_of(services.delete(b"k"))
        assert error.code == Status.UNAVAILABLE and error.message.startswith(Known.TIMED_OUT.message), condition


@virtual_time
async def test_every_condition_of_an_unavailable_node_stays_unavailable(clock: VirtualClock) -> None:
    services = Services(clock)
    of_commands = (each for each in Condition if each is not Condition.STREAM_STALLED)  # That one ends a stream.
    for condition in (each for each in of_commands if each.code in (Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED)):
        services.rejections = [condition.reply("why")] * 1000
        assert (await error_of(services.delete(b"k"))).code == Status.UNAVAILABLE, condition


@pytest.mark.parametrize(
    ("rejection", "expected"),
    [(errors.disk_low("/data", 1, 2), Known.NO_SPACE), (errors.shutting_down("n1"), Known.STOPPED)],
)
@virtual_time
async def test_a_lasting_condition_fails_immediately(clock: VirtualClock, rejection: Reply, expected: Known) -> None:
    services, began = Services(clock), clock.now()
    services.rejections = [rejection] * 5
    assert (await error_of(services.put(b"k"))).message == expected.message
    assert clock.now() == began


@virtual_time
async def test_permissions_apply_to_the_full_key_and_a_rate_limit_does_not_queue(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    services, began = Services(clock, b"a/", node), clock.now()
    with acting_as(node.caller("b")):
        for call in (
            services.put(b"b/k"),
            services.range(b"b/k"),
            services.txn(success=[{"request_put": {"key": b"b/k"}}]),
            services.txn(compare=[{"key": b"b/k", "version": -1}]),
        ):
            assert (await error_of(call)).message == Known.PERMISSION_DENIED.message
    node.set_user("a", operations_per_s=1)
    with acting_as(node.caller("a")):
        await services.put(b"k")
        assert (await error_of(services.put(b"k"))).message == Known.TOO_MANY_REQUESTS.message
    assert clock.now() < began + 0.02
