"""Export the metrics of a client's balancer through prometheus-client.

Install the optional dependency with `pip install ostraka[prometheus]`, and then register the client:

    from ostraka.prometheus import register

    client = ostraka.Client("db1:7401", balancer="weighted")
    register(client)

The values are read at scrape time, so the metrics cost nothing between scrapes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Protocol
from weakref import WeakKeyDictionary

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ostraka.balancing import Balancing, EndpointState

__all__ = ["register"]

Read = Callable[[EndpointState], float | None]

_COUNTERS: tuple[tuple[str, str, Read], ...] = (
    ("ostraka_client_reads", "Number of reads sent to the node.", lambda each: each.picks),
    (
        "ostraka_client_ejections",
        "Number of times that the client excluded the node from reads as unhealthy.",
        lambda each: each.ejections,
    ),
)
_GAUGES: tuple[tuple[str, str, Read], ...] = (
    (
        "ostraka_client_ejected",
        "1 while the client excludes the node from reads as unhealthy, otherwise 0.",
        lambda each: each.state == "ejected",
    ),
    (
        "ostraka_client_reads_in_flight",
        "Number of reads waiting for a response from the node.",
        lambda each: each.in_flight,
    ),
    ("ostraka_client_read_latency_seconds", "Recent average read latency of the node.", lambda each: each.latency),
    ("ostraka_client_weight", "Current weight of the node in the balancer.", lambda each: each.weight),
    (
        "ostraka_client_node_utilization",
        "Utilization reported by the node; 1 is saturated.",
        lambda each: each.utilization,
    ),
)


class Balanced(Protocol):
    """An object with a balancer: `ostraka.Client` or `ostraka.aio.Client`."""

    @property
    def balancer(self) -> Balancing: ...


class _Clients(Collector):
    """The Prometheus collector that exports the balancer metrics of all clients in one registry.

    The clients share a collector because a registry allows only one collector for each metric name.
    """

    def __init__(self) -> None:
        self.balancers: dict[str, Balancing] = {}

    def collect(self) -> Iterator[Metric]:
        """Yield the current metric families. The registry calls this on each scrape."""
        seen = [(name, each) for name, balancer in self.balancers.copy().items() for each in balancer.snapshot()]
        labels = ("client", "endpoint", "node")
        for kind, definitions in ((CounterMetricFamily, _COUNTERS), (GaugeMetricFamily, _GAUGES)):
            for metric, meaning, read in definitions:
                family = kind(metric, meaning, labels=labels)
                for name, each in seen:
                    if (value := read(each)) is not None:
                        family.add_metric((name, each.address, each.node), value)
                yield family


_collectors: WeakKeyDictionary[CollectorRegistry, _Clients] = WeakKeyDictionary()


def register(client: Balanced, name: str = "", registry: CollectorRegistry = REGISTRY) -> Callable[[], None]:
    """Export the balancer metrics of a client.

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
        clients = _collectors[registry] = _Clients()
        registry.register(clients)
    if name in clients.balancers:
        raise ValueError(f"a client named {name!r} is already registered: pass a different name= for each client")
    clients.balancers[name] = client.balancer

    def forget() -> None:
        clients.balancers.pop(name, None)

    return forget
