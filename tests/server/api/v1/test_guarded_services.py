"""Access control in the services: batching of unary calls, streams, and responses that are already queued."""

import asyncio
from collections.abc import AsyncIterator
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from ostraka.errors import Status
from ostraka.v1.access_pb2 import READ, WRITE
from ostraka.v1.cluster_pb2 import StatusRequest, StatusResponse
from ostraka.v1.common_pb2 import OVERLOADED, PERMISSION_DENIED, UNAUTHENTICATED
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import PutRequest
from ostraka.v1.lease_pb2 import RenewRequest
from ostraka.v1.lock_pb2 import AcquireRequest, LocksRequest
from ostraka.v1.watch_pb2 import WatchRequest
from ostraka_server.api.admin.status import status
from ostraka_server.api.v1.command_services import KvService, LeaseService, LockService
from ostraka_server.api.v1.exchange_service import DENIAL_PAUSE_PER_CALL_S, DENIAL_PAUSE_S, ExchangeService
from ostraka_server.api.v1.watch_service import WatchService
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls import errors
from ostraka_server.services.access.guard import NODE, acting_as
from ostraka_server.services.access.metering import PUSH_BACK_S
from ostraka_server.services.access.policy import Policy
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.api.loads import SteadyLoad
from tests.server.api.v1.command_calls import Aborted, Context
from tests.server.api.v1.exchange_streams import Stream
from tests.server.services.access.guarded_node import GuardedNode, put, watch

ACQUIRE = AcquireRequest(name=b"a/lock", owner=1, ttl_ms=60_000)


class StreamContext(Context):
    def add_done_callback(self, callback: object) -> None:
        """Ignore the callback, because these tests cancel no RPC."""


def open_stream(node: GuardedNode, clock: VirtualClock) -> Stream:
    with acting_as(node.caller("a")):
        return Stream(cast(Any, node), ExchangeService(node.gateway, Limits(), clock, Random(0), SteadyLoad()))


def reasons(stream: Stream) -> dict[int, int]:
    return {call_id: reply.error.detail.reason for call_id, reply in stream.replies.items()}


@virtual_time
async def test_unary_puts_of_different_users_are_checked_before_they_share_a_batch(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    kv, tasks = KvService(node.gateway, clock), []
    for user, key in (("a", b"a/1"), ("a", b"b/2"), ("b", b"b/1"), (None, b"a/2")):
        with acting_as(node.caller(user)):
            tasks.append(asyncio.create_task(kv.Put(PutRequest(key=key), Context())))
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert [isinstance(result, Aborted) for result in results] == [False, True, False, True]
    assert node.send(NODE, Command(range={"key": b"\0", "range_end": b"\0"}))[0].range.count == 2


@virtual_time
async def test_a_unary_rejection_by_a_limit_is_delayed(clock: VirtualClock) -> None:
    node, context = GuardedNode(clock), Context()
    node.set_user("a", operations_per_s=1)
    kv = KvService(node.gateway, clock)
    with acting_as(node.caller("a")):
        await kv.Put(PutRequest(key=b"a/1"), context)
        with pytest.raises(Aborted):
            await kv.Put(PutRequest(key=b"a/1"), context)
    assert (context.detail.reason, clock.now()) == (OVERLOADED, pytest.approx(PUSH_BACK_S))


@virtual_time
async def test_a_rejection_by_a_limit_does_not_count_as_a_failure_of_the_node(clock):
    node = GuardedNode(clock)
    node.set_user("a", operations_per_s=2)
    await open_stream(node, clock).send(*[put(b"a/1")] * 5)

    tally = node.gateway.tally
    assert (tally.rate_limited.total(), tally.errors[OVERLOADED]) == (3, 0)
    assert +tally.without_long_polls() == {0: 2}


@virtual_time
async def test_a_stream_over_its_limit_is_paused_but_its_renewals_are_served(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    node.set_user("a", operations_per_s=2)
    stream, renew = open_stream(node, clock), Command(renew={"leases": [7]})
    await stream.send(*[put(b"a/1")] * 4, renew, put(b"a/1"))
    await stream.send(renew, first_id=7)
    assert reasons(stream) == {1: 0, 2: 0, 3: OVERLOADED, 4: OVERLOADED, 5: 0, 6: OVERLOADED}
    assert node.audit.rate_limited == 3
    await clock.sleep(2 * DENIAL_PAUSE_S)
    assert reasons(stream)[7] == 0
    await stream.send(*[put(b"a/1")] * 1000, first_id=100)
    await stream.send(renew, first_id=8)
    await clock.sleep(1000 * DENIAL_PAUSE_PER_CALL_S)
    assert 8 not in reasons(stream)
    await clock.sleep(2 * DENIAL_PAUSE_S)
    assert reasons(stream)[8] == 0
    await stream.stop()


@virtual_time
async def test_a_stream_whose_token_has_expired_is_asked_once_to_retire(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    node.set_user("a", ttl_s=1)
    stream = open_stream(node, clock)
    await stream.send(put(b"a/1"))
    for first_id in (2, 4):
        await clock.sleep(1)
        await stream.send(put(b"a/1"), put(b"a/1"), first_id=first_id)
    assert reasons(stream) == {1: 0, **dict.fromkeys((2, 3, 4, 5), UNAUTHENTICATED)}
    assert stream.asked_to_retire == 1
    await stream.stop()


@virtual_time
async def test_events_that_wait_for_a_slow_client_are_withheld_after_a_revocation(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    stream = open_stream(node, clock)
    stream.reads.clear()
    await stream.send(Command(get={"key": b"a/1"}), watch(b"a/1"))
    await stream.send(put(b"a/1"), first_id=3)
    await clock.sleep(1)
    await stream.send(watch(b"a/1"), first_id=4)
    assert node.gateway.watches == 0
    node.set_user("a", may=())
    stream.reads.set()
    await turns()
    assert reasons(stream) == {1: 0, 2: PERMISSION_DENIED, 3: 0, 4: PERMISSION_DENIED}
    await stream.stop()


@virtual_time
async def test_the_watch_rpc_sends_no_buffered_event_after_a_revocation(clock: VirtualClock) -> None:
    node, context = GuardedNode(clock), StreamContext()
    with acting_as(node.caller("a")):
        responses = WatchService(node.gateway, Limits(), clock).Watch(WatchRequest(key=b"a/1"), context)
        await anext(responses)
        node.send(NODE, put(b"a/1"))
        await clock.sleep(1)
        node.set_user("a", may=(WRITE,))
        with pytest.raises(Aborted):
            await anext(responses)
    assert context.status == Status.PERMISSION_DENIED


@virtual_time
async def test_an_idle_keep_alive_stream_ends_when_its_token_expires(clock: VirtualClock) -> None:
    node, context = GuardedNode(clock), Context()
    node.set_user("a", ttl_s=5)

    async def requests() -> AsyncIterator[RenewRequest]:
        yield RenewRequest(leases=[7])
        await clock.sleep(100)

    with acting_as(node.caller("a")):
        responses = LeaseService(node.gateway, clock, Random(0)).KeepAlive(requests(), context)
        await anext(responses)
        with pytest.raises(Aborted):
            await anext(responses)
    assert (context.detail.reason, clock.now()) == (UNAUTHENTICATED, pytest.approx(5, abs=0.01))


@virtual_time
async def test_a_revocation_ends_observe_and_removes_a_waiter_from_the_queue(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    locks, contexts = LockService(node.gateway, clock, Random(0)), [Context(), Context()]
    with acting_as(node.caller("a")):
        await locks.Acquire(ACQUIRE, Context())
        waiter = asyncio.create_task(locks.Acquire(AcquireRequest(name=b"a/lock", ttl_ms=60_000), contexts[0]))
        await turns()
        states = locks.Observe(LocksRequest(name=b"a/lock"), contexts[1])
        await anext(states)
        observer = asyncio.ensure_future(anext(states))
    await turns()
    node.set_user("a", may=(READ,))
    await asyncio.gather(waiter, observer, return_exceptions=True)
    assert ([each.detail.reason for each in contexts], clock.now()) == ([PERMISSION_DENIED] * 2, 0)
    node.send(NODE, Command(release={"name": b"a/lock", "owner": 1}))
    assert node.send(NODE, Command(acquire={"name": b"a/lock", "owner": 2, "ttl_ms": 1000}))[0].acquire.token


@virtual_time
async def test_a_node_without_a_policy_reports_no_keys_in_its_status(clock: VirtualClock) -> None:
    node = GuardedNode(clock)
    full = {"version": "1", "locks": [{"name": b"lock"}], "transactions": [{"anchor": b"key"}]}
    full["contended_keys"] = [{"key": b"key"}]

    def report_in_steps(with_samples, with_keys):
        yield
        return StatusResponse(**full)

    reports = SimpleNamespace(report_in_steps=report_in_steps)
    rpc: Any = SimpleNamespace(request=StatusRequest(), node=SimpleNamespace(status=reports, gateway=node.gateway))
    node.source.policy = Policy()
    with acting_as(node.caller(None)):
        assert await status(rpc) == StatusResponse(**full)
        node.source.rejection = errors.loading()
        assert await status(rpc) == StatusResponse(version="1")
