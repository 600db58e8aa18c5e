# Recorded series and alerts for clusters of Ostraka. docs/runbook.md says what to do about each alert, docs/metrics.md explains
# the metrics.
#
# critical: calls fail or data is at risk, somebody has to get up. warning: one failure away from that.
# `by (job, group)` puts together the nodes of one cluster: one job a cluster, with `ostraka` in its name.
groups:
  # What alerts judge and the dashboard shows. Names are level:metric:operations.
  - name: ostraka-recorded
    rules:
      # Errors that tell of the cluster, not of the request. Each attempt counts: the SDK tries again.
      - record: job:ostraka_operations_failed:ratio_rate5m
        expr: >-
          sum by (job) (rate(
            ostraka_operations_refused_total{reason=~"NO_LEADER|OVERLOADED|DEADLINE|NOT_READY|SHUTTING_DOWN"}[5m]
          ))
          / (sum by (job) (rate(ostraka_operations_total[5m])) > 0)

      - record: job_operation:ostraka_operation_seconds:p99_rate5m
        expr: >-
          histogram_quantile(0.99, sum by (job, operation, le) (
            rate(ostraka_operation_seconds_bucket{operation=~"get|put"}[5m])
          )) >= 0

      - record: instance:ostraka_log_sync_seconds:p99_rate5m
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(ostraka_log_sync_seconds_bucket[5m]))) >= 0

      # Free space without the saw-tooth of log segments, checkpoints and snapshots, which come and go within the hour.
      - record: instance:ostraka_disk_free_bytes:max1h
        expr: max_over_time(ostraka_disk_free_bytes[1h])

  - name: ostraka
    rules:
      - alert: OstrakaNodeDown
        expr: up{job=~".*ostraka.*"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "The node is down or hangs. A cluster of three serves with two."
          runbook: "docs/runbook.md#ostrakanodedown"

      - alert: OstrakaNodeNotReady
        expr: ostraka_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} runs, but is not ready"
          description: "It is cut off, waits for a leader, or for its store. Its /readyz says what is missing."
          runbook: "docs/runbook.md#ostrakanodenotready"

      - alert: OstrakaNoQuorum
        expr: >-
          max by (job) (sum by (job, instance) (ostraka_member_reachable))
          <= 0.5 * max by (job) (count by (job, instance) (ostraka_member_reachable))
          or sum by (job) (up{job=~".*ostraka.*"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "No majority of the nodes of {{ $labels.job }} is connected"
          description: "Nothing is written, and linearizable reads fail. Start the nodes that are down, or mend the network."
          runbook: "docs/runbook.md#ostrakanoquorum"

      - alert: OstrakaNoLeader
        expr: max by (job, group) (ostraka_group_leader) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Group {{ $labels.group }} of {{ $labels.job }} has no leader"
          description: "Its calls wait and then fail. Is a majority of the nodes up, and do they reach one another (ostraka_member_reachable)?"
          runbook: "docs/runbook.md#ostrakanoleader"

      - alert: OstrakaLeaderUnstable
        expr: max by (job, group) (increase(ostraka_group_leaders_total[15m])) > 4
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.group }} of {{ $labels.job }} keeps changing its leader"
          description: "Overload, slow disks (ostraka_log_sync_seconds) or a bad network. Each change stops calls for a second."
          runbook: "docs/runbook.md#ostrakaleaderunstable"

      - alert: OstrakaDiskLow
        expr: ostraka_disk_free_bytes < 2 * ostraka_disk_reserve_bytes
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left"
          description: "A leader refuses writes once less is free than ostraka_disk_reserve_bytes. Give space."
          runbook: "docs/runbook.md#ostrakadisklow"

      - alert: OstrakaDiskFull
        expr: ostraka_disk_free_bytes < ostraka_disk_reserve_bytes
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} lives off its reserve of disk"
          description: "Where it leads, writes are refused; where it follows, it stops once the reserve is gone. Give space."
          runbook: "docs/runbook.md#ostrakadiskfull"

      - alert: OstrakaDiskFilling
        expr: >-
          predict_linear(instance:ostraka_disk_free_bytes:max1h[6h], 24 * 3600) < ostraka_disk_reserve_bytes
          and instance:ostraka_disk_free_bytes:max1h < instance:ostraka_disk_free_bytes:max1h offset 2h
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day if this goes on"
          description: "Data, its history or something else on that disk grows."
          runbook: "docs/runbook.md#ostrakadiskfilling"

      - alert: OstrakaReplicaLost
        expr: ostraka_group_store_lost == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The replica of group {{ $labels.group }} on {{ $labels.instance }} has no store"
          description: "It votes, but waits for a snapshot. See the log of that node and ostraka_snapshot_received_bytes_total."
          runbook: "docs/runbook.md#ostrakareplicalost"

      - alert: OstrakaReplicaLagging
        expr: >-
          ostraka_group_applied_slot
          < on (job, group) group_left () max by (job, group) (ostraka_group_decided_slot offset 1m)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The replica of group {{ $labels.group }} on {{ $labels.instance }} is over a minute behind"
          description: "Until it has caught up, the failure of another node stops the group. A slow disk or network?"
          runbook: "docs/runbook.md#ostrakareplicalagging"

      - alert: OstrakaReplicaDiverged
        expr: max by (job, group, member) (ostraka_group_replica_diverged) == 1
        labels:
          severity: critical
        annotations:
          summary: "The replica of group {{ $labels.group }} on {{ $labels.member }} has diverged"
          description: "Its state differs from that of other replicas, so it may return wrong data. Run `ostraka status`, then rebuild the replica."
          runbook: "docs/runbook.md#ostrakareplicadiverged"

      - alert: OstrakaDamageFound
        expr: >-
          ostraka_log_faulty_slots_found_total > 0
          or ostraka_group_damaged_stores_total > 0
          or ostraka_snapshots_refused_total > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} found damaged data"
          description: "The other replicas repair it, but what damaged it is still there: replace the disk, check memory and network."
          runbook: "docs/runbook.md#ostrakadamagefound"

      - alert: OstrakaDamageNotRepaired
        expr: ostraka_log_faulty_slots > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot have {{ $value }} damaged entries of group {{ $labels.group }} repaired"
          description: "Are the other nodes up? Keep every node's directory as it is."
          runbook: "docs/runbook.md#ostrakadamagenotrepaired"

      - alert: OstrakaOverloaded
        expr: sum by (job, instance) (rate(ostraka_operations_refused_total{reason="OVERLOADED"}[1m])) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} calls a second"
          description: "More is asked than it can do, or a disk is low. docs/limits.md names the bounds."
          runbook: "docs/runbook.md#ostrakaoverloaded"

      - alert: OstrakaCallsFailing
        expr: job:ostraka_operations_failed:ratio_rate5m > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.job }} fail"
          description: "The cluster cannot carry them out: ostraka_operations_refused_total names the reasons."
          runbook: "docs/runbook.md#ostrakacallsfailing"

      - alert: OstrakaSlowCalls
        expr: job_operation:ostraka_operation_seconds:p99_rate5m > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "1 of 100 {{ $labels.operation }} calls to {{ $labels.job }} takes over {{ $value | humanizeDuration }}"
          description: "Slow disks, a node without processor time, or leaders that change."
          runbook: "docs/runbook.md#ostrakaslowcalls"

      - alert: OstrakaSlowSync
        expr: instance:ostraka_log_sync_seconds:p99_rate5m > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "1 of 100 syncs on {{ $labels.instance }} takes over {{ $value | humanizeDuration }}"
          description: "Every write waits for the disks of a majority. Does something else use this one?"
          runbook: "docs/runbook.md#ostrakaslowsync"

      - alert: OstrakaTransactionStuck
        expr: ostraka_transactions_oldest_seconds > 10
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "A transaction has waited for {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: "Others wait for the keys that it holds. `ostraka txns` names its shards: one of them has no leader."
          runbook: "docs/runbook.md#ostrakatransactionstuck"

      - alert: OstrakaLockWaiters
        expr: >-
          max by (job, group) (ostraka_group_lock_waiters)
          > 10 + max by (job, group) (ostraka_group_lock_waiters offset 5m)
        # Longer than the offset: of many who begin to wait together, such as candidates of an election, it says nothing.
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} callers wait for locks of group {{ $labels.group }} of {{ $labels.job }}, more every minute"
          description: "A holder hangs, or keeps its lock for too long. `ostraka locks` shows which."
          runbook: "docs/runbook.md#ostrakalockwaiters"

      - alert: OstrakaCertificateExpiring
        expr: >-
          ostraka_certificate_expiry_timestamp_seconds - time()
          < clamp_max(
            0.25 * (ostraka_certificate_expiry_timestamp_seconds - ostraka_certificate_start_timestamp_seconds),
            7 * 24 * 3600
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "From then on neither clients nor other nodes connect to it. Renew it: no restart is needed."
          runbook: "docs/runbook.md#ostrakacertificateexpiring"
