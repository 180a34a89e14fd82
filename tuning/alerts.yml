# Prometheus alerting rules for Annulus. Add this file to `rule_files`, and give each cluster its own job, with a name
# that contains "annulus". alerts.test.yml tests every rule.
groups:
  - name: annulus
    rules:
      - alert: AnnulusClusterUnavailable
        expr: max by (job) (annulus_cluster_health) == 2
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "A quorum is lost"
          description: "Requests fail for some keys, or the metadata cannot be changed. Run annulus status to see the nodes and namespaces. See docs/operating/troubleshooting.md."
      - alert: AnnulusClusterDegraded
        expr: max by (job) (annulus_cluster_health) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cluster is degraded"
          description: "Requests succeed, but another failure may stop them. Run annulus status to see the reason."
      - alert: AnnulusReplicasMissing
        expr: max by (job, namespace) (annulus_namespace_replicas_missing) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A namespace has fewer replicas than configured"
          description: "Quorum writes reach fewer disks. Add nodes, or lower n with annulus ns set. See docs/operating/troubleshooting.md."
      - alert: AnnulusClusterDown
        expr: >-
          max by (job) (up{job=~".*annulus.*"}) == 0
          or (max by (job) (max_over_time(annulus_build_info[6h])) unless max by (job) (annulus_build_info))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node of the cluster responds"
          description: "Start the nodes. If they are running, check the network and the login of Prometheus."
      - alert: AnnulusScrapeFailing
        expr: >-
          up{job=~".*annulus.*"} == 0
          or (up == 0 and on (job, instance) max_over_time(annulus_build_info[6h]))
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape a node"
          description: "Start the node. If it is running, check its admin port: none of its other alerts can fire meanwhile."
      - alert: AnnulusDiskStalled
        expr: annulus_node_fault{fault="disk_stalled"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "A disk does not complete writes"
          description: "Check the disk and dmesg. Stop the node if the disk does not recover. See docs/operating/troubleshooting.md."
      - alert: AnnulusDiskFailed
        expr: annulus_node_fault{fault="disk_failed"} == 1 unless on (job, instance) annulus_log_poisoned == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A disk refuses writes"
          description: "Read the log of the node, and check the disk. See docs/operating/troubleshooting.md."
      - alert: AnnulusShardStalled
        expr: annulus_node_fault{fault="shard_stalled"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "A shard's thread does not run"
          description: "Read the log of the node, and restart it if the shard does not recover. See docs/operating/troubleshooting.md."
      - alert: AnnulusDiskFilling
        expr: >-
          annulus_disk_free_bytes / annulus_disk_total_bytes < 0.15
          or (annulus_disk_free_bytes / annulus_disk_total_bytes < 0.5
          and predict_linear(annulus_disk_free_bytes[1h], 6 * 3600) < 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A disk is over 85% full, or will be full within 6 hours"
          description: "Delete data, or add disk space or a node. See docs/operating/troubleshooting.md."
      - alert: AnnulusDriveFilling
        expr: >-
          annulus_drive_free_bytes / annulus_drive_total_bytes < 0.15
          or (annulus_drive_free_bytes / annulus_drive_total_bytes < 0.5
          and predict_linear(annulus_drive_free_bytes[1h], 6 * 3600) < 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The drive {{ $labels.dir }} is over 85% full, or will be full within 6 hours"
          description: "Free space on it, move a shard to another drive, or add a node. See docs/operating/deploy.md."
      - alert: AnnulusDriveFailed
        expr: annulus_drive_failed == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The drive {{ $labels.dir }} has failed or is not mounted"
          description: "Mount it, replace it, or remove it from data-dir. See docs/operating/troubleshooting.md."
      - alert: AnnulusNodeDown
        expr: max by (job, member) (annulus_member_status) == 3 unless on (job, member) annulus_member_drained
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A node is down"
          description: "Restart the node. Fallback replicas accept its writes meanwhile. While a majority of the nodes is up, it is replaced automatically after replace-after. See docs/operating/scaling.md."
      - alert: AnnulusDiskNearlyFull
        expr: annulus_disk_level > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A disk is nearly full"
          description: "At disk level 1, writes are throttled. At level 2, new data is refused, but deletes still work. Add disk space or a node. See docs/operating/troubleshooting.md."
      - alert: AnnulusCertificateEnds
        expr: annulus_certificate_expires_seconds < 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate expires in less than 7 days"
          description: "Replace the files in tls-cert and tls-key. No restart is required."
      - alert: AnnulusBackupTooOld
        expr: annulus_backup_age_seconds > 2 * 86400
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The newest complete backup is more than 2 days old"
          description: "Run annulus status --check backups. This threshold assumes that backup-every is 1 day. See docs/operating/backup.md."
      - alert: AnnulusBackupFailing
        expr: annulus_backup_failing == 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "Backups, retention or archiving are failing on this node"
          description: "Run annulus status to see the error and how to fix it."
      - alert: AnnulusArchiveLagging
        expr: annulus_backup_archive_lag_seconds > 120
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The archive is more than 2 minutes behind"
          description: "These writes would be lost with the cluster. Run annulus status to see the error. If there is none, raise backup-rate."
      - alert: AnnulusArchiveStopped
        expr: >-
          max by (job) (max_over_time(annulus_backup_archive_lag_seconds[6h]))
          unless max by (job) (annulus_backup_archive_lag_seconds)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No node writes the archive any more"
          description: "New writes would be lost with the cluster. Check that the running nodes have the backup options. See docs/operating/backup.md."
      - alert: AnnulusClockWrong
        expr: annulus_clock_off_seconds != 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The clock of this host differs from the other nodes"
          description: "The node serves reads but refuses writes. Check time synchronization with chronyc tracking or timedatectl."
      - alert: AnnulusLogPoisoned
        expr: annulus_log_poisoned == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A write to the commit log failed"
          description: "The shard tries to reopen the log. If the error persists, check the disk, or remove the node with annulus replace."
      - alert: AnnulusBlocksDamaged
        expr: increase(annulus_corruptions_total[1h]) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "Blocks on disk failed their checksums"
          description: "The data is rebuilt from other replicas automatically; annulus_partitions_damaged shows the progress. Replace the disk soon."
      - alert: AnnulusReplicasDiffered
        expr: increase(annulus_repair_faults_total[1h]) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "Replicas that received the same writes differed and were repaired"
          description: "Check the disk and memory for errors, and run annulus repair --scrub."
      - alert: AnnulusReplicaBehind
        expr: annulus_partitions_behind > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "This node is missing writes and is not catching up"
          description: "Check the log of the node. annulus_writes_lacked should be decreasing."
      - alert: AnnulusReadsStale
        expr: annulus_as_of_lag_ms > 60000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Reads from a single replica may be more than 1 minute stale"
          description: "Run annulus status to find a node that is down or behind, and check its log."
      - alert: AnnulusNamespaceFull
        expr: >-
          count by (job, namespace) (
            annulus_namespace_quota_stored_bytes >= (annulus_namespace_quota_stored_bytes_max > 0)
            or annulus_namespace_quota_tombstone_bytes >= (annulus_namespace_quota_tombstone_bytes_max > 0)
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A namespace has reached its storage quota"
          description: "Its puts are refused. Run annulus status to see the limit and the remedy. See docs/operating/quotas.md."
      - alert: AnnulusNamespaceRateLimited
        expr: max by (job, namespace) (annulus_namespace_quota_rate_limited) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A namespace keeps exceeding its rate limit"
          description: "Some of its requests are refused. Slow down its clients, or raise the limit with annulus ns set. See docs/operating/quotas.md."
      - alert: AnnulusChangeFeedStalled
        expr: annulus_namespace_changes_cursor_age_ms > 60000
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The cursor of the change feed of {{ $labels.namespace }} is not advancing"
          description: "Run annulus status, which names the node that the cursor waits for. See docs/using/change-feed.md."
      - alert: AnnulusHintsNearlyFull
        expr: annulus_hint_bytes > 0.8 * annulus_hint_bytes_max
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The space for hints is more than 80% used"
          description: "No action is required. When it is full, nodes that were down catch up through anti-entropy, which is slower."
      - alert: AnnulusWritesDelayed
        expr: rate(annulus_write_delay_nanos_total[5m]) > 1e8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Writes are delayed because compaction is behind"
          description: "Reduce the write rate, or allow more compaction. See docs/operating/tuning.md."
      - alert: AnnulusWritesUncertain
        expr: rate(annulus_errors_may_be_applied_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Writes are ending with an unknown outcome"
          description: "Too few replicas responded in time. Run annulus status to find slow or unavailable nodes."
      - alert: AnnulusLogLinesLost
        expr: increase(annulus_log_lines_lost_total[1h]) > 0
        for: 0m
        labels: { severity: info }
        annotations:
          summary: "Log lines were dropped"
          description: "Check that the log collector is reading and that its disk is not full. See docs/operating/monitoring.md."
      - alert: AnnulusOverloaded
        expr: rate(annulus_refused_busy_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The node is overloaded and is refusing requests"
          description: "Reduce the load or add nodes; annulus_scale_wanted shows how many. See docs/operating/scaling.md."
