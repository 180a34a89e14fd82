# Tests of alerts.yml: `promtool test rules tuning/alerts.test.yml`. In each test, one job or node has the problem, and
# the others must not fire.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: AnnulusClusterUnavailable
    interval: 1m
    input_series:
      - { series: 'annulus_cluster_health{job="annulus", instance="a"}', values: 2x90 }
      - { series: 'annulus_cluster_health{job="annulus-ok", instance="a"}', values: 1x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusClusterUnavailable", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", severity="critical"}', value: 1 }]
  - name: AnnulusClusterDegraded
    interval: 1m
    input_series:
      - { series: 'annulus_cluster_health{job="annulus", instance="a"}', values: 1x90 }
      - { series: 'annulus_cluster_health{job="annulus-ok", instance="a"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusClusterDegraded", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{job="annulus", severity="warning"}', value: 1 }]
  - name: AnnulusReplicasMissing
    interval: 1m
    input_series:
      - { series: 'annulus_namespace_replicas_missing{job="annulus", instance="a", namespace="default"}', values: 2x90 }
      - { series: 'annulus_namespace_replicas_missing{job="annulus-ok", instance="a", namespace="default"}', values: 1x2 stale }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusReplicasMissing", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{job="annulus", namespace="default", severity="warning"}', value: 1 }]
  - name: AnnulusClusterDown
    interval: 1m
    input_series:
      - { series: 'up{job="annulus", instance="a"}', values: 0x90 }
      - { series: 'up{job="annulus-ok", instance="a"}', values: 1x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusClusterDown", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", severity="critical"}', value: 1 }]
  - name: AnnulusScrapeFailing
    interval: 1m
    input_series:
      - { series: 'up{job="annulus", instance="a"}', values: 0x90 }
      - { series: 'up{job="annulus-ok", instance="a"}', values: 1x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusScrapeFailing", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusDiskStalled
    interval: 1m
    input_series:
      - { series: 'annulus_node_fault{job="annulus", instance="a", fault="disk_stalled"}', values: 1x90 }
      - { series: 'annulus_node_fault{job="annulus-ok", instance="a", fault="disk_stalled"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusDiskStalled", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", fault="disk_stalled", severity="critical"}', value: 1 }]
  - name: AnnulusDiskFailed
    interval: 1m
    input_series:
      - { series: 'annulus_node_fault{job="annulus", instance="a", fault="disk_failed"}', values: 1x90 }
      - { series: 'annulus_node_fault{job="annulus-ok", instance="a", fault="disk_failed"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusDiskFailed", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", fault="disk_failed", severity="critical"}', value: 1 }]
  - name: AnnulusShardStalled
    interval: 1m
    input_series:
      - { series: 'annulus_node_fault{job="annulus", instance="a", fault="shard_stalled"}', values: 1x90 }
      - { series: 'annulus_node_fault{job="annulus-ok", instance="a", fault="shard_stalled"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusShardStalled", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", fault="shard_stalled", severity="critical"}', value: 1 }]
  - name: AnnulusDiskFilling
    interval: 1m
    input_series:
      - { series: 'annulus_disk_free_bytes{job="annulus", instance="a"}', values: 2e12x90 }
      - { series: 'annulus_disk_total_bytes{job="annulus", instance="a"}', values: 2e13x90 }
      - { series: 'annulus_disk_free_bytes{job="annulus-ok", instance="a"}', values: 4e12x90 }
      - { series: 'annulus_disk_total_bytes{job="annulus-ok", instance="a"}', values: 2e13x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusDiskFilling", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusDriveFilling
    interval: 1m
    input_series:
      - { series: 'annulus_drive_free_bytes{job="annulus", instance="a", dir="/a"}', values: 9e11x90 }
      - { series: 'annulus_drive_total_bytes{job="annulus", instance="a", dir="/a"}', values: 1e12x90 }
      - { series: 'annulus_drive_free_bytes{job="annulus", instance="a", dir="/b"}', values: 1e11x90 }
      - { series: 'annulus_drive_total_bytes{job="annulus", instance="a", dir="/b"}', values: 1e12x90 }
      - { series: 'annulus_drive_free_bytes{job="annulus", instance="a", dir="/skipped"}', values: 0x90 }
      - { series: 'annulus_drive_total_bytes{job="annulus", instance="a", dir="/skipped"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusDriveFilling", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{job="annulus", instance="a", dir="/b", severity="warning"}', value: 1 }]
  - name: AnnulusDriveFailed
    interval: 1m
    input_series:
      - { series: 'annulus_drive_failed{job="annulus", instance="a", dir="/a"}', values: 0x90 }
      - { series: 'annulus_drive_failed{job="annulus", instance="a", dir="/b"}', values: 1x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusDriveFailed", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{job="annulus", instance="a", dir="/b", severity="warning"}', value: 1 }]
  - name: AnnulusNodeDown
    interval: 1m
    input_series:
      - { series: 'annulus_member_status{job="annulus", instance="a", member="2"}', values: 3x90 }
      - { series: 'annulus_member_status{job="annulus-ok", instance="a", member="2"}', values: 1x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusNodeDown", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", member="2", severity="warning"}', value: 1 }]
  - name: AnnulusDiskNearlyFull
    interval: 1m
    input_series:
      - { series: 'annulus_disk_level{job="annulus", instance="a"}', values: 1x90 }
      - { series: 'annulus_disk_level{job="annulus-ok", instance="a"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusDiskNearlyFull", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="critical"}', value: 1 }]
  - name: AnnulusCertificateEnds
    interval: 1m
    input_series:
      - { series: 'annulus_certificate_expires_seconds{job="annulus", instance="a"}', values: 500000x90 }
      - { series: 'annulus_certificate_expires_seconds{job="annulus-ok", instance="a"}', values: 700000x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusCertificateEnds", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusBackupTooOld
    interval: 1m
    input_series:
      - { series: 'annulus_backup_age_seconds{job="annulus", instance="a"}', values: 180000x90 }
      - { series: 'annulus_backup_age_seconds{job="annulus-ok", instance="a"}', values: 170000x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusBackupTooOld", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="critical"}', value: 1 }]
  - name: AnnulusBackupFailing
    interval: 1m
    input_series:
      - { series: 'annulus_backup_failing{job="annulus", instance="a"}', values: 1x90 }
      - { series: 'annulus_backup_failing{job="annulus-ok", instance="a"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusBackupFailing", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="critical"}', value: 1 }]
  - name: AnnulusArchiveLagging
    interval: 1m
    input_series:
      - { series: 'annulus_backup_archive_lag_seconds{job="annulus", instance="a"}', values: 121x90 }
      - { series: 'annulus_backup_archive_lag_seconds{job="annulus-ok", instance="a"}', values: 20x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusArchiveLagging", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="critical"}', value: 1 }]
  - name: AnnulusArchiveStopped
    interval: 1m
    input_series:
      - { series: 'annulus_backup_archive_lag_seconds{job="annulus", instance="a"}', values: 5 stale }
      - { series: 'annulus_backup_archive_lag_seconds{job="annulus-ok", instance="a"}', values: 5x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusArchiveStopped", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{job="annulus", severity="critical"}', value: 1 }]
  - name: AnnulusClockWrong
    interval: 1m
    input_series:
      - { series: 'annulus_clock_off_seconds{job="annulus", instance="a"}', values: -2x90 }
      - { series: 'annulus_clock_off_seconds{job="annulus-ok", instance="a"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusClockWrong", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="critical"}', value: 1 }]
  - name: AnnulusLogPoisoned
    interval: 1m
    input_series:
      - { series: 'annulus_log_poisoned{job="annulus", instance="a"}', values: 1x90 }
      - { series: 'annulus_log_poisoned{job="annulus-ok", instance="a"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusLogPoisoned", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="critical"}', value: 1 }]
  - name: AnnulusBlocksDamaged
    interval: 1m
    input_series:
      - { series: 'annulus_corruptions_total{job="annulus", instance="a"}', values: 0 1x9 }
      - { series: 'annulus_corruptions_total{job="annulus-ok", instance="a"}', values: 4x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusBlocksDamaged", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusReplicasDiffered
    interval: 1m
    input_series:
      - { series: 'annulus_repair_faults_total{job="annulus", instance="a"}', values: 0 1x9 }
      - { series: 'annulus_repair_faults_total{job="annulus-ok", instance="a"}', values: 4x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusReplicasDiffered", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusReplicaBehind
    interval: 1m
    input_series:
      - { series: 'annulus_partitions_behind{job="annulus", instance="a"}', values: 3x90 }
      - { series: 'annulus_partitions_behind{job="annulus-ok", instance="a"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusReplicaBehind", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusReadsStale
    interval: 1m
    input_series:
      - { series: 'annulus_as_of_lag_ms{job="annulus", instance="a"}', values: 61000x90 }
      - { series: 'annulus_as_of_lag_ms{job="annulus-ok", instance="a"}', values: 400x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusReadsStale", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusNamespaceFull
    interval: 1m
    input_series:
      - { series: 'annulus_namespace_quota_stored_bytes{job="annulus", instance="a", namespace="full"}', values: 100x90 }
      - { series: 'annulus_namespace_quota_stored_bytes_max{job="annulus", instance="a", namespace="full"}', values: 100x90 }
      - { series: 'annulus_namespace_quota_stored_bytes{job="annulus", instance="a", namespace="ok"}', values: 99x90 }
      - { series: 'annulus_namespace_quota_stored_bytes_max{job="annulus", instance="a", namespace="ok"}', values: 100x90 }
      - { series: 'annulus_namespace_quota_stored_bytes{job="annulus", instance="a", namespace="unlimited"}', values: 5x90 }
      - { series: 'annulus_namespace_quota_stored_bytes_max{job="annulus", instance="a", namespace="unlimited"}', values: 0x90 }
      - { series: 'annulus_namespace_quota_tombstone_bytes{job="annulus", instance="a", namespace="feed"}', values: 200x90 }
      - { series: 'annulus_namespace_quota_tombstone_bytes_max{job="annulus", instance="a", namespace="feed"}', values: 200x90 }
      - { series: 'annulus_namespace_quota_tombstone_bytes{job="annulus", instance="a", namespace="unlimited"}', values: 0x90 }
      - { series: 'annulus_namespace_quota_tombstone_bytes_max{job="annulus", instance="a", namespace="unlimited"}', values: 0x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusNamespaceFull", alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - { labels: '{job="annulus", namespace="full", severity="warning"}', value: 1 }
          - { labels: '{job="annulus", namespace="feed", severity="warning"}', value: 1 }
  - name: AnnulusNamespaceRateLimited
    interval: 1m
    input_series:
      - { series: 'annulus_namespace_quota_rate_limited{job="annulus", instance="a", namespace="limited"}', values: 1x90 }
      - { series: 'annulus_namespace_quota_rate_limited{job="annulus", instance="a", namespace="burst"}', values: 0x7 1x2 0x80 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusNamespaceRateLimited", alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{job="annulus", namespace="limited", severity="warning"}', value: 1 }
  - name: AnnulusChangeFeedStalled
    interval: 1m
    input_series:
      - { series: 'annulus_namespace_changes_cursor_age_ms{job="annulus", instance="a", namespace="orders"}', values: 1000+60000x9 }
      - { series: 'annulus_namespace_changes_cursor_age_ms{job="annulus-ok", instance="a", namespace="orders"}', values: 1000 61000 1000x8 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusChangeFeedStalled", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{job="annulus", instance="a", namespace="orders", severity="warning"}', value: 1 }]
  - name: AnnulusHintsNearlyFull
    interval: 1m
    input_series:
      - { series: 'annulus_hint_bytes{job="annulus", instance="a"}', values: 81x90 }
      - { series: 'annulus_hint_bytes_max{job="annulus", instance="a"}', values: 100x90 }
      - { series: 'annulus_hint_bytes{job="annulus-ok", instance="a"}', values: 79x90 }
      - { series: 'annulus_hint_bytes_max{job="annulus-ok", instance="a"}', values: 100x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusHintsNearlyFull", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusWritesDelayed
    interval: 1m
    input_series:
      - { series: 'annulus_write_delay_nanos_total{job="annulus", instance="a"}', values: 0+6e10x20 }
      - { series: 'annulus_write_delay_nanos_total{job="annulus-ok", instance="a"}', values: 0+6e8x20 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusWritesDelayed", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusWritesUncertain
    interval: 1m
    input_series:
      - { series: 'annulus_errors_may_be_applied_total{job="annulus", instance="a"}', values: 0+1x20 }
      - { series: 'annulus_errors_may_be_applied_total{job="annulus-ok", instance="a"}', values: 4x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusWritesUncertain", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: AnnulusLogLinesLost
    interval: 1m
    input_series:
      - { series: 'annulus_log_lines_lost_total{job="annulus", instance="a"}', values: 0 1x9 }
      - { series: 'annulus_log_lines_lost_total{job="annulus-ok", instance="a"}', values: 4x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusLogLinesLost", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="info"}', value: 1 }]
  - name: AnnulusOverloaded
    interval: 1m
    input_series:
      - { series: 'annulus_refused_busy_total{job="annulus", instance="a"}', values: 0+1x20 }
      - { series: 'annulus_refused_busy_total{job="annulus-ok", instance="a"}', values: 4x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusOverloaded", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: a single node dies in a job with another name
    interval: 1m
    input_series:
      - { series: 'annulus_build_info{job="kv", instance="a"}', values: 1 stale }
      - { series: 'up{job="kv", instance="a"}', values: 1 0x9 }
      - { series: 'up{job="web", instance="a"}', values: 1 0x9 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusClusterDown", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{job="kv", severity="critical"}', value: 1 }]
  - name: one of two nodes dies in a job with another name
    interval: 1m
    input_series:
      - { series: 'annulus_build_info{job="kv", instance="a"}', values: 1 stale }
      - { series: 'up{job="kv", instance="a"}', values: 1 0x9 }
      - { series: 'up{job="kv", instance="b"}', values: 1x9 }
      - { series: 'up{job="web", instance="a"}', values: 1 0x9 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusScrapeFailing", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{job="kv", instance="a", severity="warning"}', value: 1 }]
  - name: a small disk fills quickly
    interval: 1m
    input_series:
      - { series: 'annulus_disk_free_bytes{job="annulus", instance="a"}', values: 4e8-2e6x20 }
      - { series: 'annulus_disk_total_bytes{job="annulus", instance="a"}', values: 1e9x20 }
      - { series: 'annulus_disk_free_bytes{job="annulus-ok", instance="a"}', values: 4e8-1e5x20 }
      - { series: 'annulus_disk_total_bytes{job="annulus-ok", instance="a"}', values: 1e9x20 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusDiskFilling", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{job="annulus", instance="a", severity="warning"}', value: 1 }]
  - name: a drained node is not reported as down
    interval: 1m
    input_series:
      - { series: 'annulus_member_status{job="annulus", instance="a", member="2"}', values: 3x9 }
      - { series: 'annulus_member_status{job="annulus", instance="a", member="3"}', values: 3x9 }
      - { series: 'annulus_member_drained{job="annulus", instance="a", member="3"}', values: 1x9 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="AnnulusNodeDown", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="annulus", member="2", severity="warning"}', value: 1 }]
