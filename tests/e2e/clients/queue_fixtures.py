"""A real node and a blocking client for the tests of work queues."""

import asyncio

import pytest

from ostraka import Client
from tests.e2e.harness import configured

HANG_S = 60
"""A wait that takes this long has hung."""
LONG_TTL_S = 3600
"""No claim expires during a test, so a job that is delivered again was released."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    async def until_ready():
        async with cluster.client() as client:
            await cluster.until_ready(client)

    with configured(tmp_path_factory.mktemp("queue") / "cluster", size=1) as cluster:
        cluster.start()
        asyncio.run(until_ready())
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.endpoints, timeout=HANG_S) as client:
        yield client
