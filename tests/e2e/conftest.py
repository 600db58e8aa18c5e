"""The cluster that is shared by the tests which do not change its nodes."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.e2e.harness import Cluster, configured


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A ready cluster that the tests of a file share, so none of them may stop its nodes."""

    async def until_ready(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await cluster.until_ready(client)

    with configured(tmp_path_factory.mktemp("shared") / "cluster") as cluster:
        cluster.start()
        asyncio.run(until_ready(cluster))
        yield cluster
