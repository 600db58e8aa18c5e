"""How the registry reads and exposes metrics."""

import asyncio

from prometheus_client import REGISTRY
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from ostraka._util.clock import next_turn
from ostraka_server.base.metrics.histogram import Histogram
from ostraka_server.base.metrics.registry import STEP_LINES, Labels, Metric, Metrics
from tests.rigs.clocks import virtual_time
from tests.server.base.metrics.rendering import rendered

LENGTH: Metric[str] = Metric(GaugeMetricFamily, "length", "Of the text.", len)
LETTERS: Metric[str] = Metric(
    CounterMetricFamily,
    "letters_total",
    "By letter.",
    lambda text: {(each,): text.count(each) for each in text},
    ("letter",),
)


def samples(metrics: Metrics) -> list[str]:
    """Return the samples, except those of the process."""
    lines = rendered(metrics).splitlines()
    return [line for line in lines if not line.startswith(("#", "process_", "python_"))]


def test_values_are_read_at_each_scrape() -> None:
    metrics = Metrics()
    texts: dict[Labels, str] = {("a",): "xx"}
    metrics.show_each((LENGTH, LETTERS), ("name",), lambda: texts)
    assert samples(metrics) == ['length{name="a"} 2.0', 'letters_total{letter="x",name="a"} 2.0']
    texts["b",] = "y"
    assert samples(metrics)[:2] == ['length{name="a"} 2.0', 'length{name="b"} 1.0']


def test_a_single_source_needs_no_label_and_a_metric_without_samples_is_left_out() -> None:
    metrics = Metrics()
    metrics.show((LENGTH, LETTERS), "")
    assert samples(metrics) == ["length 0.0"]


def test_histogram_buckets_are_cumulative() -> None:
    sizes = Histogram((1, 4))
    for size in (1, 3, 4, 9):
        sizes.observe(size)
    metrics = Metrics()
    metrics.show((Metric(HistogramMetricFamily, "size", "Of it.", lambda each: each),), sizes)
    assert samples(metrics) == [
        'size_bucket{le="1.0"} 1.0',
        'size_bucket{le="4.0"} 3.0',
        'size_bucket{le="+Inf"} 4.0',
        "size_count 4.0",
        "size_sum 17.0",
    ]


@virtual_time
async def test_a_long_scrape_lets_other_work_run_and_shows_one_instant(clock):
    histograms = {(str(number),): Histogram((1, 4)) for number in range(STEP_LINES)}
    metrics = Metrics()
    metrics.show_each((Metric(HistogramMetricFamily, "size", "Of it.", lambda each: each),), ("n",), lambda: histograms)
    before = samples(metrics)

    scrape = asyncio.create_task(metrics.exposition())
    iterations = 0
    while not scrape.done():
        await next_turn()
        iterations += 1
        histograms.popitem()[1].observe(1)

    lines = scrape.result().decode().splitlines()
    assert iterations > 5
    assert [line for line in lines if line.startswith("size_")] == before
    assert len(before) == 5 * STEP_LINES
    assert [line for line in lines if line.startswith(("# HELP size", "# TYPE size"))] == [
        "# HELP size Of it.",
        "# TYPE size histogram",
    ]


def test_nodes_in_one_process_have_separate_metrics() -> None:
    first, second = Metrics(), Metrics()
    first.show((LENGTH,), "x")
    assert samples(second) == []
    assert "length" not in {family.name for family in REGISTRY.collect()}
