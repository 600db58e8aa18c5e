"""The test kit for `unittest` and Django's test runner."""

from __future__ import annotations

import sys
import unittest
from collections.abc import Mapping
from typing import Any, ClassVar

from ostraka.sync import Client
from ostraka.testing._pool import process_pool
from ostraka.testing.cluster import Cluster

__all__ = ["ClusterMixin"]


class ClusterMixin(unittest.TestCase):
    """Gives each test of a `unittest` or Django test case a clean cluster. Available since 0.5.

    List it before the other base classes, and call `super()` first in your own `setUp` and `setUpClass`. Once the
    runner has loaded such a test, the environment and the application's clients use a test cluster for the whole run.

    Attributes:
        ostraka_options: The arguments of `Cluster`. Override it in your class.
        ostraka_cluster: A healthy cluster that has only the data which `setUpClass` has written.
        ostraka_client: A client of that cluster. It is closed after the test.

    Example:
        class OrderTests(ClusterMixin, django.test.TestCase):
            def test_an_order_is_stored(self):
                self.client.post("/orders/17")
                assert self.ostraka_client.get("orders/17")
    """

    ostraka_options: ClassVar[Mapping[str, Any]] = {}
    ostraka_cluster: Cluster
    ostraka_client: Client

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # A runner creates all test objects before it runs any, so this also protects the tests of other classes.
        # With pytest, the plugin does that.
        if "ostraka.testing.plugin" not in sys.modules:
            process_pool(self.ostraka_options).share()

    @classmethod
    def setUpClass(cls) -> None:
        """Prepare the cluster for the data that the tests of this class share."""
        pool = process_pool(cls.ostraka_options)
        pool.begin_class(cls)
        cls.addClassCleanup(pool.end_scope, cls)
        super().setUpClass()

    @classmethod
    def tearDownClass(cls) -> None:
        """Undo the faults of the last test, so that the class's cleanups find a healthy cluster."""
        process_pool(cls.ostraka_options).prepare_teardown()
        super().tearDownClass()

    def setUp(self) -> None:
        """Reset the cluster, and set `ostraka_cluster` and `ostraka_client`."""
        self.ostraka_cluster = self.enterContext(process_pool(self.ostraka_options).lend(self.ostraka_options))
        self.ostraka_client = self.ostraka_cluster.client()
        super().setUp()
