"""Export the metrics of a client through prometheus-client.

Install the optional dependency with `pip install ostraka[prometheus]`, and then register the client:

    from ostraka.prometheus import register

    client = ostraka.Client("db1:7401")
    register(client)

A client measures its calls only while it is registered. The balancer's values are read at scrape time.
"""

import os
import warnings
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from math import inf
from pathlib import Path
from typing import Final, NamedTuple, Protocol, get_args
from weakref import WeakKeyDictionary

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ostraka._blocking.wrapping import unwrapped
from ostraka._core.calls.meter import LeaseKind
from ostraka._core.state.base import BaseClient, core_of
from ostraka._core.tallies import Family, Series, Tallies, tallies_in
from ostraka.balancing import Balancing, EndpointState

__all__ = ["register"]

type Read = Callable[[EndpointState], float | None]

_CALLS: Final = Family("ostraka_client_calls", "Number of calls that have ended.", "counter")
_DURATIONS: Final = Family("ostraka_client_call_duration_seconds", "Duration of calls, including retries.", "histogram")
_RETRIES: Final = Family("ostraka_client_retries", "Number of requests that were sent again.", "counter")
_LOSSES: Final = Family(
    "ostraka_client_leases_lost", "Number of locks, leases, jobs and registrations lost.", "counter"
)
_STALLS: Final = Family(
    "ostraka_client_watch_stalls", "Number of times that a shard or a transaction has held a watch back.", "counter"
)
_BOUNDS_S: Final = 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, inf
"""The upper bounds of the histogram's buckets."""


class _BalancerMetric(NamedTuple):
    """A metric that is read from the balancer's state of each node during a scrape."""

    name: str
    meaning: str
    read: Read
    """Returns the value, or None if the node has no sample."""


_COUNTERS: tuple[_BalancerMetric, ...] = (
    _BalancerMetric("ostraka_client_reads", "Number of reads sent to the node.", lambda node: node.picks),
    _BalancerMetric(
        "ostraka_client_ejections",
        "Number of times that the client excluded the node from reads as unhealthy.",
        lambda node: node.ejections,
    ),
)
_GAUGES: tuple[_BalancerMetric, ...] = (
    _BalancerMetric(
        "ostraka_client_ejected",
        "1 while the client excludes the node from reads as unhealthy, otherwise 0.",
        lambda node: node.state == "ejected",
    ),
    _BalancerMetric(
        "ostraka_client_reads_in_flight",
        "Number of reads waiting for a response from the node.",
        lambda node: node.in_flight,
    ),
    _BalancerMetric(
        "ostraka_client_read_latency_seconds", "Recent average read latency of the node.", lambda node: node.latency
    ),
    _BalancerMetric("ostraka_client_weight", "Current weight of the node in the balancer.", lambda node: node.weight),
    _BalancerMetric(
        "ostraka_client_node_utilization",
        "Utilization reported by the node; 1 is saturated.",
        lambda node: node.utilization,
    ),
)


class Balanced(Protocol):
    """An object with a balancer: `ostraka.Client` or `ostraka.aio.Client`."""

    @property
    def balancer(self) -> Balancing: ...


class _Histogram(NamedTuple):
    """The series for the durations of one operation."""

    buckets: list[Series]
    """One series for each bound in `_BOUNDS_S`."""
    total: Series
    """The sum of the durations."""


class _Recorder:
    """Converts the measurements of one client to samples. As in the multiprocess files, buckets are not cumulative."""

    def __init__(self, name: str, directory: Path | None) -> None:
        self._client_label = "client", name
        self._tallies = Tallies(None) if directory is None else tallies_in(directory)
        self._histograms: dict[str, _Histogram] = {}
        """The histogram of each operation that has been recorded."""
        self._retries = self._series(_RETRIES, "_total")
        self._stalls = self._series(_STALLS, "_total")
        self._losses = {kind: self._series(_LOSSES, "_total", kind=kind) for kind in get_args(LeaseKind)}

        # Prometheus sees the first increase of a counter only if it has scraped the zero.
        self._tallies.add((series, 0) for series in (self._retries, self._stalls, *self._losses.values()))

    def record_call(self, operation: str, outcome: str, seconds: float) -> None:
        buckets, total = self._histograms.get(operation) or self._new_histogram(operation)
        calls = self._series(_CALLS, "_total", operation=operation, outcome=outcome)
        bucket = buckets[bisect_left(_BOUNDS_S, seconds)]
        self._tallies.add([(calls, 1), (bucket, 1), (total, seconds)])

    def record_retry(self) -> None:
        self._tallies.add([(self._retries, 1)])

    def record_loss(self, kind: LeaseKind) -> None:
        self._tallies.add([(self._losses[kind], 1)])

    def record_stall(self) -> None:
        self._tallies.add([(self._stalls, 1)])

    def samples(self) -> Iterator[tuple[Series, float]]:
        """Yield the current samples. In multiprocess mode there are none, because the files have them."""
        histograms = self._histograms.copy()  # This comes first, so that the sums include all these buckets.
        sums = self._tallies.sums()
        if not sums:
            return

        yield from ((series, amount) for series, amount in sums.items() if series.family is not _DURATIONS)
        for buckets, total in histograms.values():
            count = 0.0
            for bucket in buckets:
                count += sums[bucket]
                yield bucket, count
            yield total._replace(suffix="_count"), count
            yield total, sums[total]

    def _new_histogram(self, operation: str) -> _Histogram:
        bounds = ["+Inf" if bound == inf else str(bound) for bound in _BOUNDS_S]
        buckets = [self._series(_DURATIONS, "_bucket", operation=operation, le=bound) for bound in bounds]
        total = self._series(_DURATIONS, "_sum", operation=operation)
        self._tallies.add((series, 0) for series in (*buckets, total))
        histogram = _Histogram(buckets, total)
        self._histograms[operation] = histogram
        return histogram

    def _series(self, family: Family, suffix: str, **labels: str) -> Series:
        return Series(family, suffix, (self._client_label, *labels.items()))


class _Clients(Collector):
    """The Prometheus collector that exports the metrics of all clients in one registry.

    The clients share a collector because a registry allows only one collector for each metric name.
    """

    def __init__(self) -> None:
        self.balancers: dict[str, Balancing] = {}
        self.recorders: dict[str, _Recorder] = {}

    def collect(self) -> Iterator[Metric]:
        """Yield the current metric families. The registry calls this on each scrape."""
        yield from self._recorded_metrics()
        yield from self._balancer_metrics()

    def _recorded_metrics(self) -> Iterable[Metric]:
        metrics: dict[Family, Metric] = {}
        for recorder in self.recorders.copy().values():
            for (family, suffix, labels), amount in recorder.samples():
                if family not in metrics:
                    metrics[family] = Metric(family.name, family.meaning, family.kind)
                metrics[family].add_sample(family.name + suffix, dict(labels), amount)
        return metrics.values()

    def _balancer_metrics(self) -> Iterator[Metric]:
        states = [(name, state) for name, balancer in self.balancers.copy().items() for state in balancer.snapshot()]
        labels = ("client", "endpoint", "node")
        for family_class, definitions in ((CounterMetricFamily, _COUNTERS), (GaugeMetricFamily, _GAUGES)):
            for metric in definitions:
                family = family_class(metric.name, metric.meaning, labels=labels)
                for client_name, state in states:
                    value = metric.read(state)
                    if value is not None:
                        family.add_metric((client_name, state.address, state.node), value)
                yield family


_collectors: WeakKeyDictionary[CollectorRegistry, _Clients] = WeakKeyDictionary()


def register(client: Balanced, name: str = "", registry: CollectorRegistry = REGISTRY) -> Callable[[], None]:
    """Export the metrics of a client: its calls, its retries, its lost locks and leases, and its balancer.

    In prometheus-client's multiprocess mode, a `MultiProcessCollector` exports the sums of all processes. It cannot
    export the balancer's metrics, which a `RuntimeWarning` names.

    Args:
        client: An `ostraka.Client` or `ostraka.aio.Client`.
        name: The value of the `client` label, which distinguishes several clients in one registry.
        registry: The registry to add the metrics to. The default is prometheus-client's global registry.

    Returns:
        A function without arguments that stops exporting this client's metrics.

    Raises:
        ValueError: A client with this name is already registered in `registry`.
    """
    clients = _collectors.get(registry)
    if clients is None:
        clients = _Clients()
        _collectors[registry] = clients
        registry.register(clients)
    if name in clients.balancers:
        raise ValueError(f"a client named {name!r} is already registered: pass a different name= for each client")

    # The balancer's metrics are computed during a scrape, which only one of the processes serves.
    directory = _multiprocess_directory()
    if directory is not None:
        names = [f"{counter.name}_total" for counter in _COUNTERS] + [gauge.name for gauge in _GAUGES]
        problem = f"the balancer's metrics are absent in prometheus-client's multiprocess mode ({', '.join(names)})"
        warnings.warn(f"{problem}: read client.balancer.snapshot() instead", RuntimeWarning, stacklevel=2)

    recorder = _Recorder(name, directory)
    clients.balancers[name] = client.balancer
    clients.recorders[name] = recorder
    stop_recording = _start_recording(unwrapped(client), recorder)

    def unregister() -> None:
        if clients.recorders.get(name) is recorder:
            del clients.balancers[name]
            del clients.recorders[name]
            stop_recording()

    return unregister


def _multiprocess_directory() -> Path | None:
    for variable in ("PROMETHEUS_MULTIPROC_DIR", "prometheus_multiproc_dir"):  # prometheus-client accepts both.
        if os.environ.get(variable):
            return Path(os.environ[variable]).absolute()
    return None


def _start_recording(client: object, recorder: _Recorder) -> Callable[[], None]:
    """Pass the measurements of an asyncio client to a recorder, and return the function that stops this."""
    if not isinstance(client, BaseClient):
        return lambda: None  # Any object with a balancer can be registered.

    meter = core_of(client).meter
    meter.recorders.append(recorder)
    meter.instrument(client)

    def stop() -> None:
        meter.recorders.remove(recorder)
        if not meter.recorders:
            meter.restore(client)

    return stop
