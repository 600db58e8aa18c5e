"""Leases in several shards work between today's code and the release of level 9, in both directions."""

import asyncio
import signal
import sys

import pytest

from tests.e2e.clients.stub_calls import with_stubs
from tests.e2e.commands import output
from tests.e2e.harness import running
from tests.upgrade.conftest import Release

pytestmark = [pytest.mark.e2e, pytest.mark.long]

PROGRAM = """
import sys
from ostraka import Client

with Client(sys.argv[1], timeout=20) as client:
    with client.lease(ttl=600) as lease:
        for key in ("a/own", "n/own", "z/own"):
            client.put(key, "", lease=lease)
        assert lease.renew() > 590
    foreign = client.lease(id=int(sys.argv[2]))
    client.put("n/foreign", "", lease=foreign.id)
    assert foreign.renew() > 590
    print(client.count(), foreign.revoke(), client.count())
"""


@pytest.fixture(scope="module")
def level_9(tmp_path_factory):
    return Release(9, tmp_path_factory.mktemp("release")).command_prefix


async def use_leases(cluster, endpoint, *prefixes):
    """Create a lease by its id through `endpoint`, and let the SDK behind each command prefix take it over."""
    async with cluster.client(timeout=20.0) as client:
        for key in ("m", "t"):
            await client.split(key)
    for prefix in prefixes:
        lease = (await with_stubs(endpoint, "Grant", {"ttl_ms": 600_000}))["lease"]
        await with_stubs(endpoint, "Put", {"lease": lease, "put": {"key": "eg=="}})  # The key is "z".
        printed = await asyncio.to_thread(output, *prefix, sys.executable, "-P", "-c", PROGRAM, endpoint, lease)
        assert printed.split() == ["2", "True", "0"]


def test_the_released_sdk_works_with_the_copies_that_todays_node_creates(level_9, tmp_path):
    async def check():
        async with running(tmp_path / "cluster", size=1) as cluster:
            await use_leases(cluster, cluster.endpoints[0], level_9)

    asyncio.run(check())


def test_todays_sdk_and_node_work_with_leaders_of_level_9(level_9, tmp_path):
    async def check():
        upgraded = set()
        async with running(
            tmp_path / "cluster", wrapper=lambda node: () if node.name in upgraded else level_9
        ) as cluster:
            async with cluster.client(timeout=20.0) as client:
                follower = await cluster.follower(client)
                follower.signal(signal.SIGTERM)
                follower.wait()
                upgraded.add(follower.name)
                follower.start()
                await cluster.until_ready(client)
            await use_leases(cluster, follower.endpoint, ())

    asyncio.run(check())
