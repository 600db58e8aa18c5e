"""Recent request rates, latencies and CPU use of a node, which the status page plots without Prometheus."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ostraka._util.clock import Clock
from ostraka.v1.cluster_pb2 import CallSample
from ostraka_server.base.metrics.histogram import quantile
from ostraka_server.routing.gateway.admission import LONG_POLLS, Tally
from ostraka_server.rules.commands.table import RENEW
from ostraka_server.services.status.node_load import NODE_ERRORS

LENGTH_S = 5.0
"""The time that one sample covers."""

SAMPLES_MAX = 120
"""The number of samples that are kept. They cover 10 minutes."""

_WITHOUT_LATENCY = LONG_POLLS | {RENEW.label}
"""The operations that wait on purpose. The delay of background renewals would be the latency of every idle cluster."""


class _Totals(NamedTuple):
    """The counters since the start of the process. They leave out long polls, whose duration is not a latency."""

    at: float
    answered: int
    failed: int
    cpu_s: float
    latency_counts: list[int]
    """The count of each bucket of the latency histograms, over all operations except `_WITHOUT_LATENCY`."""


class CallSamples:
    """The most recent samples, oldest first."""

    def __init__(self, tally: Tally, clock: Clock, cpu_seconds: Callable[[], float]) -> None:
        self._tally = tally
        self._clock = clock
        self._cpu_seconds = cpu_seconds
        self._samples = deque[CallSample](maxlen=SAMPLES_MAX)
        self._before = self._totals()

    def __iter__(self) -> Iterator[CallSample]:
        return iter(self._samples)

    async def run(self) -> None:
        """Take a sample every `LENGTH_S` seconds until cancelled."""
        while True:
            await self._clock.sleep(LENGTH_S)
            self.take()

    def take(self) -> None:
        """Record a sample that covers the time since the previous one."""
        before = self._before
        now = self._totals()
        self._before = now

        length_s = now.at - before.at
        counts = [new - old for new, old in zip(now.latency_counts, before.latency_counts, strict=True)]
        bounds = next(iter(self._tally.seconds.values())).bounds  # All operations have the same buckets.
        self._samples.append(
            CallSample(
                length_ms=int(1000 * length_s),
                answered=now.answered - before.answered,
                failed=now.failed - before.failed,
                p50_ms=1000 * quantile(bounds, counts, 0.5),
                p99_ms=1000 * quantile(bounds, counts, 0.99),
                cpu=(now.cpu_s - before.cpu_s) / max(length_s, 1e-3),
            )
        )

    def _totals(self) -> _Totals:
        codes = self._tally.without_long_polls()
        by_operation = [
            histogram.counts
            for operation, histogram in self._tally.seconds.items()
            if operation not in _WITHOUT_LATENCY
        ]
        return _Totals(
            at=self._clock.now(),
            answered=codes.total(),
            failed=sum(codes[code] for code in NODE_ERRORS),
            cpu_s=self._cpu_seconds(),
            latency_counts=[sum(bucket) for bucket in zip(*by_operation, strict=True)],
        )
