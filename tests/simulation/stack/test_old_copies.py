"""An old copy of a directory is refused, whatever it writes to its log before anybody can tell it so."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from ostraka_server.disk.directory.data_directory import DirectoryRefused
from ostraka_server.hosting.replicas import Replicas
from tests.simulation.stack.cluster import Cluster, run

pytestmark = pytest.mark.simulation


def test_batches_that_it_writes_as_it_starts_do_not_make_it_new_then_or_at_the_next_start() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, node = cluster.client(), cluster.nodes[1]
        await client.put("a", "1")
        await cluster.until_level()
        old = node.disk.copy()
        await client.put("a", "2")
        await cluster.until_level()
        await cluster.sleep(1.0)
        newest, open_replicas = node.up.replicas.log.sequence, Replicas.open

        async def open_and_write(replicas: Replicas) -> None:
            await open_replicas(replicas)
            while replicas.log.sequence < newest:  # as each truncation does
                replicas.log._append([])

        node.kill()
        new, node.disk = node.disk, old
        node.watch.distrust(node.name)
        for _ in range(2):
            with patch.object(Replicas, "open", open_and_write):
                node.start()
                await cluster.until(lambda: node.life is None, 5.0)
            assert isinstance(node.ended_by, DirectoryRefused)
            assert "is an old copy" in str(node.ended_by)

        node.disk = new
        node.watch.trust(node.name)
        node.start()
        await client.put("a", "3")
        await cluster.until_level()
        assert node.serves

    run(scenario)
