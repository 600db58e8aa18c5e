"""Renders a node's metrics without an event loop."""

from ostraka_server.base.metrics.registry import Metrics


def rendered(metrics: Metrics) -> str:
    """Return the text of a scrape."""
    return b"".join(metrics.pieces()).decode()
