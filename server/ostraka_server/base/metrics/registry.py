"""Exports a node's metrics by reading plain counters at scrape time.

The metrics themselves are defined in `node/metric_definitions.py`.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final, NamedTuple

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from ostraka._util.clock import next_turn
from ostraka_server.base.metrics.histogram import Histogram

STEP_LINES: Final = 500
"""The number of lines that are rendered in one iteration of the event loop. They take about 5 ms."""

Family = CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily
type Labels = tuple[str, ...]
"""A tuple of Prometheus label names or label values."""
Value = float | Histogram
type Labelled = Mapping[Labels, Value]
"""The samples of one Prometheus metric from one source, keyed by their label values."""
type Disguise = Callable[[str], str]
"""Returns what a scrape shows in place of a name that a user has chosen."""


@dataclass(frozen=True, slots=True)
class Metric[S]:
    """The definition of a Prometheus metric, whose value `read` gets from an object of type S on each scrape.

    `labels` are the metric's own labels. They follow the labels that identify that object, such as its shard.
    """

    family: type[Family]
    name: str
    help: str
    read: Callable[[S], Value | Labelled]
    labels: Labels = ()


class _Reading(NamedTuple):
    """The values of one metric at one instant."""

    metric: Metric[Any]
    label_names: Labels
    values: list[tuple[Labels, Value]]


class _OneFamily(Collector):
    def __init__(self, family: Family) -> None:
        self._family = family

    def collect(self) -> Iterable[Family]:
        return (self._family,)


class Metrics:
    """The metrics of one node. Each node has its own registry, because several nodes can share a process."""

    def __init__(self) -> None:
        self._readers: list[Callable[[Disguise | None], list[_Reading]]] = []
        self._of_process = CollectorRegistry()
        ProcessCollector(registry=self._of_process)
        PlatformCollector(registry=self._of_process)
        GCCollector(registry=self._of_process)

    def show[S](self, metrics: Iterable[Metric[S]], source: S) -> None:
        """Export `metrics`, reading their values from `source`."""
        self.show_each(metrics, (), lambda: {(): source})

    def show_each[S](
        self,
        metrics: Iterable[Metric[S]],
        labels: Labels,
        of: Callable[[], Mapping[Labels, S]],
        *,
        are_names: bool = False,
    ) -> None:
        """Export `metrics` for a changing set of sources.

        `of` is called once per scrape and returns the sources, keyed by their values of `labels`. With `are_names`,
        users have chosen these values, so not everyone may see them.
        """
        definitions = tuple(metrics)

        def read(disguise: Disguise | None) -> list[_Reading]:
            sources = of()
            if are_names and disguise is not None:
                sources = {tuple(map(disguise, names)): source for names, source in sources.items()}
            return _read(definitions, labels, sources)

        self._readers.append(read)

    async def exposition(self, disguise: Disguise | None = None) -> bytes:
        """Return the current values of all metrics in the Prometheus text format 0.0.4.

        A node with many shards has tens of thousands of lines, so other work runs between the steps.
        """
        pieces = []
        step_lines = 0
        for piece in self.pieces(disguise):
            pieces.append(piece)
            step_lines += piece.count(b"\n")
            if step_lines >= STEP_LINES:
                step_lines = 0
                await next_turn()
        return b"".join(pieces)

    def pieces(self, disguise: Disguise | None = None) -> Iterator[bytes]:
        """Yield the text of `exposition` in pieces of about `STEP_LINES` lines at most."""
        for read in self._readers:
            for reading in read(disguise):
                yield from _render(reading)
        yield generate_latest(self._of_process)


def _read[S](metrics: Iterable[Metric[S]], labels: Labels, sources: Mapping[Labels, S]) -> list[_Reading]:
    """Read each metric from all sources. This is one step, because a source such as a replica may be closed later."""
    readings = []
    for metric in metrics:
        values = []
        for source_labels, source in sources.items():
            read = metric.read(source)
            labelled = read if isinstance(read, Mapping) else {(): read}
            for own_labels, value in labelled.items():
                # A histogram keeps changing while the scrape is rendered.
                snapshot = value.copy() if isinstance(value, Histogram) else value
                values.append(((*source_labels, *own_labels), snapshot))
        readings.append(_Reading(metric, (*labels, *metric.labels), values))
    return readings


def _render(reading: _Reading) -> Iterator[bytes]:
    """Yield the lines of one metric in pieces. A metric without values has none."""
    metric = reading.metric
    remaining = deque(reading.values)
    is_first = True
    while remaining:
        family = metric.family(metric.name, metric.help, labels=reading.label_names)
        while remaining and len(family.samples) < STEP_LINES:
            label_values, value = remaining.popleft()
            _add(family, label_values, value)
        text = generate_latest(_OneFamily(family))

        # The lines HELP and TYPE may appear only once.
        if not is_first:
            _help_line, _type_line, text = text.split(b"\n", 2)
        yield text
        is_first = False


def _add(family: Family, labels: Labels, value: Value) -> None:
    if isinstance(family, HistogramMetricFamily):
        assert isinstance(value, Histogram)
        bounds = (*map(floatToGoString, value.bounds), "+Inf")
        cumulative_buckets = tuple(zip(bounds, accumulate(value.counts), strict=True))
        family.add_metric(labels, cumulative_buckets, value.total)
    else:
        assert not isinstance(value, Histogram)
        family.add_metric(labels, value)
