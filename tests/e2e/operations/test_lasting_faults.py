"""Every alert keeps firing during three days of a fault that nobody repairs."""

import json
import re
from pathlib import Path

import pytest
import yaml

from tests.e2e.commands import run
from tests.e2e.harness import tool
from tests.e2e.tools.prometheus import OFFERED

pytestmark = pytest.mark.long

RULES = OFFERED / "ostraka.rules.yml"
ALERTS = {
    rule["alert"]: rule["expr"]
    for group in yaml.safe_load(RULES.read_text())["groups"]
    for rule in group["rules"]
    if "alert" in rule
}

SCRAPE_S = 30
WATCHED_HOURS = 72
END_HOURS = 77 + WATCHED_HOURS
"""The slowest alert fires after three days."""
SAMPLES = END_HOURS * 3600 // SCRAPE_S


def steady(value: float) -> str:
    return f"{value}x{SAMPLES}"


def changing(first: float, per_s: float) -> str:
    return f"{first}{per_s * SCRAPE_S:+}x{SAMPLES}"


def slow(histogram: str, labels: str = "") -> dict[str, str]:
    """Return the series of a histogram whose observations all take between 1 s and 2 s."""
    counts = {"1": steady(0), "2": changing(0, 1), "+Inf": changing(0, 1)}
    return {f'{histogram}_bucket{{{labels}le="{bound}"}}': values for bound, values in counts.items()}


NOW = changing(1, 1)
FAULTS: dict[str, dict[str, str]] = {
    "NodeDown": {"up": steady(0)},
    "NodeMissing": {"up": steady(1), **{f'ostraka_member_reachable{{member="{n}"}}': steady(1) for n in "ab"}},
    "ClusterMissing": {"up": "1x10 stale"},
    "NodeNotReady": {"ostraka_ready": steady(0)},
    "NotServing": {"ostraka_ready": steady(0)},
    "NoQuorum": {"ostraka_group_live_voters": steady(1), "ostraka_group_voters": steady(3)},
    "UnderReplicated": {"ostraka_groups_under_replicated": steady(1)},
    "MoveBlocked": {"ostraka_moves_blocked": steady(1)},
    "MovesStalled": {
        "ostraka_moves_running": steady(1),
        "ostraka_group_epoch": steady(1),
        "ostraka_snapshot_received_bytes_total": steady(1),
    },
    "PlacementPaused": {"ostraka_placement_paused": steady(1)},
    "NoLeader": {"ostraka_group_leader": steady(0)},
    "LeaderUnstable": {"ostraka_group_leaders_total": changing(0, 0.1)},
    "DiskLow": {"ostraka_disk_free_bytes": steady(1), 'ostraka_problem{kind="disk_low"}': steady(1)},
    "ReplicaLost": {"ostraka_group_store_lost": steady(1)},
    "ReplicaLagging": {"ostraka_group_applied_slot": steady(1), "ostraka_group_decided_slot": changing(2, 1)},
    "ReplicaDiverged": {"ostraka_group_replica_diverged": steady(1)},
    "ReplicaRepaired": {"ostraka_group_repairs_total": changing(0, 0.001)},
    "ReplicasNotCompared": {"ostraka_group_rows_compared_timestamp_seconds": steady(1)},
    "DamageFound": {"ostraka_group_damaged_stores_total": steady(1)},
    "DamageNotRepaired": {"ostraka_log_faulty_slots": steady(1)},
    "Overloaded": {'ostraka_operations_refused_total{reason="OVERLOADED"}': changing(0, 1)},
    "CallsFailing": {
        'ostraka_operations_refused_total{reason="NO_LEADER"}': changing(0, 1),
        "ostraka_operations_total": changing(0, 2),
    },
    "SlowCalls": slow("ostraka_operation_seconds", 'operation="put",'),
    "SlowSync": slow("ostraka_log_sync_seconds"),
    "TransactionStuck": {"ostraka_transactions_oldest_seconds": NOW},
    "LockWaiters": {"ostraka_group_lock_waiters": changing(0, 0.1)},
    "QuotaNearlyReached": {"ostraka_quota_used_bytes": steady(95), "ostraka_quota_limit_bytes": steady(100)},
    "QueueBacklog": {"ostraka_queue_oldest_ready_age_seconds": NOW},
    "QueueGroupBlocked": {"ostraka_queue_blocked_groups": steady(1)},
    "CertificateExpiring": {
        "ostraka_certificate_expiry_timestamp_seconds": steady(100 * 3600),
        'ostraka_problem{kind="certificate_expiring"}': steady(1),
    },
    # In the next two, the other kind of backup keeps succeeding.
    "BackupOld": {
        "ostraka_last_backup_timestamp_seconds": NOW,
        'ostraka_backup_job_timestamp_seconds{kind="scheduled"}': steady(1),
        'ostraka_backup_job_timestamp_seconds{kind="continuous"}': NOW,
    },
    "ContinuousBackupStopped": {
        "ostraka_last_backup_timestamp_seconds": NOW,
        'ostraka_backup_job_timestamp_seconds{kind="scheduled"}': NOW,
        'ostraka_backup_job_timestamp_seconds{kind="continuous"}': steady(1),
        'ostraka_backup_job_interval_seconds{kind="continuous"}': steady(5),
    },
    "NeverBackedUp": {"ostraka_last_backup_timestamp_seconds": steady(0)},
    "AccessStale": {"ostraka_access_stale": steady(1)},
    "AccessDenials": {
        'ostraka_access_denials_total{enforced="true"}': changing(0, 1),
        'ostraka_access_authentication_failures_total{enforced="true"}': steady(0),
    },
    "TokenExpiring": {
        "ostraka_access_token_expiry_timestamp_seconds": steady(100 * 3600),
        'ostraka_problem{kind="token_expiring"}': steady(1),
    },
}
"""The series of a fault that begins at time 0, by its alert. An alert for a problem of the nodes needs no entry."""

LATE = {"ReplicasNotCompared": 76, "BackupOld": 28, "NeverBackedUp": 28, "UpgradeUnfinished": 28}
"""The hour from which an alert must fire, if that is later than `USUAL_HOURS`."""
USUAL_HOURS = 6


def series_of(alert: str) -> list[dict[str, str]]:
    """Return the series of a cluster that has only this alert's fault, and is named after it."""
    problems = {problem: steady(1) for problem in re.findall(r"ostraka_problem\{.*?}", ALERTS[alert])}
    fault = FAULTS.get(alert.removeprefix("Ostraka"), problems)
    assert fault, f"add a fault for {alert}"

    series = []
    for selector, values in fault.items():
        name, _, labels = selector.removesuffix("}").partition("{")
        series.append({"series": f'{name}{{job="ostraka-{alert}",instance="n1",{labels}}}', "values": values})
    return series


def check_of(alert: str) -> dict[str, object]:
    """Return the check that an alert has fired at every evaluation for three days."""
    firing = f'ALERTS{{alertname="{alert}",alertstate="firing",job="ostraka-{alert}"}}'
    return {
        "expr": f"sum by (alertname) (count_over_time({firing}[{WATCHED_HOURS}h]))",
        "eval_time": f"{LATE.get(alert.removeprefix('Ostraka'), USUAL_HOURS) + WATCHED_HOURS}h1m",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": WATCHED_HOURS}],
    }


def test_no_alert_resolves_itself_while_its_fault_lasts(tmp_path: Path) -> None:
    test = {
        "interval": f"{SCRAPE_S}s",
        "input_series": [series for alert in ALERTS for series in series_of(alert)],
        "promql_expr_test": list(map(check_of, ALERTS)),
    }
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1h", "tests": [test]}))
    result = run(tool("promtool"), "test", "rules", str(file))
    assert result.returncode == 0, result.stdout + result.stderr
