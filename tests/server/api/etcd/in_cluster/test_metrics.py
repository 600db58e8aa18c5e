"""The `etcd_*` series describe the pinned shard, and docs/reference/metrics.md lists them."""

import re

import pytest
from prometheus_client.parser import text_string_to_metric_families

from ostraka_server.api.grpc.interceptor import MethodStats
from ostraka_server.base.config import Placement
from ostraka_server.node.etcd_metrics import etcd_metrics
from ostraka_server.node.etcd_ports import etcd_api
from tests.repo.sources import ROOT
from tests.server.base.metrics.rendering import rendered
from tests.simulation.stack.helpers.etcd_rpcs import enable
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

HAS_LEADER, CHANGES = "etcd_server_has_leader", "etcd_server_leader_changes_seen_total"
SIZE, QUOTA = "etcd_mvcc_db_total_size_in_bytes", "etcd_server_quota_backend_bytes"
RPCS = {"/etcdserverpb.KV/Put": MethodStats("unary"), "/ostraka.v1.KV/Put": MethodStats("unary")}


def exposition(host: Host) -> str:
    node = host.up.node
    return rendered(etcd_metrics(host.process.call(etcd_api, node).keyspace, node.status, RPCS))


def series(host: Host) -> dict[str, float]:
    families = text_string_to_metric_families(exposition(host))
    return {each.name: each.value for family in families for each in family.samples if each.name.startswith("etcd_")}


def test_the_series_follow_the_leader_and_the_disk_of_the_pinned_shard() -> None:
    async def scenario(cluster: Cluster) -> None:
        assert series(cluster.nodes[0]) == {HAS_LEADER: 0}
        _, shard = await enable(cluster)
        await cluster.sleep(1.0)
        (far,) = (host for host in cluster.nodes if host not in cluster.voters(shard))
        follower, other, leader = sorted(cluster.voters(shard), key=lambda host: host.leads_group(shard))
        before, text = series(follower), exposition(leader)
        assert series(far) == {HAS_LEADER: 1}
        assert [series(host)["etcd_server_is_leader"] for host in (follower, leader)] == [0, 1]
        assert before[HAS_LEADER] and before["etcd_disk_wal_fsync_duration_seconds_count"]
        assert 0 < before[SIZE] < before[QUOTA]
        assert 'grpc_service="etcdserverpb.KV"' in text and "ostraka" not in text
        documented = re.findall(
            r"^\| `(etcd_\w+)`", (ROOT / "docs" / "reference" / "metrics.md").read_text(), re.MULTILINE
        )
        assert documented == re.findall(r"# TYPE (etcd_\w+)", text)

        leader.kill()
        await cluster.until(lambda: cluster.leader_of(shard) is not None, 10.0)
        await cluster.sleep(0.5)
        assert series(follower)[CHANGES] > before[CHANGES]
        other.kill()
        follower.disk.fill(1 << 16)
        await cluster.sleep(8.0)
        after = series(follower)
        assert after[SIZE] == after[QUOTA] and after[HAS_LEADER] == series(far)[HAS_LEADER] == 0

    run(scenario, size=4, placement=Placement(replicas=3), etcd=True)
