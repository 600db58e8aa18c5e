"""The SDK's decoders of input from nodes: frames of replies, responses to unary calls, and error details."""

import asyncio
import base64
from codecs import BOM_UTF8
from contextlib import suppress
from random import Random
from unittest.mock import Mock

from google.protobuf.message import DecodeError
from hpack import Encoder
from hyperframe import frame as h2
from pydantic_core import from_json

from ostraka._aio.queue import Job
from ostraka._aio.queue.inspection import JobInfo
from ostraka._aio.typed.json import unknown
from ostraka._core.calls.direct import DirectCall, DirectCalls
from ostraka._core.routing.nodes import Nodes
from ostraka._core.routing.policies import policy
from ostraka._core.routing.router import Router
from ostraka._protocol.values import KeyValue
from ostraka._transport import DETAIL_KEY, EXCHANGE, TransportError
from ostraka._transport.http2 import Http2, status_of
from ostraka.aio import Client
from ostraka.errors import OstrakaError, Status, from_wire, to_wire
from ostraka.v1.cluster_pb2 import MembersResponse, ShardsResponse, StatusResponse
from ostraka.v1.common_pb2 import NOT_LEADER, ErrorDetail
from ostraka.v1.exchange_pb2 import ExchangeResponse
from tests.fuzz.decoder import Decoder
from tests.fuzz.traffic import Traffic
from tests.rigs.clocks import VirtualClock, turns, virtual_time

TIMEOUT_S = 0.5
ENDPOINT = "n1:7401"


def decoders(traffic: Traffic) -> list[Decoder]:
    detail = ErrorDetail(reason=NOT_LEADER, leader_node="n2", leader_address="n2:7401", retry_after_ms=5)
    responses, errors = traffic.samples("response"), (OstrakaError,)
    unary = ("ostraka._transport:Method.parse",)
    routing = (*unary, "ostraka._transport.identity:_cluster_of", "ostraka._transport.identity:_origin_of")
    frames = tuple(f"ostraka._transport.http2:Http2.{name}" for name in ("_receive_frames", "_divide_into_messages"))
    as_json = ("ostraka._util.json_values:parse_json",)
    documents = [b'{"to": "ada", "tries": [1, 2.5, null]}', '\ufeff"é"'.encode()]
    return [
        Decoder(
            "frame of replies", ("ostraka._transport.connection:Connection._read",), _replies,
            traffic.samples("replies"), shape=ExchangeResponse,
        ),
        Decoder(
            "reply to a lone call", ("ostraka._core.calls.direct:DirectCall.exchange",), _direct_reply,
            traffic.samples("replies"), shape=ExchangeResponse, share=3,
        ),
        Decoder("layout to route by", routing, _refresh_routes, responses, shape=ShardsResponse, share=3),
        Decoder("members to route by", routing, _refresh_routes, responses, shape=MembersResponse, share=3),
        Decoder("status", unary, _status, responses, errors, StatusResponse, share=3),
        Decoder(
            "detail of an error", ("ostraka._transport.http2:_detail_of",), _detail, [detail.SerializeToString()],
            shape=ErrorDetail,
        ),
        Decoder("HTTP/2 from a node", frames, _http2, _http2_samples()),
        Decoder("value as JSON", as_json, _value_as_json, documents, (ValueError,), share=1),
        Decoder(
            "job as JSON", as_json, _job_as_json, documents, (ValueError,), share=1
        ),
        Decoder(
            "listed job as JSON", as_json, _listed_job_as_json, documents,
            (ValueError,), share=1,
        ),
        Decoder(
            "typed value", ("ostraka._aio.typed.json.unknown:parsed",), _unknown_members, documents, (ValueError,),
            share=1,
        ),
    ]  # fmt: skip


def _unknown_members(data: bytes) -> object:
    from_json(data.removeprefix(BOM_UTF8))  # Only a value that pydantic has accepted is parsed again.
    return unknown.serialized(unknown.parsed(data))


def _value_as_json(data: bytes) -> object:
    return KeyValue(b"key", data, 1, 1, 1).json()


def _job_as_json(data: bytes) -> object:
    return Job(Mock(job=Mock(value=data)), Mock()).json()


def _listed_job_as_json(data: bytes) -> object:
    return JobInfo(1, "ready", data, 0, 0, None, None, None).json()


class _Stream:
    """A stream that responds to every frame of calls with the case's bytes."""

    def __init__(self, unary_response: bytes) -> None:
        self._inbox: asyncio.Queue[bytes] = asyncio.Queue()
        self._response = unary_response

    async def send(self, frame: bytes) -> None:
        self._inbox.put_nowait(self._response)

    async def receive(self) -> bytes:
        return await self._inbox.get()

    def close(self) -> None: ...


class _Node:
    """An `ostraka._transport.Transport` that reaches one node at every address, and always returns the same bytes."""

    def __init__(self, reply: bytes | None, unary_response: bytes | None) -> None:
        self._reply = reply
        self._response = unary_response

    async def open(self, address: str) -> _Stream:
        if self._reply is None:
            raise TransportError(to_wire(Status.UNAVAILABLE, "no streams here"))
        return _Stream(self._reply)

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        if self._response is None:
            raise TransportError(to_wire(Status.UNAVAILABLE, "no unary calls here"))
        return self._response

    async def close(self) -> None: ...


def _client(node: _Node, clock: VirtualClock) -> Client:
    return Client(ENDPOINT, timeout=TIMEOUT_S, _transport=node, _clock=clock, _random=Random(1))


async def _use(client: Client) -> None:
    """Make each kind of call in turn. Each must return or raise an OstrakaError."""
    for call in (client.get("k"), client.put("k", "v", prev=True), client.delete(prefix="k"), client.count()):
        with suppress(OstrakaError):
            await call
    with suppress(OstrakaError):
        async for _ in client.range(prefix="k", limit=5):
            pass


def _replies(frame: bytes) -> None:
    """Use the frame as the response to each of five calls. If it can be parsed, its ids are changed to match theirs."""
    try:
        replies = ExchangeResponse.FromString(frame)
    except DecodeError:
        matching = frame
    else:
        for place, reply in enumerate(replies.replies, 1):
            reply.id = place % 5
        matching = replies.SerializeToString()

    @virtual_time
    async def use(clock: VirtualClock) -> None:
        client = _client(_Node(matching, b""), clock)  # No stream is used before a unary call succeeds.
        await _use(client)
        await client.close()

    use()


def _direct_reply(frame: bytes) -> None:
    """A thread either accepts the frame as the successful reply to its call, or leaves it for the event loop."""
    call_id, rng = 1, Random(1)
    with suppress(DecodeError, IndexError):
        call_id = ExchangeResponse.FromString(frame).replies[0].id
    loan = Mock(exchange=Mock(return_value=frame))
    connection = Mock(loan=loan, encode=Mock(return_value=(call_id, b"")))
    router = Router(Nodes([ENDPOINT], policy("round_robin", rng), rng, weights={}), rng)
    routes = Mock(wraps=router, is_up_to_date=True)
    for to_leader in (False, True):
        call = DirectCall(DirectCalls(routes, Mock(existing=Mock(return_value=connection))))
        reply = call.exchange(ENDPOINT, b"", b"k", 0.0, TIMEOUT_S, to_leader=to_leader)
        assert loan.exchange.called
        assert reply is None or reply.WhichOneof("result") not in (None, "error")


def _refresh_routes(unary_response: bytes) -> None:
    """Give the case to a client that refreshes its routes, and then make calls that use those routes."""
    reply = ExchangeResponse()
    reply.replies.add(id=1).get.header.node = "n2"

    @virtual_time
    async def use(clock: VirtualClock) -> None:
        client = _client(_Node(reply.SerializeToString(), unary_response), clock)
        await client.get("k")
        await turns()
        await _use(client)
        await client.close()

    use()


def _status(unary_response: bytes) -> None:
    @virtual_time
    async def use(clock: VirtualClock) -> None:
        client = _client(_Node(None, unary_response), clock)
        try:
            await client.status(ENDPOINT)
        finally:
            await client.close()

    use()


def _detail(data: bytes) -> None:
    """Put the case in the trailers of every status, and check the caller's error and the router's next step."""
    rng = Random(1)
    for code, value in (*((code, base64.b64encode(data)) for code in range(18)), (14, data)):
        error = status_of([(b"grpc-status", b"%d" % code), (b"grpc-message", b"why"), (DETAIL_KEY.encode(), value)])
        assert error is not None
        assert str(from_wire(error, write=True, origin=ENDPOINT))
        router = Router(Nodes([ENDPOINT], policy("round_robin", rng), rng, weights={}), rng)
        step = router.after_failure(error, ENDPOINT, b"k", write=False, attempt=1, now=0.0)
        assert isinstance(step, OstrakaError) or step >= 0
        assert router.pick(b"k", 0.0)


def _http2_samples() -> list[bytes]:
    """Return what a server may send to the calls of `_http2`."""

    def headers(stream: int, fields: dict[str, str], *flags: str) -> h2.Frame:
        return h2.HeadersFrame(stream, Encoder().encode(fields, huffman=False), flags=["END_HEADERS", *flags])

    response = {":status": "200", "content-type": "application/grpc"}
    failure = {"grpc-status": "14", "grpc-message": "a%20b", DETAIL_KEY: "CAE"}
    message, settings = b"\0\0\0\0\3abc", h2.SettingsFrame(0, {3: 100, 4: 1 << 20, 5: 1 << 15})
    conversations = [
        [headers(1, response), h2.DataFrame(1, message * 2), headers(1, {"grpc-status": "0"}, "END_STREAM")],
        [headers(3, response), h2.DataFrame(3, message[:6], pad_length=3, flags=["PADDED"]), h2.RstStreamFrame(3, 7)],
        [headers(1, response | failure, "END_STREAM"), h2.WindowUpdateFrame(0, 9999), h2.WindowUpdateFrame(3, 9999)],
        [headers(3, {":status": "502", "content-length": "2"}), h2.DataFrame(3, b"no", flags=["END_STREAM"])],
        [h2.GoAwayFrame(0, 1), h2.PingFrame(0, bytes(8)), headers(1, response), h2.SettingsFrame(0, flags=["ACK"])],
        [headers(1, {":status": "100"}, "PRIORITY"), headers(5, response), h2.AltSvcFrame(1, field=b"h2")],
    ]
    return [b"".join(each.serialize() for each in (settings, *frames)) for frames in conversations]


def _http2(data: bytes) -> None:
    """Receive the case in pieces during a unary call, a blocked upload and a cancelled call. Nothing may raise."""
    http2 = Http2(ENDPOINT, None)
    rpcs = [http2.start(EXCHANGE) for _ in range(3)]
    http2.send(rpcs[0], b"request", is_last=True)
    http2.send(rpcs[1], bytes(70_000))
    http2.end(rpcs[2], to_wire(Status.CANCELLED, "cancelled"))
    size = 1 + sum(data) % 200
    for start in range(0, len(data), size):
        http2.receive(data[start : start + size])
        if http2.takes_rpcs and len(rpcs) < 5:
            rpcs.append(http2.start(EXCHANGE, 1.0))
        if rpcs[1].status is None:
            http2.send(rpcs[1], b"more")
        for rpc in rpcs:
            while rpc.inbox:
                http2.take(rpc)
        http2.ping()
        http2.data_to_send()
    http2.receive(b"")
    for rpc in rpcs:
        assert rpc.status is not None
        assert str(from_wire(rpc.status, write=True, origin=ENDPOINT))
