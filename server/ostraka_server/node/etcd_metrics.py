"""The series of etcd's standard alerts that have a true equivalent here, for `/metrics` on etcd's ports.

They describe the shard of etcd's API. They need no credentials, as in etcd, so they must not name keys or users.
"""

from collections.abc import Mapping
from typing import NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from ostraka_server.api.etcd.errors import EtcdError
from ostraka_server.api.etcd.keyspace import Keyspace
from ostraka_server.api.etcd.maintenance import quota_bytes
from ostraka_server.api.grpc.interceptor import MethodStats
from ostraka_server.base.metrics.registry import Labels, Metric, Metrics
from ostraka_server.node.metric_definitions import show_rpcs
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.replicas import Replicas
from ostraka_server.services.status.node_status import NodeStatus

PACKAGES = "/etcdserverpb.", "/v3lockpb.", "/v3electionpb."


class PinnedReplica(NamedTuple):
    """This node's replica of the shard, and all replicas, with which it shares the log and the disk."""

    hosted: HostedGroup
    of_node: Replicas


def has_leader(keyspace: Keyspace) -> bool:
    """Return whether the node can pass requests to a leader. It cannot before it knows the shard."""
    try:
        return keyspace.has_leader
    except EtcdError:
        return False


OF_KEYSPACE: tuple[Metric[Keyspace], ...] = (
    Metric(
        GaugeMetricFamily,
        "etcd_server_has_leader",
        "1 if this node can reach a leader of the shard. It is 0 until the API is enabled and the node has caught up.",
        has_leader,
    ),
)
OF_REPLICA: tuple[Metric[PinnedReplica], ...] = (
    Metric(
        GaugeMetricFamily,
        "etcd_server_is_leader",
        "1 if this node leads the shard.",
        lambda pinned: pinned.hosted.group.leads,
    ),
    Metric(
        CounterMetricFamily,
        "etcd_server_leader_changes_seen_total",
        "Leader changes that this node has observed. They include deliberate transfers.",
        lambda pinned: pinned.hosted.group.stats.leaders,
    ),
    Metric(
        CounterMetricFamily,
        "etcd_server_proposals_failed_total",
        "Times that a proposed entry lost its slot to another one. An entry can hold many requests.",
        lambda pinned: pinned.hosted.group.stats.proposal_failures,
    ),
    Metric(
        HistogramMetricFamily,
        "etcd_disk_wal_fsync_duration_seconds",
        "Time to write and sync one batch of log records. All shards of a node share the log.",
        lambda pinned: pinned.of_node.driver.sync_seconds,
    ),
    Metric(
        GaugeMetricFamily,
        "etcd_mvcc_db_total_size_in_bytes",
        "Size of the shard's store. It includes the history.",
        lambda pinned: pinned.hosted.store_bytes,
    ),
    Metric(
        GaugeMetricFamily,
        "etcd_server_quota_backend_bytes",
        "Size of the store plus the free space above the reserve. It ignores storage quotas.",
        lambda pinned: quota_bytes(pinned.hosted.store_bytes, pinned.of_node.reserve),
    ),
)


def etcd_metrics(keyspace: Keyspace, status: NodeStatus, rpcs: Mapping[str, MethodStats]) -> Metrics:
    """Return the metrics of the port for etcd's API."""

    def replica() -> Mapping[Labels, PinnedReplica]:
        try:
            shard = keyspace.shard
            serving = status.serving()
        except EtcdError:
            return {}
        if serving is None or shard not in serving.replicas.hosted:
            return {}
        return {(): PinnedReplica(serving.replicas.hosted[shard], serving.replicas)}

    metrics = Metrics()
    metrics.show(OF_KEYSPACE, keyspace)
    metrics.show_each(OF_REPLICA, (), replica)
    show_rpcs(metrics, rpcs, PACKAGES)
    return metrics
