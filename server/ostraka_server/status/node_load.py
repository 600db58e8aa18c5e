"""How busy a node is, told to whoever chooses among nodes: balancers of the SDK and of gRPC.

A node is as full as the fullest of what it needs to answer in time: its processor, its queue, its state (which may lag
behind what is decided) and its disk. Measured at most every `MEASURED_S`, and only when somebody wants to know.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ostraka.clock import Clock
from ostraka.errors import Status
from ostraka.v1.load_pb2 import LoadReport
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.node.replicas import Replicas

MEASURED_S = 0.2
KEPT = 0.8
"""Of what was measured before, after each `MEASURED_S`: the average is over about a second."""
SLOW_SYNC_S = 0.01
"""A disk that takes so long for a sync is full: etcd warns of slower ones, too."""

OF_THE_NODE = frozenset((Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED, Status.DEADLINE_EXCEEDED, Status.INTERNAL))
"""Errors that tell of the node, not of the request."""


class _Rate:
    """Of something that only grows: how much a second, on average."""

    def __init__(self, total: float = 0.0) -> None:
        self.a_second = 0.0
        self.latest = 0.0
        """The same between the last two measurements alone."""
        self._seen = total

    def measure(self, total: float, seconds: float) -> float:
        kept: float = KEPT ** (seconds / MEASURED_S)
        self.latest = (total - self._seen) / seconds
        self.a_second = kept * self.a_second + (1 - kept) * self.latest
        self._seen = total
        return self.a_second


class Load:
    """One node's."""

    def __init__(self, gateway: Gateway, clock: Clock, cpu_seconds: Callable[[], float], window_entries: int) -> None:
        """`cpu_seconds`: that this process has used so far. `window_entries`: that a leader may have under way."""
        self.replicas: Replicas | None = None
        """Once the node serves."""
        self.number = 0
        """Of the latest report."""
        self._gateway = gateway
        self._clock = clock
        self._cpu_seconds = cpu_seconds
        self._window = window_entries
        self._measured_at = clock.now()
        self._cpu = _Rate(cpu_seconds())
        self._requests, self._errors, self._syncing, self._syncs = (_Rate() for _ in range(4))
        self._report = b""

    def cpu(self) -> float:
        """The share of a core that the node used between the last two reports."""
        return self._cpu.latest

    def report(self) -> bytes:
        """A serialised `LoadReport`."""
        now = self._clock.now()
        if now >= self._measured_at + MEASURED_S or not self._report:
            self._report = self._measure(max(1e-3, now - self._measured_at)).SerializeToString(deterministic=True)
            self._measured_at = now
            self.number += 1
        return self._report

    def _measure(self, seconds: float) -> LoadReport:
        operations = self._gateway.tally.operations
        failed = sum(count for (_, code), count in operations.items() if code in OF_THE_NODE)
        cpu = self._cpu.measure(self._cpu_seconds(), seconds)
        parts = {"cpu": cpu, "queue": self._gateway.fullness, "lag": self._lag(), "sync": self._sync(seconds)}
        return LoadReport(
            cpu_utilization=cpu,
            utilization=parts,
            rps_fractional=self._requests.measure(sum(operations.values()), seconds),
            eps=self._errors.measure(failed, seconds),
            application_utilization=max(parts.values()),
        )

    def _lag(self) -> float:
        """How far the state of a replica here is behind what it knows decided: a window's length is much."""
        groups = () if self.replicas is None else self.replicas.groups.values()
        lags = [group.replica.decided_through - group.machine.applied_slot for group in groups if not group.lost]
        return max(lags, default=0) / self._window

    def _sync(self, seconds: float) -> float:
        if self.replicas is None:
            return 0.0
        taken = self.replicas.driver.sync_seconds
        syncing = self._syncing.measure(taken.total, seconds)
        syncs = self._syncs.measure(sum(taken.counts), seconds)
        return syncing / syncs / SLOW_SYNC_S if syncs >= 1 else 0.0  # too few say nothing


class OrcaLoad:
    """Adapts a node's load report to gRPC's `weighted_round_robin`, which weights a node by requests/s / utilization.

    The policy is a feedback loop, because a node's request rate follows its weight. It settles only if the rate counts
    the requests that the policy distributes, and if the utilization rises with that rate. DESIGN.md has the derivation.
    """

    def __init__(self, load: Load, clock: Clock, unary_rpcs: Callable[[], Mapping[int, int]]) -> None:
        """`unary_rpcs` returns the number of unary RPCs that the node has completed so far, by status code."""
        self.number = 0
        """The number of the `Load` report from which the latest report was made."""
        self._load = load
        self._clock = clock
        self._unary_rpcs = unary_rpcs
        self._measured_at = clock.now()
        self._requests, self._errors = _Rate(), _Rate()
        self._report = b""

    def report(self) -> bytes:
        """Return a serialized `LoadReport`."""
        measured = self._load.report()
        if self.number != self._load.number:
            now, rpcs, report = self._clock.now(), self._unary_rpcs(), LoadReport.FromString(measured)
            seconds, parts = max(1e-3, now - self._measured_at), report.utilization
            report.rps_fractional = self._requests.measure(sum(rpcs.values()), seconds)
            report.eps = self._errors.measure(sum(rpcs.get(code, 0) for code in OF_THE_NODE), seconds)
            report.application_utilization = max(parts["cpu"], parts["queue"]) * max(1.0, parts["lag"], parts["sync"])
            self._report = report.SerializeToString(deterministic=True)
            self.number, self._measured_at = self._load.number, now
        return self._report
