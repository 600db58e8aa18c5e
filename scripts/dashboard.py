"""What the Grafana dashboard of a cluster shows: from the top, is it well, what do callers see, and then why.

`pytest tests/repo/test_monitoring.py --rewrite` writes it to deploy/grafana/ostraka.json. Lines at which alerts fire
are those of deploy/prometheus/ostraka.rules.yml, whose recorded series are shown where an alert judges them.
"""

from __future__ import annotations

from scripts.documents import ROOT
from scripts.grafana import ALL, Graph, Line, Number, Periods, to_json, variable

FILE = ROOT / "deploy" / "grafana" / "ostraka.json"

AT_A_GLANCE: Line = (
    Number(
        "Alerts",
        "Those of this cluster that fire. Each has its entry in docs/runbook.md.",
        'count(ALERTS{job="$job", alertname=~"Ostraka.+", alertstate="firing"}) or vector(0)',
        unit="short",
        colors={0: "green", 1: "red"},
        absent="?",
    ),
    Number(
        "Nodes not ready",
        "Down, cut off or starting. A cluster of three serves with one of them, a cluster of five with two.",
        'count(up{job="$job"}) - (sum(ostraka_ready{job="$job"}) or vector(0))',
        unit="short",
        colors={0: "green", 1: "orange", 2: "red"},
        absent="no nodes",
    ),
    Number(
        "Groups without a leader",
        "Their calls wait, and then fail.",
        'sum(1 - max by (group) (ostraka_group_leader{job="$job"}))',
        unit="short",
        colors={0: "green", 1: "red"},
        absent="no nodes",
    ),
    Number(
        "Calls that fail",
        "Share of the calls in the last 5 minutes that the cluster could not carry out. Wrong ones do not count.",
        'job:ostraka_operations_failed:ratio_rate5m{job="$job"}',
        unit="percentunit",
        colors={0: "green", 0.01: "orange", 0.05: "red"},
        absent="no calls",
    ),
    Number(
        "Slowest 1 % of puts",
        "They took at least so long in the last 5 minutes.",
        'job_operation:ostraka_operation_seconds:p99_rate5m{job="$job", operation="put"}',
        unit="s",
        colors={0: "green", 0.1: "orange", 0.5: "red"},
        absent="no puts",
    ),
    Number(
        "Calls a second",
        "Answered, whatever the answer. A forwarded call counts on both nodes.",
        'sum(rate(ostraka_operations_total{job="$job"}[$__rate_interval]))',
        unit="short",
        colors={0: "blue"},
        absent="no nodes",
    ),
    Number(
        "Disk left",
        "Until writes stop, on the node that has the least.",
        'min(ostraka_disk_free_bytes{job="$job"} - ostraka_disk_reserve_bytes{job="$job"})',
        unit="bytes",
        colors={0: "red", 1: "orange", 320 << 20: "green"},
        absent="no nodes",
    ),
    Number(
        "Certificates hold for",
        "Until the first of the nodes' certificates expires.",
        'min(ostraka_certificate_expiry_timestamp_seconds{job="$job"}) - time()',
        unit="s",
        colors={0: "red", 3600: "orange", 6 * 3600: "green"},
        absent="no TLS",
    ),
)

EVENTS: Line = (
    Periods(
        "Alerts that fired",
        "Each has its entry in docs/runbook.md.",
        {
            "{{alertname}} {{instance}} {{group}}": "max by (alertname, instance, group) "
            '(ALERTS{job="$job", alertname=~"Ostraka.+", alertstate="firing"})'
        },
        absent="none",
    ),
    Graph(
        "Leaders of each group in 15 minutes",
        "Each change stops the group's writes for a second or two.",
        {"group {{group}}": 'max by (group) (increase(ostraka_group_leaders_total{job="$job", group=~"$group"}[15m]))'},
        unit="short",
        alert=4,
    ),
)

CALLS: Line = (
    Graph(
        "Calls",
        "A second, by operation. A forwarded call counts on both nodes.",
        {"{{operation}}": 'sum by (operation) (rate(ostraka_operations_total{job="$job"}[$__rate_interval])) > 0'},
        unit="ops",
    ),
    Graph(
        "Time to answer",
        "From accepting a call to its answer, on the node. Slow puts: look at the syncs, then at the turns.",
        {
            f"{{{{operation}}}} p{percent}": f"histogram_quantile({percent / 100}, sum by (operation, le) "
            '(rate(ostraka_operation_seconds_bucket{job="$job", operation=~"get|put"}[$__rate_interval])))'
            for percent in (50, 99)
        },
        unit="s",
        alert=0.5,
    ),
    Graph(
        "Errors",
        "A second, by reason. docs/errors.md explains them. The SDK repeats what had no effect.",
        {"{{reason}}": 'sum by (reason) (rate(ostraka_operations_refused_total{job="$job"}[$__rate_interval])) > 0'},
        unit="ops",
    ),
)

CONSENSUS: Line = (
    Graph(
        "Replicas behind",
        "Log entries that the node has yet to apply, of the group where it is furthest behind.",
        {
            "{{instance}}": "max by (instance) ("
            'max by (group) (ostraka_group_decided_slot{job="$job", group=~"$group"})'
            ' - on (group) group_right () ostraka_group_applied_slot{job="$job", group=~"$group"})'
        },
        unit="short",
    ),
    Graph(
        "Slowest 1 % of syncs",
        "Of the log. Every write waits for the disks of a majority.",
        {"{{instance}}": 'instance:ostraka_log_sync_seconds:p99_rate5m{job="$job"}'},
        unit="s",
        alert=0.5,
    ),
    Graph(
        "Slowest 1 % of turns",
        "A turn serves all groups, with one sync. Much longer than a sync: the processor is the limit.",
        {
            "{{instance}}": "histogram_quantile(0.99, sum by (instance, le) "
            '(rate(ostraka_driver_turn_seconds_bucket{job="$job"}[$__rate_interval])))'
        },
        unit="s",
    ),
)

STORAGE: Line = (
    Graph(
        "Free disk",
        "Writes stop below the reserve.",
        {
            "{{instance}}": 'ostraka_disk_free_bytes{job="$job"}',
            "reserve": 'max(ostraka_disk_reserve_bytes{job="$job"})',
        },
        unit="bytes",
    ),
    Graph(
        "Log",
        "Entries of all groups. The log is truncated beyond log.retain_bytes, but not while a snapshot is fetched.",
        {"{{instance}}": 'sum by (instance) (ostraka_log_bytes{job="$job"})'},
        unit="bytes",
    ),
    Graph(
        "Slowest 1 % of flushes",
        "Writing applied changes to the store. Seconds: a slow disk, or many changes at once.",
        {
            "{{instance}}": "histogram_quantile(0.99, sum by (instance, le) "
            '(rate(ostraka_store_flush_seconds_bucket{job="$job", group=~"$group"}[$__rate_interval])))'
        },
        unit="s",
    ),
    Graph(
        "Diverged replicas",
        "The number of groups in which a node's replica has a different state from other replicas. It should be 0.",
        {
            "{{member}}": "sum by (member) "
            '(max by (group, member) (ostraka_group_replica_diverged{job="$job", group=~"$group"}))'
        },
        unit="short",
    ),
    Graph(
        "Snapshots received",
        "By replicas that were away for long, or had lost their store.",
        {
            "{{instance}}": "sum by (instance) "
            '(rate(ostraka_snapshot_received_bytes_total{job="$job", group=~"$group"}[$__rate_interval]))'
        },
        unit="Bps",
    ),
)

HELD: Line = (
    Graph(
        "Locks and leases",
        "Waiters that become more and more: a holder hangs. `ostraka locks` shows which.",
        {
            "locks held": 'sum(max by (group) (ostraka_group_locks_held{job="$job", group=~"$group"}))',
            "waiters for locks": 'sum(max by (group) (ostraka_group_lock_waiters{job="$job", group=~"$group"}))',
            "leases": 'sum(max by (group) (ostraka_group_leases{job="$job", group=~"$group"}))',
        },
        unit="short",
    ),
    Graph(
        "Locks lost, leases run out",
        "A second. Their holders were killed, stopped or cut off; or keys with a `ttl` have expired.",
        {
            legend: f'sum(max by (group) (rate({metric}{{job="$job", group=~"$group"}}[$__rate_interval])))'
            for legend, metric in (
                ("locks lost", "ostraka_group_locks_lost_total"),
                ("leases run out", "ostraka_group_expired_leases_total"),
            )
        },
        unit="ops",
    ),
    Graph(
        "Transactions over several shards",
        "A second, by outcome. Callers of those in doubt do not know whether they were done.",
        {"{{outcome}}": 'sum by (outcome) (rate(ostraka_transactions_total{job="$job"}[$__rate_interval]))'},
        unit="ops",
    ),
    Graph(
        "Oldest unfinished transaction",
        "It holds keys that others wait for. `ostraka txns` names the shard that it waits for.",
        {"{{instance}}": 'ostraka_transactions_oldest_seconds{job="$job"}'},
        unit="s",
        alert=10,
    ),
)

NODES: Line = (
    Graph(
        "Groups led",
        "Leaders do most of the work. `ostraka transfer-leader` moves one.",
        {"{{instance}}": 'sum by (instance) (ostraka_group_leader{job="$job"})'},
        unit="short",
    ),
    Graph(
        "Calls by node",
        "Answered a second.",
        {"{{instance}}": 'sum by (instance) (rate(ostraka_operations_total{job="$job"}[$__rate_interval]))'},
        unit="ops",
    ),
    Graph(
        "Processor",
        "A node is at its limit near 1.",
        {"{{instance}}": 'rate(process_cpu_seconds_total{job="$job"}[$__rate_interval])'},
        unit="short",
    ),
    Graph(
        "Memory",
        "Resident, of each process. Its bound is in docs/limits.md.",
        {"{{instance}}": 'process_resident_memory_bytes{job="$job"}'},
        unit="bytes",
    ),
)


def build() -> str:
    """The dashboard as JSON."""
    return to_json(
        "Ostraka",
        "One cluster. It needs the recorded series of deploy/prometheus/ostraka.rules.yml.",
        [
            variable("job", "Cluster", "job", "ostraka_build_info"),
            variable("group", "Group", "group", 'ostraka_group_leader{job="$job"}')
            .multi(True)
            .include_all(True)
            .current(ALL),
        ],
        {
            "Is it well?": [AT_A_GLANCE, EVENTS],
            "What callers see": [CALLS],
            "Consensus": [CONSENSUS],
            "Storage": [STORAGE],
            "Locks, leases and transactions": [HELD],
            "Nodes": [NODES],
        },
    )
