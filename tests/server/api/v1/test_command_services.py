"""The unary RPCs, which submit single calls to the gateway and use gRPC's own deadlines and errors."""

import asyncio
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka.v1.common_pb2 import SERIALIZABLE, Reason
from ostraka.v1.kv_pb2 import DeleteRequest, GetRequest, PutRequest, RangeRequest
from ostraka_server.api.v1.command_services import KvService
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.stepped import LIMITS, ScriptedNode
from tests.server.api.v1.command_calls import Aborted, Context, leading


async def write(rig: ScriptedNode, call: Any) -> Any:
    """Commit a write, and return its response."""
    task = asyncio.create_task(call)
    await turns()
    rig.data.turn()
    rig.data.accept()
    return await task


async def read(rig: ScriptedNode, call: Any) -> Any:
    """Complete a linearizable read, and return its response."""
    task = asyncio.create_task(call)
    await turns()
    rig.data.turn()
    rig.data.acknowledge()
    return await task


@virtual_time
async def test_each_method_returns_its_response(clock: VirtualClock) -> None:
    rig, kv = leading(clock)
    put = await write(rig, kv.Put(PutRequest(key=b"k", value=b"v"), Context()))
    assert put.header.revision == 2
    get = await read(rig, kv.Get(GetRequest(key=b"k"), Context()))
    assert get.kv.value == b"v"
    found = await read(rig, kv.Range(RangeRequest(key=b"k", range_end=b"\0"), Context()))
    assert [each.key for each in found.kvs] == [b"k"]
    delete = await write(rig, kv.Delete(DeleteRequest(key=b"k"), Context()))
    assert delete.deleted == 1


@virtual_time
async def test_absent_key_is_not_an_error(clock: VirtualClock) -> None:
    _, kv = leading(clock)
    response = await kv.Get(GetRequest(key=b"k", strength=SERIALIZABLE), Context())
    assert not response.HasField("kv")


@virtual_time
async def test_rejection_becomes_a_status_with_its_detail(clock: VirtualClock) -> None:
    _, kv = leading(clock)
    context = Context()
    with pytest.raises(Aborted):
        await kv.Put(PutRequest(), context)
    assert context.status is Status.INVALID_ARGUMENT
    assert context.detail.reason == Reason.INVALID
    assert context.detail.surely_not_done
    assert "key is empty" in context.message


@pytest.mark.parametrize(
    ("remaining_s", "expected_s"), [(None, LIMITS.default_timeout_ms / 1000), (0.5, 0.5), (1e9, 4.0)]
)
def test_call_uses_the_deadline_of_the_rpc(remaining_s: float | None, expected_s: float) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        kv = KvService(ScriptedNode(clock).gateway, clock)
        context = Context(remaining_s)
        with pytest.raises(Aborted):
            await kv.Put(PutRequest(key=b"k"), context)
        assert context.status is Status.DEADLINE_EXCEEDED
        assert clock.now() == pytest.approx(expected_s, abs=0.1)

    check()


@pytest.mark.parametrize("remaining_s", [-1.0, 0.0, 0])
def test_expired_deadline_is_treated_as_short_rather_than_absent(remaining_s: float) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        kv = KvService(ScriptedNode(clock).gateway, clock)
        with pytest.raises(Aborted):
            await kv.Put(PutRequest(key=b"k"), Context(remaining_s))
        assert clock.now() < 0.2

    check()


@virtual_time
async def test_cancelled_rpc_withdraws_its_call(clock: VirtualClock) -> None:
    rig, kv = leading(clock)
    task = asyncio.create_task(kv.Put(PutRequest(key=b"k"), Context()))
    await turns()
    assert rig.gateway.in_flight == 1
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert task.cancelled()
    assert rig.gateway.in_flight == 0
    rig.data.turn()
    assert len(rig.data.proposed()) == 1, "only the barrier is proposed"


@virtual_time
async def test_reply_that_races_with_a_cancellation_is_harmless(clock: VirtualClock) -> None:
    rig, kv = leading(clock)
    task = asyncio.create_task(kv.Put(PutRequest(key=b"k"), Context()))
    await turns()
    rig.data.turn()
    task.cancel()
    rig.data.accept()
    await asyncio.gather(task, return_exceptions=True)
    assert rig.gateway.in_flight == 0
