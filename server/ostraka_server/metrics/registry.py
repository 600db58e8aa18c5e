"""Exports a node's metrics by reading plain counters at scrape time.

The metrics themselves are defined in `node/metric_definitions.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Generic, TypeVar

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from ostraka_server.metrics.histogram import Histogram

S = TypeVar("S")
Family = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily
Labels = tuple[str, ...]
"""A tuple of Prometheus label names or label values."""
Value = float | Histogram
Labelled = Mapping[Labels, Value]
"""The samples of one Prometheus metric from one source, keyed by their label values."""


@dataclass(frozen=True, slots=True)
class Metric(Generic[S]):
    """The definition of a Prometheus metric, whose value `read` gets from an object of type S on each scrape.

    `labels` are the metric's own labels. They follow the labels that identify that object, such as its shard.
    """

    family: type[Family]
    name: str
    help: str
    read: Callable[[S], Value | Labelled]
    labels: Labels = ()


class Metrics(Collector):
    """The metrics of one node. Each node has its own registry, because several nodes can share a process."""

    def __init__(self) -> None:
        self._shown: list[Callable[[], Iterator[Family]]] = []
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)
        PlatformCollector(registry=self._registry)
        GCCollector(registry=self._registry)

    def show(self, metrics: Iterable[Metric[S]], source: S) -> None:
        """Export `metrics`, reading their values from `source`."""
        self.show_each(metrics, (), lambda: {(): source})

    def show_each(self, metrics: Iterable[Metric[S]], labels: Labels, of: Callable[[], Mapping[Labels, S]]) -> None:
        """Export `metrics` for a changing set of sources.

        `of` is called once per scrape and returns the sources, keyed by their values of `labels`.
        """
        self._shown.append(partial(_families, tuple(metrics), labels, of))

    def exposition(self) -> bytes:
        """Return the current values of all metrics in the Prometheus text format 0.0.4."""
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Family]:
        """Yield the current metric families. The registry calls this on each scrape."""
        for families in self._shown:
            yield from families()


def _families(metrics: Iterable[Metric[S]], labels: Labels, of: Callable[[], Mapping[Labels, S]]) -> Iterator[Family]:
    """Read each metric from all sources and yield it as a Prometheus metric family, unless it has no samples."""
    sources = of()
    for metric in metrics:
        family = metric.family(metric.name, metric.help, labels=(*labels, *metric.labels))
        for values, source in sources.items():
            read = metric.read(source)
            for own, value in (read if isinstance(read, Mapping) else {(): read}).items():
                _add(family, (*values, *own), value)
        if family.samples:
            yield family


def _add(family: Family, labels: Labels, value: Value) -> None:
    if isinstance(family, HistogramMetricFamily):
        assert isinstance(value, Histogram)
        bounds = (*map(floatToGoString, value.bounds), "+Inf")
        family.add_metric(labels, tuple(zip(bounds, accumulate(value.counts), strict=True)), value.total)
    else:
        assert not isinstance(value, Histogram)
        family.add_metric(labels, value)
