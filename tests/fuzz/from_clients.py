"""The decoders of input from clients: requests, frames of calls, commands and HTTP requests."""

import asyncio
from http import HTTPStatus
from random import Random
from typing import Any, NoReturn, cast

from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_reflection.v1alpha import reflection_pb2

from ostraka._transport import frames_pb2 as frames
from ostraka._util.clock import BootClock, next_turn
from ostraka.errors import Status
from ostraka.v1 import cluster_pb2, kv_pb2, session_pb2
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, ExchangeRequest, ExchangeResponse, Reply
from ostraka.v1.load_pb2 import LoadReportRequest
from ostraka.v1.top_pb2 import TopRequest
from ostraka_server.api.grpc.context import END
from ostraka_server.api.grpc.interceptor import Malformed, lenient
from ostraka_server.api.grpc.orca import INTERVAL_MAX_S, LoadService
from ostraka_server.api.grpc.reflection import parse_request
from ostraka_server.api.http.page_server import PageServer
from ostraka_server.api.http.server import Page
from ostraka_server.api.v1.exchange_service import ExchangeService
from ostraka_server.base.config import Limits
from ostraka_server.base.levels import HIGHEST
from ostraka_server.replica.calls.call import Caller
from ostraka_server.replica.calls.errors import overloaded
from ostraka_server.replica.calls.unsent import UnsentResponses
from ostraka_server.routing.activity import ranking
from ostraka_server.routing.activity.observer import Observer
from ostraka_server.routing.gateway.gateway import PARKED_RETRY_S
from ostraka_server.rules.machine.mvcc.stepwise import finish
from tests.fuzz.decoder import Decoder
from tests.fuzz.traffic import Traffic
from tests.rigs.clocks import ManualClock, VirtualClock, virtual_time
from tests.rigs.metered_stream import serve_metered
from tests.rigs.node.base import Node, hosting
from tests.server.api.http.client import respond
from tests.server.api.loads import SteadyLoad
from tests.server.replica.shard.script import Script, new_group

EXPECTED_REASONS = (
    Reason.INVALID,
    Reason.TOO_LARGE,
    Reason.EXPIRED,
    Reason.NO_SUCH_SHARD,
    Reason.COMPACTED,
    Reason.FUTURE_REVISION,
    Reason.NOT_UPGRADED,
    Reason.NO_SUCH_LEASE,
    Reason.FENCED,
)
LIMITS = Limits(calls_in_flight_max=30, calls_per_stream_max=20, timeout_ms_max=10_000)


def decoders(traffic: Traffic) -> list[Decoder]:
    commands = traffic.samples("command")
    return [
        Decoder("command", ("gateway.gateway:Gateway._parse",), _command, commands, shape=Command, share=20),
        Decoder(
            "frame of calls", ("api.v1.exchange_service:ExchangeService.handlers",), _frame,
            traffic.samples("calls"), shape=ExchangeRequest,
        ),
        Decoder("rejected command", ("activity.observer:Observer.reject",), _rejected, commands, shape=Command),
        *(_unary(kind) for kind in _unary_requests()),
        Decoder(
            "reflection request", ("api.grpc.reflection:parse_request",), parse_request,
            [reflection_pb2.ServerReflectionRequest(list_services="").SerializeToString()],
            shape=reflection_pb2.ServerReflectionRequest, share=2,
        ),
        Decoder(
            "health request", ("api.grpc.health:Health.handlers",), HealthCheckRequest.FromString,
            [HealthCheckRequest(service="shard-1").SerializeToString()], (DecodeError,), HealthCheckRequest, share=1,
        ),
        Decoder(
            "request for load reports", ("api.grpc.orca:LoadService.handlers",), _load_stream,
            [LoadReportRequest().SerializeToString()], shape=LoadReportRequest, share=2,
        ),
        Decoder(
            "HTTP request", (), _http, [b"GET /metrics?x=1 HTTP/1.1\r\nHost: n1:9401", b"HEAD / HTTP/1.0"], share=2
        ),
    ]  # fmt: skip


def _unary_requests() -> list[type[Message]]:
    services = [
        service for file in (kv_pb2, session_pb2, cluster_pb2) for service in file.DESCRIPTOR.services_by_name.values()
    ]
    return [GetMessageClass(method.input_type) for service in services for method in service.methods]


def _unary(kind: type[Message]) -> Decoder:
    """Return the decoder that parses a unary request as `Interceptor` does. The command decoder covers its content."""
    parse = lenient(kind.FromString)

    def decode(data: bytes) -> None:
        assert isinstance(parse(data), kind | Malformed)

    sites = ("api.grpc.handlers:handlers_of", "api.v1.services:admin_handlers")
    return Decoder(kind.DESCRIPTOR.full_name, sites, decode, [kind().SerializeToString()], shape=kind, share=1)


def _load_stream(data: bytes) -> None:
    """Check that a stream sends two reports, whatever interval was requested."""

    @virtual_time
    async def use(clock: VirtualClock) -> None:
        request, stream = lenient(LoadReportRequest.FromString)(data), _Stream(None)
        if not isinstance(request, Malformed):
            reports = asyncio.create_task(LoadService(SteadyLoad(), clock).stream(request, stream))
            await clock.sleep(2 * INTERVAL_MAX_S)
            reports.cancel()
            assert stream.written > 1

    use()


class _GatewayRig(Node):
    """A gateway on n1, which leads a group with one member."""

    def __init__(self, clock: VirtualClock | ManualClock) -> None:
        super().__init__(clock, LIMITS)
        self.data = Script(new_group(members=1, now=lambda: self.data.now, clock=clock))
        self.open_gateway(hosting({0: new_group(members=1, number=0), 1: self.data.group}))
        self.data.now = self.data.group.stepper.deadline
        self.settle()
        assert self.data.group.replica.serving

        # A node's `Upgrade` does this for a new shard, which would otherwise ask the caller to retry most commands.
        self.data.group.proposer.raise_level(HIGHEST)
        self.settle()

    def settle(self) -> None:
        """Run iterations until the group is idle."""
        while self.data.turn():
            pass


def _command(data: bytes) -> None:
    asyncio.run(_submit(data))


async def _submit(data: bytes) -> None:
    """Submit a command. This needs an event loop, because a task reads a range at a position."""
    clock, replies = ManualClock(), list[Reply]()
    rig = _GatewayRig(clock)
    rig.gateway.submit(data, 0, replies.append)
    rig.settle()
    while not replies:  # A request for a shard that does not exist yet is parked for a limited time.
        await next_turn()
        clock.advance(PARKED_RETRY_S)
        rig.settle()
    (reply,) = replies
    result = reply.WhichOneof("result")
    assert result is not None
    if result == "error":
        assert reply.error.detail.reason in EXPECTED_REASONS and reply.error.detail.surely_not_done


class _Stream:
    """The part of `grpc.aio.ServicerContext` that the Exchange service uses. The client sends one frame."""

    def __init__(self, frame: Any) -> None:
        self._frames = [END, frame]
        self.replies: list[int] = []
        self.aborted = False
        self.written = 0

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"

    async def read(self) -> Any:
        return self._frames.pop()

    async def write(self, response: frames.ExchangeResponse | bytes) -> None:
        self.written += 1
        if isinstance(response, bytes):
            return
        self.replies += [reply.id for reply in ExchangeResponse.FromString(response.SerializeToString()).replies]

    async def abort(self, code: Status, message: str, metadata: object) -> NoReturn:
        self.aborted = True
        raise _Aborted


class _Aborted(Exception):
    """Raised by `abort`."""


def _frame(data: bytes) -> None:
    frame = lenient(frames.ExchangeRequest.FromString, "ostraka.v1.ExchangeRequest")(data)

    @virtual_time
    async def exchange(clock: VirtualClock) -> None:
        rig, stream = _GatewayRig(clock), _Stream(frame)
        service = ExchangeService(rig.gateway, LIMITS, clock, Random(1), SteadyLoad())
        unsent = UnsentResponses(LIMITS.unsent_bytes_max, clock)
        serving = asyncio.create_task(serve_metered(unsent, "Exchange", service.exchange, None, cast(Any, stream)))
        while not serving.done():
            rig.settle()
            await clock.sleep(PARKED_RETRY_S / 10)
        try:
            await serving
        except _Aborted:
            assert stream.aborted
        else:
            assert sorted(stream.replies) == sorted(call.id for call in frame.calls), (
                "each call must get exactly one reply"
            )
        assert rig.gateway.in_flight == 0

    exchange()


def _http(head: bytes) -> None:
    server = PageServer({"/metrics": _page}, BootClock())
    assert respond(server, head).startswith(b"HTTP/1.1 ")


def _page() -> Page:
    return Page(HTTPStatus.OK, "text/plain", b"page")


def _rejected(data: bytes) -> None:
    """Sample and rank a command that nothing has validated."""
    observer = Observer(ManualClock())
    observer.reject(Caller(), data, overloaded("the node"))
    assert all(row.name.isprintable() for row in finish(ranking.rank(observer.samples, TopRequest())).keys)
