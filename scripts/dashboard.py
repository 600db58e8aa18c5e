"""Defines the Grafana dashboard: cluster health first, then client requests, then the internals that explain them.

`pytest tests/repo/test_monitoring.py --rewrite` writes it to deploy/grafana/ostraka.json. Threshold lines match the
alerts in deploy/prometheus/ostraka.rules.yml. If an alert uses a recorded series, its panel shows the same series.
"""

from scripts.documents import ROOT
from scripts.grafana import ALL, Graph, Line, Number, Periods, to_json, variable

FILE = ROOT / "deploy" / "grafana" / "ostraka.json"

AT_A_GLANCE: Line = (
    Number(
        "Alerts",
        "The number of alerts that are firing for this cluster. docs/operate/runbook.md explains each alert.",
        'count(ALERTS{job="$job", alertname=~"Ostraka.+", alertstate="firing"}) or vector(0)',
        unit="short",
        colors={0: "green", 1: "red"},
        absent="?",
    ),
    Number(
        "Nodes not ready",
        "Nodes that are down, disconnected or starting. A shard with three voters tolerates one such voter.",
        # A deleted pod has no `up` series, so the other nodes' member lists are counted too.
        '(count(count by (member) (ostraka_member_reachable{job="$job"})) or count(up{job="$job"}))'
        ' - (sum(ostraka_ready{job="$job"}) or vector(0))',
        unit="short",
        colors={0: "green", 1: "orange", 2: "red"},
        absent="no nodes",
    ),
    Number(
        "Groups without a leader",
        "Requests to a group without a leader wait and then fail.",
        # No node exports ostraka_group_leader for a group whose replicas are all down.
        'sum(1 - (max by (group) (ostraka_group_leader{job="$job"})'
        ' or 0 * max by (group) (ostraka_group_voters{job="$job"})))',
        unit="short",
        colors={0: "green", 1: "red"},
        absent="no nodes",
    ),
    Number(
        "Error rate",
        "The share of requests in the last 5 minutes that the cluster failed to execute, excluding invalid requests.",
        'job:ostraka_operations_failed:ratio_rate5m{job="$job"}',
        unit="percentunit",
        colors={0: "green", 0.01: "orange", 0.05: "red"},
        absent="no requests",
    ),
    Number(
        "p99 put latency",
        "The 99th percentile of put latency over the last 5 minutes, measured on the nodes.",
        'job_operation:ostraka_operation_seconds:p99_rate5m{job="$job", operation="put"}',
        unit="s",
        colors={0: "green", 0.1: "orange", 0.5: "red"},
        absent="no puts",
    ),
    Number(
        "Requests/s",
        "Completed requests per second, including errors. A forwarded request counts on both nodes.",
        'sum(rate(ostraka_operations_total{job="$job"}[$__rate_interval]))',
        unit="short",
        colors={0: "blue"},
        absent="no nodes",
    ),
    Number(
        "Disk headroom",
        "Free disk space above the reserve, on the node that has the least. Writes are rejected at zero.",
        'min(ostraka_disk_free_bytes{job="$job"} - ostraka_disk_reserve_bytes{job="$job"})',
        unit="bytes",
        colors={0: "red", 1: "orange", 320 << 20: "green"},
        absent="no nodes",
    ),
    Number(
        "Certificate expiry",
        "The time until the first node certificate expires.",
        'min(ostraka_certificate_expiry_timestamp_seconds{job="$job"}) - time()',
        unit="s",
        colors={0: "red", 3600: "orange", 6 * 3600: "green"},
        absent="no TLS",
    ),
)

EVENTS: Line = (
    Periods(
        "Alert history",
        "The periods in which each alert was firing. docs/operate/runbook.md explains each alert.",
        {
            "{{alertname}} {{instance}} {{group}}": "max by (alertname, instance, group) "
            '(ALERTS{job="$job", alertname=~"Ostraka.+", alertstate="firing"})'
        },
        absent="none",
    ),
    Graph(
        "Leader changes in 15 minutes",
        "Each leader change pauses the group's writes for 1 to 2 seconds. Changes caused by moves are not counted.",
        {"group {{group}}": 'job_group:ostraka_group_leaders:increase15m{job="$job", group=~"$group"}'},
        unit="short",
        alert=4,
    ),
)

CALLS: Line = (
    Graph(
        "Requests by operation",
        "Requests per second. A forwarded request counts on both nodes.",
        {"{{operation}}": 'sum by (operation) (rate(ostraka_operations_total{job="$job"}[$__rate_interval])) > 0'},
        unit="ops",
    ),
    Graph(
        "Request latency",
        "Measured on the node. If puts are slow, check the log sync latency and then the iteration time.",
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
        "Errors per second, by reason; see docs/reference/errors.md. The SDK retries requests that were not applied.",
        {"{{reason}}": 'sum by (reason) (rate(ostraka_operations_refused_total{job="$job"}[$__rate_interval])) > 0'},
        unit="ops",
    ),
)

CONSENSUS: Line = (
    Graph(
        "Replica lag",
        "The number of decided log entries that a node has not applied, in the group where its voter lags most.",
        {
            "{{instance}}": "max by (instance) ("
            'max by (group) (ostraka_group_decided_slot{job="$job", group=~"$group"})'
            ' - on (group) group_right () ostraka_group_applied_slot{job="$job", group=~"$group"}'
            ' unless on (instance, group) ostraka_group_voter{job="$job"} == 0)'
        },
        unit="short",
    ),
    Graph(
        "p99 log sync latency",
        "Every write waits until a majority of its shard's voters has synced it to disk.",
        {"{{instance}}": 'instance:ostraka_log_sync_seconds:p99_rate5m{job="$job"}'},
        unit="s",
        alert=0.5,
    ),
    Graph(
        "p99 iteration time",
        "An iteration serves all groups with one log sync. If it takes far longer than the sync, the CPU is the limit.",
        {
            "{{instance}}": "histogram_quantile(0.99, sum by (instance, le) "
            '(rate(ostraka_driver_turn_seconds_bucket{job="$job"}[$__rate_interval])))'
        },
        unit="s",
    ),
)

STORAGE: Line = (
    Graph(
        "Free disk space",
        "A leader rejects writes when its free space falls below the reserve.",
        {
            "{{instance}}": 'ostraka_disk_free_bytes{job="$job"}',
            "reserve": 'max(ostraka_disk_reserve_bytes{job="$job"})',
        },
        unit="bytes",
    ),
    Graph(
        "Log size",
        "The total for each node. The log is truncated above log.retain_bytes, except during a snapshot transfer.",
        {"{{instance}}": 'sum by (instance) (ostraka_log_bytes{job="$job"})'},
        unit="bytes",
    ),
    Graph(
        "p99 store flush latency",
        "The time to write applied changes to the store. Several seconds indicate a slow disk or a burst of writes.",
        {
            "{{instance}}": "histogram_quantile(0.99, sum by (instance, le) "
            '(rate(ostraka_store_flush_seconds_bucket{job="$job", group=~"$group"}[$__rate_interval])))'
        },
        unit="s",
    ),
    Graph(
        "Snapshots received",
        "Bytes per second. A replica fetches a snapshot for a move, after a long outage, or after losing its store.",
        {
            "{{instance}}": "sum by (instance) "
            '(rate(ostraka_snapshot_received_bytes_total{job="$job", group=~"$group"}[$__rate_interval]))'
        },
        unit="Bps",
    ),
)

BACKUPS: Line = (
    Graph(
        "Age of the last backup",
        "A restore would lose the writes of this period. The graph is empty if the cluster has never been backed up.",
        {"age": 'time() - (max(ostraka_last_backup_timestamp_seconds{job="$job"}) > 0)'},
        unit="s",
        alert=26 * 3600,
    ),
    Graph(
        "History held by backups",
        "The revisions that a shard keeps for a running backup or dump. Its store grows until the hold ends.",
        {"group {{group}}": 'max by (group) (ostraka_group_held_revisions{job="$job", group=~"$group"})'},
        unit="short",
    ),
)

CHECKS: Line = (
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
        "Repaired replicas in 24 hours",
        "Replicas that were rebuilt because a majority contradicted them. Any repair means faulty hardware or a bug.",
        {"{{instance}}": 'sum by (instance) (increase(ostraka_group_repairs_total{job="$job", group=~"$group"}[1d]))'},
        unit="short",
    ),
    Graph(
        "Age of the last row comparison",
        "The leader compares the rows of all replicas once a day. A group appears after its first comparison.",
        {
            "group {{group}}": "time() - "
            '(max by (group) (ostraka_group_rows_compared_timestamp_seconds{job="$job", group=~"$group"}) > 0)'
        },
        unit="s",
        alert=3 * 24 * 3600,
    ),
)

HELD: Line = (
    Graph(
        "Locks and leases",
        "A growing number of waiters suggests that a lock holder is stuck. `ostraka locks` lists the holders.",
        {
            "locks held": 'sum(max by (group) (ostraka_group_locks_held{job="$job", group=~"$group"}))',
            "waiters for locks": 'sum(max by (group) (ostraka_group_lock_waiters{job="$job", group=~"$group"}))',
            "leases": 'sum(max by (group) (ostraka_group_leases{job="$job", group=~"$group"}))',
        },
        unit="short",
    ),
    Graph(
        "Lost locks and expired leases",
        "Events per second. A lease expires if its holder crashes, hangs or is disconnected, or if a key's `ttl` ends.",
        {
            legend: f'sum(max by (group) (rate({metric}{{job="$job", group=~"$group"}}[$__rate_interval])))'
            for legend, metric in (
                ("locks lost", "ostraka_group_locks_lost_total"),
                ("leases expired", "ostraka_group_expired_leases_total"),
            )
        },
        unit="ops",
    ),
    Graph(
        "Cross-shard transactions",
        "Transactions per second, by outcome. If a transaction is in doubt, its client does not know if it committed.",
        {"{{outcome}}": 'sum by (outcome) (rate(ostraka_transactions_total{job="$job"}[$__rate_interval]))'},
        unit="ops",
    ),
    Graph(
        "Oldest unfinished transaction",
        "An unfinished transaction blocks requests for its keys. `ostraka txns` shows which shard it is waiting for.",
        {"{{instance}}": 'ostraka_transactions_oldest_seconds{job="$job"}'},
        unit="s",
        alert=10,
    ),
)

CONTENTION: Line = (
    Graph(
        "Transaction conflicts",
        "Failed commits of transaction functions per second, by cause. `ostraka txns` lists the contended keys.",
        {
            "{{cause}}": "sum by (cause) "
            '(rate(ostraka_group_transaction_conflicts_total{job="$job", group=~"$group"}[$__rate_interval]))'
        },
        unit="ops",
    ),
    Graph(
        "Transactions that wait for their turn",
        "The transactions that wait for reserved keys. They raise Aborted if the wait approaches their timeout.",
        {"{{group}}": 'sum by (group) (ostraka_group_reservation_waiters{job="$job", group=~"$group"}) > 0'},
        unit="short",
    ),
)

WATCHES: Line = (
    Graph(
        "Waiting watches",
        "A watch counts once for each shard that it covers. A node rejects new watches at limits.watches_max.",
        {"{{instance}}": 'ostraka_watches{job="$job"}'},
        unit="short",
    ),
    Graph(
        "Watch events and replays",
        "Events sent and responses read from the history, per second. Sustained replays indicate slow consumers.",
        {
            legend: f'sum(rate({metric}{{job="$job", group=~"$group"}}[$__rate_interval]))'
            for legend, metric in (
                ("events", "ostraka_group_watch_events_total"),
                ("replays", "ostraka_group_watch_replays_total"),
            )
        },
        unit="ops",
    ),
    Graph(
        "Watch buffer",
        "The memory of the recent changes that a node keeps for watches. It is limited to 32 MiB.",
        {"{{instance}}": 'sum by (instance) (ostraka_group_watch_buffer_bytes{job="$job", group=~"$group"})'},
        unit="bytes",
    ),
)

NODES: Line = (
    Graph(
        "Leaderships by node",
        "The number of groups that each node leads. Leaders do most of the work; `ostraka transfer-leader` moves one.",
        {"{{instance}}": 'sum by (instance) (ostraka_group_leader{job="$job"})'},
        unit="short",
    ),
    Graph(
        "Requests by node",
        "Completed requests per second.",
        {"{{instance}}": 'sum by (instance) (rate(ostraka_operations_total{job="$job"}[$__rate_interval]))'},
        unit="ops",
    ),
    Graph(
        "CPU",
        "CPU use in cores. A node is saturated at about one core.",
        {"{{instance}}": 'rate(process_cpu_seconds_total{job="$job"}[$__rate_interval])'},
        unit="short",
    ),
    Graph(
        "Memory",
        "The resident memory of each node. docs/reference/limits.md gives the upper bound.",
        {"{{instance}}": 'process_resident_memory_bytes{job="$job"}'},
        unit="bytes",
    ),
)

LINKS: Line = (
    Graph(
        "Round trip between nodes",
        "The round trip from each node to its most distant peer. `ostraka status --links` shows every link.",
        {"{{instance}}": 'max by (instance) (ostraka_replica_round_trip_seconds{job="$job"})'},
        unit="s",
    ),
    Graph(
        "Backlog between nodes",
        "The bytes that wait to be sent to each node. A lasting backlog shows a saturated link or a slow node.",
        {"to {{member}}": 'sum by (member) (ostraka_replica_unsent_bytes{job="$job"})'},
        unit="bytes",
    ),
)

MEMBERSHIP: Line = (
    Graph(
        "Voters that can fail",
        "The number of further voters whose failure the weakest group survives. Below 0, it has lost its quorum.",
        {
            "weakest group": "min(max by (group) ("
            'ostraka_group_live_voters{job="$job"} - floor(ostraka_group_voters{job="$job"} / 2) - 1))'
        },
        unit="short",
    ),
    Graph(
        "Nodes by state",
        "A pending node waits for `ostraka node add` or `ostraka node replace`. A leaving node hands over its votes.",
        {
            "{{state}}": 'max by (state) (ostraka_nodes{job="$job"})',
            "drained": 'max(ostraka_nodes_drained{job="$job"})',
        },
        unit="short",
    ),
    Graph(
        "Under-replicated groups",
        "Groups with fewer live voters than they should have. Repair begins after placement.dead_after_ms.",
        {"under-replicated": 'min(ostraka_groups_under_replicated{job="$job"})'},
        unit="short",
    ),
)

PLACEMENT: Line = (
    Graph(
        "Replicas by node",
        "The number of shards in which each node votes. Placement evens it out as far as the zones allow.",
        {"{{instance}}": 'sum by (instance) (ostraka_group_voter{job="$job", group!="0"})'},
        unit="short",
    ),
    Graph(
        "Data by node",
        "The size of each node's stores. Placement balances the number of replicas, not their size.",
        {"{{instance}}": 'sum by (instance) (ostraka_store_bytes{job="$job"})'},
        unit="bytes",
    ),
    Graph(
        "Moves",
        "The number of groups whose voters still have to change. The status page explains why a move is blocked.",
        {
            "remaining": 'max(ostraka_moves{job="$job"})',
            "running": 'max(ostraka_moves_running{job="$job"})',
            "blocked": 'max(ostraka_moves_blocked{job="$job"})',
        },
        unit="short",
    ),
    Graph(
        "Placement paused",
        "At 1, no shard is repaired or balanced automatically. `ostraka placement` gives the reason.",
        {
            "paused by an operator": 'max(ostraka_placement_paused{job="$job"})',
            "suspended": 'min(ostraka_placement_suspended{job="$job"})',
        },
        unit="short",
    ),
)

ACCESS: Line = (
    Graph(
        "Rejected requests",
        "Requests that access control rejected, and those that audit mode would have. The audit log names the callers.",
        {
            "denied, enforced={{enforced}}": "sum by (enforced) "
            '(rate(ostraka_access_denials_total{job="$job"}[$__rate_interval]))',
            "unauthenticated, enforced={{enforced}}": "sum by (enforced) "
            '(rate(ostraka_access_authentication_failures_total{job="$job"}[$__rate_interval]))',
            "over a user's limit": 'sum(rate(ostraka_access_rate_limited_total{job="$job"}[$__rate_interval]))',
        },
        unit="ops",
    ),
    Graph(
        "Nodes by access mode",
        "The number of nodes in each mode. A stale node rejects clients, because it may have missed a change.",
        {
            "{{mode}}": 'sum by (mode) (ostraka_access_mode{job="$job"})',
            "stale": 'sum(ostraka_access_stale{job="$job"})',
        },
        unit="short",
    ),
    Graph(
        "Policy version",
        "The version of the users and roles that each node enforces. Every change increases it.",
        {"{{instance}}": 'ostraka_access_version{job="$job"}'},
        unit="short",
    ),
    Graph(
        "Next token expiry",
        "The time until the next access token expires. The graph is empty if no valid token has an expiry.",
        {"remaining": 'min(ostraka_access_token_expiry_timestamp_seconds{job="$job"}) - time()'},
        unit="s",
    ),
)


def build() -> str:
    """Return the dashboard as JSON."""
    return to_json(
        "Ostraka",
        "Monitors one Ostraka cluster. Requires the recording rules in deploy/prometheus/ostraka.rules.yml.",
        [
            variable("job", "Cluster", "job", "ostraka_build_info"),
            variable("group", "Group", "group", 'ostraka_group_leader{job="$job"}')
            .multi(True)
            .include_all(True)
            .current(ALL),
        ],
        {
            "Health": [AT_A_GLANCE, EVENTS],
            "Requests": [CALLS],
            "Consensus": [CONSENSUS],
            "Storage": [STORAGE],
            "Backups and replica checks": [BACKUPS, CHECKS],
            "Locks, leases and transactions": [HELD, CONTENTION],
            "Watches": [WATCHES],
            "Access control": [ACCESS],
            "Nodes": [NODES, LINKS],
            "Placement": [MEMBERSHIP, PLACEMENT],
        },
    )
