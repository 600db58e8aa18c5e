"""The pytest fixtures. pytest loads this module in every run, so it has no hooks and imports the SDK only on use."""

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:  # A lazy import would not stay lazy, because pytest reads every attribute of a plugin.
    from ostraka import aio
    from ostraka._blocking.client import Client
    from ostraka.testing._cluster import Cluster
    from ostraka.testing._pool import Pool

__all__ = [
    "ostraka_aio_client",
    "ostraka_client",
    "ostraka_cluster",
    "ostraka_options",
    "ostraka_session_client",
    "ostraka_session_options",
]


@pytest.fixture(scope="session")
def ostraka_session_options() -> Mapping[str, Any]:
    """The arguments of `ostraka.testing.Cluster` for the whole run. Override this fixture in `conftest.py`."""
    return {}


@pytest.fixture
def ostraka_options(ostraka_session_options: Mapping[str, Any]) -> Mapping[str, Any]:
    """The arguments of `ostraka.testing.Cluster` for `ostraka_cluster`. Override or parametrize this fixture."""
    return ostraka_session_options


@pytest.fixture(scope="session")
def _ostraka_pool(pytestconfig: pytest.Config, ostraka_session_options: Mapping[str, Any]) -> Iterator[Pool]:
    from ostraka.testing._hooks import Hooks
    from ostraka.testing._pool import Pool, pools

    pool = Pool(ostraka_session_options)
    pools[os.getpid()] = pool  # `ClusterMixin` finds it there.
    hooks = Hooks(pool)
    pytestconfig.pluginmanager.register(hooks)

    yield pool

    pytestconfig.pluginmanager.unregister(hooks)
    pools.pop(os.getpid(), None)
    pool.close()


@pytest.fixture(scope="session", autouse=True)
def _ostraka_pool_if_used(request: pytest.FixtureRequest) -> Pool | None:
    """Create the pool before all other fixtures, if any test of the run uses the kit."""
    if not any(_uses_kit(item) for item in request.session.items):
        return None
    pool: Pool = request.getfixturevalue("_ostraka_pool")
    return pool


def _uses_kit(item: pytest.Item) -> bool:
    return "_ostraka_pool" in getattr(item, "fixturenames", ()) or _has_mixin(item)


def _has_mixin(item: pytest.Item) -> bool:
    mixin = sys.modules.get("ostraka.testing._mixin")  # If it has not been imported, no test can use it.
    test_class = getattr(item, "cls", None)
    return mixin is not None and test_class is not None and issubclass(test_class, mixin.ClusterMixin)


@pytest.fixture(autouse=True)
def _ostraka_isolation(request: pytest.FixtureRequest, _ostraka_pool_if_used: Pool | None) -> Iterator[None]:
    """Redirect the application's clients before the other fixtures of a test start, and until they have ended.

    - A test that needs `ostraka_cluster` borrows its cluster now.
    - In any other test, the clients use the shared cluster.
    - Nothing is done if no test of the run uses the kit, or if `ClusterMixin` redirects the clients for this test.
    """
    with ExitStack() as stack:
        if "_ostraka_lent_cluster" in request.fixturenames:
            request.getfixturevalue("_ostraka_lent_cluster")
        elif _ostraka_pool_if_used is not None and not _has_mixin(request.node):
            stack.enter_context(_ostraka_pool_if_used.guard())
        yield


@pytest.fixture
def _ostraka_lent_cluster(
    _ostraka_pool: Pool, ostraka_options: Mapping[str, Any], request: pytest.FixtureRequest
) -> Iterator[Cluster]:
    from ostraka.testing._hooks import CLUSTER

    with _ostraka_pool.lend(ostraka_options) as cluster:
        request.node.stash[CLUSTER] = cluster
        yield cluster


@pytest.fixture(scope="session")
def ostraka_session_client(_ostraka_pool: Pool) -> Iterator[Client]:
    """An `ostraka.Client` for fixtures of any scope. Each test starts with the keys that such fixtures have written."""
    from ostraka._blocking.client import Client

    # Because this fixture depends on `_ostraka_pool`, the environment already points at the pool's shared cluster.
    with Client.from_env() as client:
        yield client


@pytest.fixture
def ostraka_cluster(_ostraka_lent_cluster: Cluster) -> Iterator[Cluster]:
    """A healthy `ostraka.testing.Cluster` without the data of other tests. The application's clients use it."""
    with _ostraka_lent_cluster.redirect():  # An earlier fixture may have changed the environment again.
        yield _ostraka_lent_cluster


@pytest.fixture
def ostraka_client(ostraka_cluster: Cluster) -> Client:
    """An `ostraka.Client` of `ostraka_cluster`. It is closed after the test."""
    return ostraka_cluster.client()


@pytest.fixture
def ostraka_aio_client(ostraka_cluster: Cluster) -> aio.Client:
    """An `ostraka.aio.Client` of `ostraka_cluster`. Use it in `async with`, which closes it."""
    return ostraka_cluster.aio_client()
