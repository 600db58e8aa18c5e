"""Recent request rates, latencies and CPU use of a node, which the status page plots without Prometheus."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from ostraka.clock import Clock
from ostraka.v1.cluster_pb2 import CallSample
from ostraka_server.gateway.admission import LONG_POLLS, Tally
from ostraka_server.metrics.histogram import quantile
from ostraka_server.status.node_load import NODE_ERRORS

LENGTH_S = 5.0
SAMPLES_MAX = 120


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
        length, answered, failed, cpu, *counts = (new - old for new, old in zip(now, before, strict=True))
        bounds = next(iter(self._tally.seconds.values())).bounds
        self._samples.append(
            CallSample(
                length_ms=int(1000 * length),
                answered=int(answered),
                failed=int(failed),
                p50_ms=1000 * quantile(bounds, counts, 0.5),
                p99_ms=1000 * quantile(bounds, counts, 0.99),
                cpu=cpu / max(length, 1e-3),
            )
        )

    def _totals(self) -> tuple[float, ...]:
        codes = self._tally.without_long_polls()
        failed = sum(codes[code] for code in NODE_ERRORS)
        latencies = (each.counts for operation, each in self._tally.seconds.items() if operation not in LONG_POLLS)
        by_size = (sum(counts) for counts in zip(*latencies, strict=True))
        return self._clock.now(), codes.total(), failed, self._cpu_seconds(), *by_size
