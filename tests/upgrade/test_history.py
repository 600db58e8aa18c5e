"""All nodes of a mixed cluster list the same history, although those of release 0.6 cannot report its times."""

import asyncio

import pytest

from tests.e2e.harness import running
from tests.upgrade.conftest import Release

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def test_a_mixed_cluster_lists_versions_without_times(tmp_path, tmp_path_factory):
    release = Release(13, tmp_path_factory.mktemp("release"))

    def wrapper(node):
        return release.command_prefix if node.name == "n1" else ()

    async def run():
        async with running(tmp_path, wrapper=wrapper) as cluster, cluster.client(timeout=60) as client:
            await client.put("k", "compacted")
            await client.compact((await client.delete("k")).revision)
            for _ in range(6):  # The balancer sends the reads of these versions to each node in turn.
                await client.put("k", "")

            for leader in "n1", "n2":
                await client.transfer_leader(1, leader)
                found = [(each.kind, each.time) async for each in client.history("k")]
                assert found == [("put", None)] * 6 + [("delete", None)]

    asyncio.run(run())
