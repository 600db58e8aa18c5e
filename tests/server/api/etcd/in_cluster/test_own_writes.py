"""A node's serializable reads include the writes that it has acknowledged, but never depend on a leader."""

import pytest

from ostraka_server.api.etcd.serializable import CATCH_UP_S_MAX
from ostraka_server.wire import etcd_pb2 as etcd
from tests.simulation.stack.helpers.etcd_rpcs import enable, etcd_call
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

GET = etcd.RangeRequest(key=b"k", serializable=True)
READS = {
    "get": ("KV/Range", GET),
    "range": ("KV/Range", etcd.RangeRequest(key=b"a", range_end=b"z", serializable=True)),
    "status": ("Maintenance/Status", etcd.Empty()),
}


async def follower_that_has_acknowledged_a_write(cluster: Cluster) -> tuple[Host, int, int]:
    """Return a node whose replica has not applied the write yet, the number of the shard, and the write's revision."""
    _, shard = await enable(cluster)
    host = next(each for each in cluster.nodes if not each.leads_group(shard))
    await cluster.sleep(2.0)

    revision = (await etcd_call(host, "KV/Put", etcd.PutRequest(key=b"k", value=b"new"))).header.revision
    assert host.up.replicas.groups[shard].machine.revision < revision
    return host, shard, revision


@pytest.mark.scaled
@pytest.mark.parametrize("kind", READS)
def test_a_follower_returns_the_write_that_it_has_acknowledged(kind: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        host, shard, revision = await follower_that_has_acknowledged_a_write(cluster)

        response = await etcd_call(host, *READS[kind])

        assert response.header.revision == revision
        if kind == "status":
            assert response.raftAppliedIndex == cluster.leader_of(shard).up.replicas.groups[shard].machine.applied_slot
        else:
            assert [each.value for each in response.kvs] == [b"new"]

    run(scenario, etcd=True)


@pytest.mark.deep
def test_a_follower_that_loses_its_quorum_before_it_has_caught_up_still_serves_serializable_reads() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, _, revision = await follower_that_has_acknowledged_a_write(cluster)
        cluster.cut_off([host], 60.0)

        for limit_s in (CATCH_UP_S_MAX + 0.1, 0.1):
            began = cluster.now
            assert (await etcd_call(host, "KV/Range", GET)).header.revision < revision
            assert cluster.now < began + limit_s

    run(scenario, etcd=True)


@pytest.mark.deep
def test_a_new_watch_starts_after_the_write_that_its_node_has_acknowledged() -> None:
    async def scenario(cluster: Cluster) -> None:
        host, _, revision = await follower_that_has_acknowledged_a_write(cluster)

        for _ in range(3):
            created = await etcd_call(host, "Watch/Watch", etcd.WatchRequest(create_request={"key": b"k"}))
            assert created.header.revision == revision
            revision = (await etcd_call(host, "KV/Put", etcd.PutRequest(key=b"k"))).header.revision

    run(scenario, etcd=True)
