"""Shares clusters between the tests of one pytest process, and adds their logs to the reports of failed tests."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from ostraka.testing.cluster import Cluster
from ostraka.testing.errors import ClusterError

CLUSTERS_MAX = 3
"""The number of clusters with different options that keep running. The least recently used one is closed."""

_CLUSTER = pytest.StashKey[Cluster]()


class Pool:
    """The running clusters of a pytest process. It is registered as a plugin when a test first needs a cluster."""

    def __init__(self) -> None:
        self._clusters: dict[str, Cluster] = {}

    @contextmanager
    def lend(self, options: Mapping[str, Any], item: pytest.Item) -> Iterator[Cluster]:
        """Yield a healthy, empty cluster for a test. A cluster that cannot be reset is replaced."""
        key = repr(sorted(options.items()))
        if key in self._clusters:
            try:
                self._clusters[key].reset()
            except ClusterError:
                self._clusters.pop(key).close()
        if key not in self._clusters and len(self._clusters) == CLUSTERS_MAX:
            self._clusters.pop(next(iter(self._clusters))).close()
        cluster = self._clusters.pop(key, None) or Cluster(**options)
        self._clusters[key] = item.stash[_CLUSTER] = cluster
        try:
            yield cluster
        finally:
            cluster._clients.close()

    def close(self) -> None:
        """Close all clusters."""
        with ExitStack() as stack:
            for cluster in self._clusters.values():
                stack.callback(cluster.close)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed and _CLUSTER in item.stash:
            report.sections.append(("Ostraka node logs", item.stash[_CLUSTER].logs()))
        return report
