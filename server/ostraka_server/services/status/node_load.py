"""Measures how busy a node is, for the load balancers of the SDK and of gRPC.

A node's utilization is the maximum over four resources: its CPU, its request queue, the lag of its state machines and
its disk. It is measured on demand, at most once every `MEASURE_INTERVAL_S`.

The SDK gets `NodeLoad` in Exchange frames and uses only its utilization. gRPC's balancers get `OrcaLoad` in trailers
and on the ORCA stream.

`weighted_round_robin` (gRFC A58) gives a node the weight `rps / (utilization + eps / rps)`. Suppose that a node has the
share `s` of a total rate `R`, and also completes `x` requests per second that the balancer did not send. Without
errors, its next share is proportional to `(sR + x) / utilization`. Two rules follow:

1. The rate counts only unary RPCs. Forwarded requests and the SDK's batches arrive on streams, and mostly at the
   leader. If they were counted, `x` would raise the leader's share in every round.
2. The utilization must rise with the share. Otherwise the share is multiplied by a constant in every round, and the
   node with the slightly faster disk ends up with everything. Sync time and lag do not depend on the share, so they
   only scale the parts that do: `max(cpu, queue) * max(1, lag, sync)`. The shares settle where this product is equal on
   all nodes.
"""

from collections.abc import Callable, Mapping

from ostraka._util.clock import Clock
from ostraka.errors import Status
from ostraka.v1.load_pb2 import LoadReport
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.services.status.serving import Serving

MEASURE_INTERVAL_S = 0.2
DECAY = 0.8
"""The weight that earlier measurements keep after each interval. The average covers about one second."""
SLOW_SYNC_S = 0.01
"""The sync time at which the disk counts as fully utilized. etcd recommends the same bound."""

NODE_ERRORS = frozenset((Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED, Status.DEADLINE_EXCEEDED, Status.INTERNAL))
"""The status codes that indicate a problem with the node rather than with the request."""

_ELAPSED_S_MIN = 1e-3
"""The least time by which a rate is divided. The first report may be requested before any time has passed."""


class _Rate:
    """The exponentially weighted moving average of a counter's increase per second."""

    def __init__(self, total: float = 0.0) -> None:
        self.per_s = 0.0
        self._last_total = total

    def measure(self, total: float, seconds: float) -> float:
        kept: float = DECAY ** (seconds / MEASURE_INTERVAL_S)
        self.per_s = kept * self.per_s + (1 - kept) * (total - self._last_total) / seconds
        self._last_total = total
        return self.per_s


class NodeLoad:
    """Produces a node's load reports."""

    def __init__(
        self, gateway: Gateway, clock: Clock, cpu_seconds: Callable[[], float], serving: Callable[[], Serving | None]
    ) -> None:
        """`cpu_seconds` returns the CPU time of the process. `serving` returns None until the node serves."""
        self.number = 0
        """The sequence number of the latest report."""
        self._gateway = gateway
        self._clock = clock
        self._cpu_seconds = cpu_seconds
        self._serving = serving
        self._measured_at = clock.now()
        self._cpu = _Rate(cpu_seconds())
        self._requests = _Rate()
        self._errors = _Rate()
        self._sync_seconds = _Rate()
        self._syncs = _Rate()
        self._report = b""

    def report(self) -> bytes:
        """Return a serialized `LoadReport`."""
        now = self._clock.now()
        if now >= self._measured_at + MEASURE_INTERVAL_S or not self._report:
            seconds = max(_ELAPSED_S_MIN, now - self._measured_at)
            self._report = self._measure(seconds).SerializeToString(deterministic=True)
            self._measured_at = now
            self.number += 1
        return self._report

    def _measure(self, seconds: float) -> LoadReport:
        codes = self._gateway.tally.without_long_polls()
        failed = sum(codes[code] for code in NODE_ERRORS)
        cpu = self._cpu.measure(self._cpu_seconds(), seconds)
        parts = {"cpu": cpu, "queue": self._gateway.fullness, "lag": self._lag(), "sync": self._measure_syncs(seconds)}
        return LoadReport(
            cpu_utilization=cpu,
            utilization=parts,
            rps_fractional=self._requests.measure(codes.total(), seconds),
            eps=self._errors.measure(failed, seconds),
            application_utilization=max(parts.values()),
        )

    def _lag(self) -> float:
        """Return the largest number of decided but unapplied entries in any voter, divided by the window size."""
        serving = self._serving()
        if serving is None:
            return 0.0

        lags = []
        for group in serving.replicas.groups.values():
            if group.serves_reads:
                unapplied = group.replica.decided_through - group.machine.applied_slot
                lags.append(unapplied / group.replica.config.window_entries)
        return max(lags, default=0.0)

    def _measure_syncs(self, seconds: float) -> float:
        """Return the mean duration of recent log syncs, in units of `SLOW_SYNC_S`."""
        serving = self._serving()
        if serving is None:
            return 0.0

        histogram = serving.replicas.driver.sync_seconds
        busy_share = self._sync_seconds.measure(histogram.total, seconds)
        syncs_per_s = self._syncs.measure(sum(histogram.counts), seconds)
        if syncs_per_s < 1:  # Rare syncs are not meaningful.
            return 0.0
        return busy_share / syncs_per_s / SLOW_SYNC_S


class OrcaLoad:
    """Adapts a node's load report to gRPC's `weighted_round_robin`, so that the nodes' shares of requests converge."""

    def __init__(self, load: NodeLoad, clock: Clock, unary_rpcs: Callable[[], Mapping[int, int]]) -> None:
        """`unary_rpcs` returns the number of unary RPCs that the node has completed so far, by status code."""
        self.number = 0
        """The number of the `NodeLoad` report from which the latest report was made."""
        self._load = load
        self._clock = clock
        self._unary_rpcs = unary_rpcs
        self._measured_at = clock.now()
        self._requests = _Rate()
        self._errors = _Rate()
        self._report = b""

    def report(self) -> bytes:
        """Return a serialized `LoadReport`."""
        measured = self._load.report()
        if self.number != self._load.number:
            now = self._clock.now()
            seconds = max(_ELAPSED_S_MIN, now - self._measured_at)
            self._report = self._adapt(measured, seconds).SerializeToString(deterministic=True)
            self.number = self._load.number
            self._measured_at = now
        return self._report

    def _adapt(self, measured: bytes, seconds: float) -> LoadReport:
        """Measure the unary RPCs of the last `seconds`, and return the node's report with their rates."""
        rpcs = self._unary_rpcs()  # Requests on streams mostly reach the leader, and would keep raising its share.
        report = LoadReport.FromString(measured)
        report.rps_fractional = self._requests.measure(sum(rpcs.values()), seconds)
        report.eps = self._errors.measure(sum(rpcs.get(code, 0) for code in NODE_ERRORS), seconds)

        # Lag and sync time do not rise with the node's share of requests, so they only scale the parts that do.
        parts = report.utilization
        report.application_utilization = max(parts["cpu"], parts["queue"]) * max(1.0, parts["lag"], parts["sync"])
        return report
