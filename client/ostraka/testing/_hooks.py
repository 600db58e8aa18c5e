"""The pytest hooks of a run that uses the kit's fixtures. Other runs never import this module."""

from collections.abc import Generator
from functools import partial
from typing import Any, Final

import pytest

from ostraka.testing._cluster import Cluster
from ostraka.testing._pool import Pool

CLUSTER: Final = pytest.StashKey[Cluster]()
_SETUP_FUNCTIONS: Final = ("_pytest.python", "_pytest.unittest")
"""The modules whose fixtures call the user's `setup_module`, `setUpClass` and the like."""


class Hooks:
    """Gives the fixtures with a wider scope than one test a cluster, and adds the nodes' logs to failure reports."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
    ) -> Generator[None, object, object]:
        module = getattr(fixturedef.func, "__module__", "")
        is_builtin = module.startswith(("_pytest.", "xdist.")) and module not in _SETUP_FUNCTIONS
        if fixturedef.scope == "function" or is_builtin:
            return (yield)

        # Finalizers run in reverse order, so these two enclose the fixture's own teardown.
        self._pool.begin_scope(fixturedef)
        request.addfinalizer(partial(self._pool.end_scope, fixturedef))
        try:
            return (yield)
        finally:
            request.addfinalizer(self._pool.prepare_teardown)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed and CLUSTER in item.stash:
            report.sections.append(("Ostraka node logs", item.stash[CLUSTER].logs()))
        return report
