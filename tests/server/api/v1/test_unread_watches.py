"""The events that a Watch RPC has received count toward its backlog until they have been sent."""

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.watch_pb2 import WatchRequest, WatchResponse
from ostraka_server.api.grpc.handlers import handlers_of
from ostraka_server.api.v1.watch_service import WatchService
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.call import NODE
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.memory_port import MemoryPort
from tests.server.api.etcd.http.json_node import JsonNode
from tests.server.api.grpc.builtin.stalled_clients import request, with_closed_streams

VALUE_BYTES = 100_000


@virtual_time
async def test_the_batches_of_a_watch_count_until_they_are_sent(clock: VirtualClock) -> None:
    node, port = JsonNode(clock), MemoryPort(clock)
    port._interceptor.register(handlers_of("ostraka.v1.Watch", WatchService(node.gateway, Limits(), clock)))
    client = await with_closed_streams(port)
    stream = request(client, WatchRequest(key=b"k").SerializeToString(), "/ostraka.v1.Watch/Watch")
    client.grant(stream, 1000)
    await port.settle()
    for _ in range(8):
        node.send(NODE, Command(put={"key": b"k", "value": bytes(VALUE_BYTES)}))
        await clock.sleep(0.1)
    assert port.unsent.size // VALUE_BYTES == 5, "two batches, the response for the first, and the inbox"

    client.grant(stream, 1 << 20)
    response = client.responses[stream]
    await client.until(lambda: len(WatchResponse.FromString(b"".join(response.messages)).events) == 8)
    await port.settle()
    assert port.unsent.size == 0
    await port.close()
