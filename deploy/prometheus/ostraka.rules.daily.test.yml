# Unit tests of the alerts that take days to fire. They are separate from ostraka.rules.test.yml, whose evaluation interval would make them slow.
rule_files:
  - ostraka.rules.yml

evaluation_interval: 15m

tests:
  # The cluster `late` is backed up after 1 and 30 hours, and its node n2 never learns of that. The cluster `new` is first backed up
  # after 30 hours, and is not scraped in its third and fourth hour.
  - name: a missed backup, and a cluster without any backup
    interval: 5m
    input_series:
      - {series: 'up{job="ostraka", instance="n1"}', values: "1x400"}
      - {series: 'ostraka_last_backup_timestamp_seconds{job="late", instance="n1"}', values: "0x11 3600x347 108000x40"}
      - {series: 'ostraka_last_backup_timestamp_seconds{job="late", instance="n2"}', values: "0x400"}
      - {series: 'ostraka_last_backup_timestamp_seconds{job="new", instance="n1"}', values: "0x23 _x24 0x311 108000x40"}
    promql_expr_test:
      - {eval_time: 25h, expr: 'count by (alertname, job) (ALERTS)'}
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 26h30m
        exp_samples:
          - {labels: '{alertname="OstrakaNeverBackedUp", job="new"}', value: 1}
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 29h
        exp_samples:
          - {labels: '{alertname="OstrakaBackupOld", job="late"}', value: 1}
          - {labels: '{alertname="OstrakaNeverBackedUp", job="new"}', value: 1}
      - {eval_time: 31h, expr: 'count by (alertname, job) (ALERTS)'}
