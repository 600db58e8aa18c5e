"""The gRPC server sends a response that was built in parts as one message."""

import pytest

from ostraka_server.api.etcd.grpc_port import etcd_handlers
from ostraka_server.base.config import Limits
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.http2_client import CANCEL, INITIAL_WINDOW_SIZE, message, reset
from tests.rigs.memory_port import MemoryPort
from tests.server.api.etcd.large_responses import is_unused
from tests.server.api.etcd.response_parts import EVERYTHING, MIB, RANGE, VALUES, filled, values_in


@pytest.mark.parametrize("end", ["read", "cancel", "deadline"])
@virtual_time
async def test_an_unread_response_does_not_affect_others_on_its_connection(clock: VirtualClock, end: str) -> None:
    node, port = filled(clock), MemoryPort(clock, Limits(unsent_bytes_max=2 * MIB))
    port._interceptor.register(etcd_handlers(node.api))
    client = await port.client({INITIAL_WINDOW_SIZE: 0})
    client.opens_windows = False
    client.grant(0, 9 * MIB)
    await client.send_body(large := client.start(RANGE, [("grpc-timeout", "3S")]), message(EVERYTHING))
    client.grant(large, 1000)
    await client.until(lambda: len(client.responses[large].body) == 1000)
    await client.send_body(small := client.start(RANGE), message(etcd.RangeRequest(key=b"1").SerializeToString()))
    client.grant(small, 2 * MIB)
    assert list(map(values_in, (await client.response(small)).messages)) == [[VALUES[1]]]
    assert not is_unused(node.api.keyspace)
    if end == "read":
        client.grant(large, 5 * MIB)
        response = await client.response(large)
        assert (response.status, list(map(values_in, response.messages))) == (0, [VALUES])
    elif end == "cancel":
        client.send(reset(large))
    else:
        assert (await client.response(large)).reset == CANCEL
    await port.settle()
    assert is_unused(node.api.keyspace)
    await port.close()
