"""How load reports leave through gRPC: in the trailers of unary calls, and as a stream of their own.

Names and formats are those of ORCA, so that clients of any language can balance with what their gRPC has.
"""

from __future__ import annotations

from typing import Any, Protocol

import grpc

from ostraka.clock import Clock
from ostraka.v1.load_pb2 import LoadReportRequest

TRAILER = "endpoint-load-metrics-bin"
TRAILERS_MAX = 50
"""Calls that carry the same report. To send it with every call would cost a busy node a tenth of its rate."""
SERVICE = "xds.service.orca.v3.OpenRcaService"
INTERVAL_MIN_S, INTERVAL_S, INTERVAL_MAX_S = 0.1, 1.0, 60.0
"""Between two reports of a stream: at least, where the client does not say, and at most."""


class Load(Protocol):
    """What a node tells."""

    @property
    def number(self) -> int:
        """Of the latest report."""

    def report(self) -> bytes:
        """A serialised `LoadReport`."""


class Trailers:
    """Each report goes into the trailers of the calls that end first after it was made."""

    def __init__(self, load: Load) -> None:
        self._load = load
        self._number = self._told = 0

    def add_to(self, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        """Of a unary call that is about to be answered."""
        report = self._load.report()
        if self._load.number != self._number:
            self._number, self._told = self._load.number, 0
        if self._told < TRAILERS_MAX:
            self._told += 1
            context.set_trailing_metadata(((TRAILER, report),))


class LoadService:
    """One method, which streams reports until the client goes."""

    def __init__(self, load: Load, clock: Clock) -> None:
        self._load = load
        self._clock = clock

    async def stream(self, request: LoadReportRequest, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        """At the interval that the client wants."""
        wanted = request.report_interval
        interval = wanted.seconds + wanted.nanos / 1e9 or INTERVAL_S
        interval = min(INTERVAL_MAX_S, max(INTERVAL_MIN_S, interval))
        while True:
            await context.write(self._load.report())
            await self._clock.sleep(interval)

    def handler(self) -> grpc.GenericRpcHandler:
        """To be added to a server."""
        method = grpc.unary_stream_rpc_method_handler(
            self.stream,
            request_deserializer=LoadReportRequest.FromString,
            response_serializer=bytes,
        )
        return grpc.method_handlers_generic_handler(SERVICE, {"StreamCoreMetrics": method})
