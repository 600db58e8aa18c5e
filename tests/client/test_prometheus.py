"""The Prometheus metrics of a client's balancer."""

from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry, generate_latest

import ostraka
from ostraka.prometheus import register
from tests.rigs.transport.cluster import FakeCluster


def test_each_node_has_its_metrics() -> None:
    registry, cluster = CollectorRegistry(), FakeCluster()
    with ostraka.Client("a1:1", _transport=cluster) as client:
        unregister = register(client, "orders", registry)
        register(client, "again", registry)
        with pytest.raises(ValueError, match="'orders' is already registered"):
            register(client, "orders", registry)
        client.put("k", "v")
        while len(client.balancer.snapshot()) < 3:
            client.get("k")
        for _ in range(6):
            client.get("k")
        text = generate_latest(registry).decode()
        labels = 'client="orders",endpoint="a2:1",node="n2"'
        assert f"ostraka_client_reads_total{{{labels}}} 2.0" in text
        assert f"ostraka_client_ejected{{{labels}}} 0.0" in text
        assert f"ostraka_client_weight{{{labels}}} 1.0" in text
        assert "ostraka_client_node_utilization{" not in text, "the fake nodes do not report their load"
        assert f"ostraka_client_reads_total{{{labels.replace('orders', 'again')}}} 2.0" in text
        unregister()
        assert b"orders" not in generate_latest(registry)
