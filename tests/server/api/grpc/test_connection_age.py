"""An old stream is asked to retire, is served during the grace period, and is terminated if it stays open."""

import asyncio

from ostraka.errors import Status
from ostraka_server.base.config import Limits
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.api.v1.exchange_streams import Stream, exchange_service, leading
from tests.server.replica.shard.calls import local_get, put

AGING = Limits(connection_age_ms=10_000, connection_age_grace_ms=5_000, default_timeout_ms=60_000)
ASKED_BY_S, TERMINATED_BY_S = 12.0, 17.0


@virtual_time
async def test_old_stream_is_asked_once_to_retire_and_keeps_serving(clock: VirtualClock) -> None:
    rig = leading(clock)
    stream = Stream(rig, exchange_service(rig, AGING))
    await clock.sleep(10.0)
    assert stream.asked_to_retire == 0
    await clock.sleep(ASKED_BY_S - 10.0)
    await stream.send(put())
    stream.rig.data.turn()
    stream.rig.data.accept()
    await stream.send(local_get(), first_id=2)
    await stream.half_close()
    await stream.task
    assert [stream.replies[i].WhichOneof("result") for i in (1, 2)] == ["put", "get"]
    assert stream.asked_to_retire == 1


@virtual_time
async def test_stream_is_terminated_after_the_grace_period(clock: VirtualClock) -> None:
    rig = leading(clock)
    service = exchange_service(rig, AGING)
    stream = Stream(rig, service)
    await clock.sleep(ASKED_BY_S)
    await stream.send(put())
    assert not stream.task.done()
    await clock.sleep(TERMINATED_BY_S - ASKED_BY_S)
    assert stream.status is not None
    assert stream.status[0] is Status.DEADLINE_EXCEEDED
    assert "connection_age_grace_ms (5000 ms)" in stream.status[1]
    assert not stream.detail.surely_not_done, "the outcome of the put is unknown"
    assert (service.streams, service.streams_cut, rig.gateway.in_flight) == (0, 1, 0)
    await asyncio.gather(stream.task, return_exceptions=True)


@virtual_time
async def test_retirement_age_of_streams_has_jitter(clock: VirtualClock) -> None:
    rig = leading(clock)
    service = exchange_service(rig, AGING)
    streams = [Stream(rig, service) for _ in range(100)]
    await clock.sleep((11.0 + ASKED_BY_S) / 2)
    assert 25 < sum(stream.asked_to_retire for stream in streams) < 75
    for stream in streams:
        await stream.stop()
