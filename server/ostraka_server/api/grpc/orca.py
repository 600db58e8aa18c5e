"""Sends load reports in the trailers of unary RPCs and on a dedicated stream.

The names and formats are those of ORCA (Open Request Cost Aggregation), so that clients in any language can use the
load balancing policies of their gRPC library. Exchange frames carry the same report, so the SDK balances by the same
measurement.
"""

from typing import Protocol

from ostraka._util.clock import Clock
from ostraka.v1.load_pb2 import LoadReportRequest
from ostraka_server.api.grpc.context import Context
from ostraka_server.api.grpc.handlers import Handler, Handlers, in_service

TRAILER = "endpoint-load-metrics-bin"
TRAILERS_MAX = 50
"""The maximum number of unary RPCs whose trailers carry the same report of the node's load.

Sending the report with every RPC would cost 10 % of a node's throughput.
"""
SERVICE = "xds.service.orca.v3.OpenRcaService"

INTERVAL_S = 1.0
"""The interval between two load reports on a stream, unless the client requests another."""

INTERVAL_MIN_S = 0.1
INTERVAL_MAX_S = 60.0


class Load(Protocol):
    """A source of reports on the node's load, which clients use for load balancing."""

    @property
    def number(self) -> int:
        """The sequence number of the latest load report."""

    def report(self) -> bytes:
        """Return the latest report of the node's load as a serialized `LoadReport` message."""


class Trailers:
    """Attaches each new load report to the first `TRAILERS_MAX` unary RPCs that complete after it was measured."""

    def __init__(self, load: Load) -> None:
        self._load = load
        self._number = 0
        self._sent = 0
        """The number of RPCs that have carried the report with the sequence number `_number`."""

    def add_to(self, context: Context) -> None:
        """Attach the node's load report to a unary RPC's trailers, unless `TRAILERS_MAX` RPCs have already carried it.

        Call this just before the RPC returns its response.
        """
        report = self._load.report()  # This may measure a new report, so it precedes the read of `number`.
        if self._load.number != self._number:
            self._number = self._load.number
            self._sent = 0
        if self._sent < TRAILERS_MAX:
            self._sent += 1
            context.set_trailing_metadata(((TRAILER, report),))


class LoadService:
    """Streams the node's load to clients, as the out-of-band service of gRPC's ORCA load reporting protocol."""

    def __init__(self, load: Load, clock: Clock) -> None:
        self._load = load
        self._clock = clock

    async def stream(self, request: LoadReportRequest, context: Context) -> None:
        """Send load reports at the requested interval until the client cancels the RPC."""
        wanted = request.report_interval
        wanted_s = wanted.seconds + wanted.nanos / 1e9
        interval_s = min(INTERVAL_MAX_S, max(INTERVAL_MIN_S, wanted_s or INTERVAL_S))
        while True:
            await context.write(self._load.report())
            await self._clock.sleep(interval_s)

    def handlers(self) -> Handlers:
        """Return the handlers of the load reporting service."""
        method = Handler(self.stream, LoadReportRequest.FromString, bytes, streams_responses=True)
        return in_service(SERVICE, {"StreamCoreMetrics": method})
