"""However an Exchange stream ends, the node releases its calls, their admitted bytes and its unsent replies."""

import asyncio
from itertools import product

import pytest

from ostraka.v1.exchange_pb2 import Command, ExchangeRequest
from ostraka_server.api.v1.exchange_service import FRAME_CALLS_MAX, ExchangeService
from ostraka_server.base.config import Limits
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.stepped import ScriptedNode
from tests.server.api.v1.exchange_streams import Stream, exchange_service, leading, with_a_large_value
from tests.server.replica.shard.calls import get, local_get, put

LIMITS = Limits(unsent_bytes_per_stream_max=4000)
TIMEOUT_MS = 1000
WRITE = put(b"other", bytes(100))
CALLS = {
    "none": [],
    "writes": [WRITE, WRITE],
    "a batch": [Command(puts={"keys": [b"x", b"y", b"z"], "values": [b"1", b"2", b"3"]})],
    "reads that wait": [get(), get()],
    "large replies": [local_get()] * 3,
    "a long poll": [Command(changes={"key": b"unchanged", "after": 1})],
    "invalid calls": [put(b""), Command()],
}


async def half_close(stream: Stream, clock: VirtualClock) -> None:
    await stream.half_close()
    stream.reads.set()
    stream.rig.data.turn()
    stream.rig.data.accept()
    await clock.sleep(2 * TIMEOUT_MS / 1000)


async def cancel_the_calls(stream: Stream, clock: VirtualClock) -> None:
    await stream.cancel(1, 2, 3, 1)
    await half_close(stream, clock)


async def let_the_calls_expire(stream: Stream, clock: VirtualClock) -> None:
    await clock.sleep(2 * TIMEOUT_MS / 1000)
    await half_close(stream, clock)


async def reuse_an_id(stream: Stream, clock: VirtualClock) -> None:
    await stream.send(WRITE, timeout_ms=TIMEOUT_MS)
    await half_close(stream, clock)


async def break_off(stream: Stream, clock: VirtualClock) -> None:
    await stream.stop()


async def send_too_many_calls(stream: Stream, clock: VirtualClock) -> None:
    await stream.send_raw(ExchangeRequest(cancel=range(FRAME_CALLS_MAX + 1)).SerializeToString())


async def stop_reading(stream: Stream, clock: VirtualClock) -> None:
    stream.reads.clear()
    await stream.send(*[put(b"")] * 200, first_id=10)


async def ignore_the_retirement(stream: Stream, clock: VirtualClock) -> None:
    await clock.sleep((2 * LIMITS.connection_age_ms + LIMITS.connection_age_grace_ms) / 1000)


ENDINGS = (
    half_close,
    cancel_the_calls,
    let_the_calls_expire,
    reuse_an_id,
    break_off,
    send_too_many_calls,
    stop_reading,
    ignore_the_retirement,
)


def held(rig: ScriptedNode, service: ExchangeService) -> dict[str, int]:
    admission = rig.gateway._admission
    return {
        "calls": rig.gateway.in_flight,
        "bytes of calls": rig.gateway.in_flight_bytes,
        "parked calls": rig.gateway.parked,
        "paced calls": rig.gateway.waiting + len(rig.gateway._pacer._running),
        "shards with calls": len(admission._shards),
        "streams": service.streams + len(service._open),
        "unsent bytes": service.unsent_bytes,
        "tasks": len(asyncio.all_tasks()),
    }


@pytest.mark.scaled
@pytest.mark.parametrize("has_leader", [True, False])
@pytest.mark.parametrize("ending", ENDINGS)
@virtual_time
async def test_streams_release_everything_however_they_end(clock: VirtualClock, ending, has_leader: bool) -> None:
    rig = leading(clock) if has_leader else ScriptedNode(clock)
    if has_leader:
        await with_a_large_value(rig)
    service = exchange_service(rig, LIMITS)
    await turns()
    at_start = held(rig, service)

    for name, is_reading in product(CALLS, (True, False)):
        stream = Stream(rig, service)
        if not is_reading:
            stream.reads.clear()
        await stream.send(*CALLS[name], timeout_ms=TIMEOUT_MS)

        await ending(stream, clock)
        await asyncio.gather(stream.task, return_exceptions=True)
        await turns()
        assert held(rig, service) == at_start, (name, is_reading)
