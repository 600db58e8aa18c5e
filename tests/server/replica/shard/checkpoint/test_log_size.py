"""The log's files stay within the retention of the node's groups, however the writes are divided among them."""

from dataclasses import replace

import pytest

from ostraka_server.base.config import KiB, Store
from tests.simulation.stack.simulator.cluster import LOG, run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

VALUE = bytes(15 * KiB)
SEGMENTS_MAX = 5
"""One for each of two shards and the system group, the newest one, and one that is about to be deleted."""

WRITES = {
    "a shard becomes idle": [("quiet", VALUE)] * 10 + [("busy", VALUE)] * 170,
    "a shard is slower": ([("quiet", VALUE)] + [("busy", VALUE)] * 4) * 36,
    "entries are mostly padding": [("quiet", b"")] + [("busy", b"")] * 560,
}


@pytest.mark.parametrize("name", WRITES)
def test_the_number_of_segments_is_bounded_and_no_write_is_lost(name):
    async def scenario(cluster):
        client = cluster.client()
        await client.split("m")
        revisions = {}
        for key, value in WRITES[name]:
            revisions[key] = (await client.put(key, value)).revision
            await cluster.sleep(15 / len(WRITES[name]))
            assert max(host.up.replicas.log.segments for host in cluster.nodes) <= SEGMENTS_MAX

        for host in cluster.nodes:
            host.kill()
        for host in cluster.nodes:
            host.start()
        for key, revision in revisions.items():
            assert (await client.get(key, timeout=30)).mod_revision == revision

    run(scenario, log=replace(LOG, retain_bytes=LOG.segment_bytes), store=Store(flush_interval_ms=10_000))
