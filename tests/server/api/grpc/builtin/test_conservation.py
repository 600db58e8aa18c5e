"""However the streams of a connection end, they return all their flow-control credit and all their memory.

The connection stays open throughout, because closing it would hide whatever its streams have leaked.
"""

import asyncio
import zlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from random import Random

import pytest

from ostraka_server.api.grpc.builtin import connection
from ostraka_server.api.http2 import protocol
from ostraka_server.base.config import Limits
from tests.rigs import http2_client as h2
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.http2_client import END_STREAM, Http2Client, message
from tests.rigs.memory_port import METHODS, UNARY, MemoryPort
from tests.tiers import quick_and_deep

LARGE = Random(0).randbytes(40_000)
"""A request that exceeds the window of a stream, and therefore needs a reservation."""

LIMITS = Limits(calls_in_flight_bytes_max=3 * len(LARGE))
CONNECTION_WINDOW_BYTES = 1 << 20
RESPONSE_WINDOW_BYTES = 1000
CONCURRENT_STREAMS = 12
TIMEOUT_S = 5

REQUESTS = {
    "small": message(b"hello"),
    "large": message(b"x" + LARGE),
    "compressed": message(zlib.compress(b"x" + LARGE * 2), is_compressed=True),
    "badly compressed": message(LARGE, is_compressed=True),
    "too large": b"\0" + (LIMITS.request_bytes_max + 1).to_bytes(4) + LARGE,
    "slow": message(b"s" + LARGE),
    "aborted": message(b"a" + LARGE[:100]),
    "large response": message(b"k\x08"),
}
SENT_SHARES = 0.0, 0.5, 1.0
"""How much of its request a stream tries to send before its ending."""


@dataclass
class Stream:
    """The client's side of one RPC."""

    client: Http2Client
    id: int
    request: bytes
    wanted_bytes: int
    """How much of the request `send` tries to send."""
    is_last_wanted: bool = False
    sent_bytes: int = 0

    def send(self) -> None:
        """Send as much as the windows allow."""
        while not self.client.responses[self.id].has_ended:
            size = min(self.wanted_bytes - self.sent_bytes, self.client.send_window(self.id), h2.FRAME_BYTES)
            if size <= 0:
                break
            self.client.send_data(self.id, self.request[self.sent_bytes : self.sent_bytes + size])
            self.sent_bytes += size

        if self.is_last_wanted and self.sent_bytes == self.wanted_bytes:
            self.is_last_wanted = False
            self.client.send_data(self.id, b"", END_STREAM)


def complete(stream: Stream) -> None:
    stream.wanted_bytes = len(stream.request)
    end_request(stream)


def end_request(stream: Stream) -> None:
    stream.is_last_wanted = True
    stream.client.grant(stream.id, 1 << 20)


def cancel(stream: Stream) -> None:
    stream.client.send(h2.reset(stream.id))
    stream.wanted_bytes = stream.sent_bytes


def cancel_with_data_in_flight(stream: Stream) -> None:
    cancel(stream)
    stream.client.send_data(stream.id, h2.padded(bytes(100), 20), h2.PADDED)


def let_expire(stream: Stream) -> None:
    """Do nothing, so that the deadline ends the stream."""


def send_after_the_end(stream: Stream) -> None:
    stream.client.send_data(stream.id, b"", END_STREAM)
    stream.client.send_data(stream.id, b"late")
    stream.wanted_bytes = stream.sent_bytes


def repeat_the_headers(stream: Stream) -> None:
    stream.client.send(h2.frame(h2.HEADERS, h2.END_HEADERS, stream.id, stream.client.header_block(UNARY)))


def overflow_the_response_window(stream: Stream) -> None:
    for _ in range(2):
        stream.client.grant(stream.id, h2.NUMBER_MAX)


def exceed_the_request_window(stream: Stream) -> None:
    for _ in range(2 + (stream.client.send_window(stream.id) + h2.WINDOW_BYTES // 2) // h2.FRAME_BYTES):
        stream.client.send_data(stream.id, b"\xff" * h2.FRAME_BYTES)
    stream.wanted_bytes = stream.sent_bytes


ENDINGS = (
    complete,
    end_request,
    cancel,
    cancel_with_data_in_flight,
    let_expire,
    send_after_the_end,
    repeat_the_headers,
    overflow_the_response_window,
    exceed_the_request_window,
)
type Case = tuple[str, str, float, Callable[[Stream], None]]
"""A method, the name of a request, one of `SENT_SHARES`, and an ending."""


def held(port: MemoryPort, client: Http2Client) -> dict[str, int]:
    """Return what the server holds, and the credit that each side's view of the connection does not account for."""
    served = port.sockets[0].connection
    http = served.http
    return port.totals() | {
        "_widened": len(port.server._widened - {served}),  # A connection keeps its large window until it closes.
        "borrowed by the streams": http._borrowing._borrowed_bytes,
        "tasks": len(asyncio.all_tasks()),
        "streams": len(http.streams) + len(http._sending),
        "RPCs": len(served._rpcs) + len(served._waiting_to_reserve) + len(served._expired),
        "limit on streams": http.streams_max,
        "reserved by the connection": served._reserved_bytes,
        "unsent by the connection": http.unsent_bytes,
        "free inflaters": served.inflating._value,
        "lost request credit": CONNECTION_WINDOW_BYTES - client.send_window(0) - http._unacknowledged,
        "lost response credit": client.receive_window() - http._window,
    }


async def exchange(port: MemoryPort, client: Http2Client, streams: list[Stream]) -> None:
    """Let both sides send until neither can."""
    has_progressed = True
    while has_progressed:
        received = len(client.frames)
        for stream in streams:
            stream.send()
        await port.settle()
        await client.round_trip()
        has_progressed = len(client.frames) > received + 1  # One frame is the response of the round trip.


async def run_together(port: MemoryPort, client: Http2Client, cases: list[Case], seen: Counter[object]) -> None:
    """Start a stream for each case, end them all, and count the states and the results that they have reached."""
    headers = ("grpc-encoding", "deflate"), ("grpc-timeout", f"{TIMEOUT_S}S")
    streams = [
        Stream(client, client.start(method, headers), REQUESTS[name], int(share * len(REQUESTS[name])))
        for method, name, share, _ in cases
    ]
    await exchange(port, client, streams)
    seen["waits for a reservation"] += bool(port.sockets[0].connection._waiting_to_reserve)
    seen["has an unsent response"] += bool(port.unsent.size)

    for stream, (*_, ending) in zip(streams, cases, strict=True):
        ending(stream)
    await exchange(port, client, streams)
    await port.clock.sleep(TIMEOUT_S + 1)
    await exchange(port, client, [])

    for stream in streams:
        response = client.responses.pop(stream.id)
        seen.update([("status", response.status), ("reset", response.reset)])
    client.frames.clear()


@pytest.mark.deep
@pytest.mark.parametrize("seed", quick_and_deep([0], range(1, 6)))
@virtual_time
async def test_streams_return_their_credit_and_memory_however_they_end(
    clock: VirtualClock, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "CONNECTION_WINDOW_BYTES", CONNECTION_WINDOW_BYTES)
    monkeypatch.setattr(connection, "LONG_RPCS_STEP", 1)
    port = MemoryPort(clock, LIMITS)
    client = await port.client({h2.INITIAL_WINDOW_SIZE: RESPONSE_WINDOW_BYTES})
    client.opens_windows = False
    client.grant(0, 1 << 30)
    await client.round_trip()
    at_start = held(port, client)
    assert at_start["lost request credit"] == at_start["lost response credit"] == 0

    cases = list(product((*METHODS, "/t.T/Unknown"), REQUESTS, SENT_SHARES, ENDINGS))
    Random(seed).shuffle(cases)
    seen = Counter[object]()
    for first in range(0, len(cases), CONCURRENT_STREAMS):
        together = cases[first : first + CONCURRENT_STREAMS]
        await run_together(port, client, together, seen)
        assert held(port, client) == at_start, together
        assert client.send_window(0) > CONNECTION_WINDOW_BYTES // 2

    resets = h2.NO_ERROR, h2.PROTOCOL_ERROR, h2.FLOW_CONTROL_ERROR, h2.STREAM_CLOSED, h2.CANCEL
    assert all(seen["reset", code] for code in resets), seen
    assert all(seen["status", code] for code in (0, 4, 8, 10, 12, 13)), seen
    assert seen["waits for a reservation"] and seen["has an unsent response"], seen

    client.opens_windows = True
    assert (await client.call(UNARY, b"x" + LARGE)).messages == [b"x" + LARGE]
    await port.close()
