"""The pytest fixtures. pytest loads this module in every run, so it has no hooks and imports the SDK only on use."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from ostraka import aio
    from ostraka.sync import Client
    from ostraka.testing._pool import Pool
    from ostraka.testing.cluster import Cluster

__all__ = ["ostraka_aio_client", "ostraka_client", "ostraka_cluster", "ostraka_options"]


@pytest.fixture(scope="session")
def _ostraka_pool(pytestconfig: pytest.Config) -> Iterator[Pool]:
    from ostraka.testing._pool import Pool

    pool = Pool()
    pytestconfig.pluginmanager.register(pool)
    yield pool
    pytestconfig.pluginmanager.unregister(pool)
    pool.close()


@pytest.fixture
def ostraka_options() -> Mapping[str, Any]:
    """The arguments of `ostraka.testing.Cluster` for `ostraka_cluster`. Override or parametrize this fixture."""
    return {}


@pytest.fixture(autouse=True)
def _ostraka_first(request: pytest.FixtureRequest) -> None:
    """Redirect the application's clients before the other fixtures of a test start, and until they have ended."""
    if "_ostraka_redirected" in request.fixturenames:
        request.getfixturevalue("_ostraka_redirected")


@pytest.fixture
def _ostraka_redirected(
    _ostraka_pool: Pool, ostraka_options: Mapping[str, Any], request: pytest.FixtureRequest
) -> Iterator[Cluster]:
    with _ostraka_pool.lend(ostraka_options, request.node) as cluster, cluster.redirect():
        yield cluster


@pytest.fixture
def ostraka_cluster(_ostraka_redirected: Cluster) -> Iterator[Cluster]:
    """A healthy `ostraka.testing.Cluster` without keys, leases or locks. The application's clients use it."""
    with _ostraka_redirected.redirect():  # An earlier fixture may have changed the environment again.
        yield _ostraka_redirected


@pytest.fixture
def ostraka_client(ostraka_cluster: Cluster) -> Client:
    """An `ostraka.Client` of `ostraka_cluster`. It is closed after the test."""
    return ostraka_cluster.client()


@pytest.fixture
def ostraka_aio_client(ostraka_cluster: Cluster) -> aio.Client:
    """An `ostraka.aio.Client` of `ostraka_cluster`. Use it in `async with`, on the test's event loop."""
    return ostraka_cluster.aio_client()
