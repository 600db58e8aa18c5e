"""The behavior of a stream while its node is overloaded."""

from ostraka.v1.common_pb2 import Reason
from ostraka_server.api.v1.exchange_service import OVERLOAD_PAUSE_S
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.api.v1.exchange_streams import Stream, leading
from tests.server.replica.shard.calls import get, put


@virtual_time
async def test_reading_of_a_stream_resumes_shortly_after_an_overload_rejection(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    await stream.send(put(), put(), put())  # These calls reach the node's limit.
    await stream.send(get(), first_id=4)
    await stream.send(get(), first_id=5)
    assert list(stream.replies) == [4]
    await clock.sleep(OVERLOAD_PAUSE_S)
    await turns()
    assert [reply.error.detail.reason for reply in stream.replies.values()] == [Reason.OVERLOADED] * 2
    await stream.stop()
