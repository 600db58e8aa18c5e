"""However the calls of a connection end, the SDK returns their flow-control credit and forgets them."""

from itertools import product

import pytest
from hpack import Encoder

from ostraka._transport import EXCHANGE
from ostraka._transport import http2 as module
from ostraka._transport.http2 import MESSAGE_BYTES_MAX, Http2, Rpc
from ostraka.errors import Status, to_wire
from tests.rigs import http2_client as h2
from tests.rigs.http2_client import END_STREAM, frame, message

WINDOW_BYTES = 1 << 17
RESPONSE = message(bytes(3000))


class Server:
    """Counts the credit of the connection in both directions, from the frames alone."""

    def __init__(self) -> None:
        self.client = Http2("n1:7401", None)
        self.may_send = h2.WINDOW_BYTES
        self.may_receive = h2.WINDOW_BYTES
        self._count(self.client.data_to_send().removeprefix(h2.PREFACE))
        self.send(h2.settings({h2.INITIAL_WINDOW_SIZE: 1000, h2.MAX_CONCURRENT_STREAMS: 1}))

    def send(self, data: bytes = b"") -> None:
        """Send frames, if any are given, and read those of the client."""
        if data:
            self.client.receive(data)
        self._count(self.client.data_to_send())

    def send_headers(self, rpc: Rpc, fields: dict[str, str], flags: int = 0) -> None:
        self.send(frame(h2.HEADERS, h2.END_HEADERS | flags, rpc.id, Encoder().encode(fields)))

    def send_data(self, rpc: Rpc, payload: bytes, flags: int = 0) -> None:
        self.may_send -= len(payload)
        assert self.may_send >= 0, "the client has stopped returning credit"
        self.send(frame(h2.DATA, flags, rpc.id, payload))

    def grant(self, stream: int, size: int) -> None:
        self.may_receive += 0 if stream else size
        self.send(frame(h2.WINDOW_UPDATE, 0, stream, size.to_bytes(4)))

    def _count(self, data: bytes) -> None:
        while data:
            size = int.from_bytes(data[:3])
            if data[3] == h2.DATA:
                self.may_receive -= size
            elif data[3] == h2.WINDOW_UPDATE and not int.from_bytes(data[5:9]):
                self.may_send += int.from_bytes(data[9:13])
            data = data[9 + size :]


ENDINGS = {
    "success": lambda server, rpc: server.send_headers(rpc, {"grpc-status": "0"}, END_STREAM),
    "error": lambda server, rpc: server.send_headers(rpc, {"grpc-status": "14"}, END_STREAM),
    "reset": lambda server, rpc: server.send(h2.reset(rpc.id)),
    "no status": lambda server, rpc: server.send_data(rpc, b"end", END_STREAM),
    "cancelled": lambda server, rpc: server.client.end(rpc, to_wire(Status.CANCELLED, "cancelled")),
    "too large": lambda server, rpc: server.send_data(rpc, b"\0" + (MESSAGE_BYTES_MAX + 1).to_bytes(4)),
    "compressed": lambda server, rpc: server.send_data(rpc, message(b"data", is_compressed=True)),
}
RESPONSES = {
    "none": lambda server, rpc: None,
    "unread": lambda server, rpc: server.send_data(rpc, RESPONSE),
    "read": lambda server, rpc: (server.send_data(rpc, RESPONSE), server.client.take(rpc)),
    "padded": lambda server, rpc: server.send_data(rpc, h2.padded(RESPONSE, 200), h2.PADDED),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_calls_return_their_credit_however_they_end(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WINDOW_BYTES", WINDOW_BYTES)
    server = Server()
    client = server.client
    for request_bytes, is_last, respond, late_frames in product((10, 5000), (False, True), RESPONSES.values(), (0, 2)):
        assert client.takes_rpcs
        rpc = client.start(EXCHANGE)
        client.send(rpc, bytes(request_bytes), is_last=is_last)
        server.send_headers(rpc, {":status": "200", "content-type": "application/grpc"})
        respond(server, rpc)

        ENDINGS[ending](server, rpc)
        for _ in range(late_frames):  # These were in flight when the call ended.
            server.send_data(rpc, RESPONSE)
            server.grant(rpc.id, 100)
        server.send()

        assert rpc.status is not None and not rpc.unsent
        assert (client.rpcs, client.failure, client._h2.open_outbound_streams) == ({}, None, 0)
        assert server.may_send + client._unacknowledged == WINDOW_BYTES
        assert server.may_send > WINDOW_BYTES // 2

    # A request that exceeds the connection's window uses exactly the credit that remains.
    rpc = client.start(EXCHANGE)
    client.send(rpc, bytes(2 * h2.WINDOW_BYTES))
    server.grant(rpc.id, 2 * h2.WINDOW_BYTES)
    assert server.may_receive == 0
