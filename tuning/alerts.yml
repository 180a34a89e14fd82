# Alerts for Prometheus. Each says what it means, and what to do. Name this file in `rule_files`.
groups:
  - name: annulus
    rules:
      - alert: AnnulusNodeDown
        expr: max by (member) (annulus_member_status) == 3
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "a node is down"
          description: "nothing at first: fallback replicas take its writes, and it is replaced after replace-after (docs/operating/scaling.md)"
      - alert: AnnulusDiskNearlyFull
        expr: annulus_disk_level > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "disk nearly full. 1: writes are slowed; 2: new data is refused, deletes work"
          description: "add disk space or a node (docs/operating/troubleshooting.md)"
      - alert: AnnulusCertificateEnds
        expr: annulus_certificate_expires_seconds < 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "the certificate in tls-cert ends; the log reminds of it 30, 7 and 1 days before"
          description: "replace both files, no restart is needed"
      - alert: AnnulusBackupTooOld
        expr: annulus_backup_age_seconds > 2 * 86400
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "the newest backup is too old, for backup-every of a day"
          description: "the log of the node with the least id says why"
      - alert: AnnulusBackupFailing
        expr: annulus_backup_failing == 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "backups, their retention or the archive fail on this node"
          description: "annulus status shows the error and what to do"
      - alert: AnnulusArchiveLagging
        expr: annulus_backup_archive_lag_seconds > 120
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "the archive lacks more than two minutes of writes, which would be lost with the cluster"
          description: "annulus status shows the error; if there is none, raise backup-rate"
      - alert: AnnulusClockWrong
        expr: annulus_clock_off_seconds != 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "the host's clock differs from those of other nodes: the node serves reads and refuses writes"
          description: "check time synchronization: chronyc tracking, timedatectl"
      - alert: AnnulusLogPoisoned
        expr: annulus_log_poisoned == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "a write to the commit log failed; the shard tries to reopen it"
          description: "if it persists, check the disk; remove the node with annulus replace"
      - alert: AnnulusBlocksDamaged
        expr: increase(annulus_corruptions_total[1h]) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "blocks fail their checksums"
          description: "nothing: they are rebuilt from other replicas, annulus_partitions_damaged shows the progress. Replace the disk soon"
      - alert: AnnulusReplicasDiffered
        expr: increase(annulus_repair_faults_total[1h]) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "replicas with the same writes differed, and were repaired"
          description: "check disk and memory for errors: annulus repair --scrub"
      - alert: AnnulusReplicaBehind
        expr: annulus_partitions_behind > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "this node lacks writes that others have, and does not catch up"
          description: "see its log; annulus_writes_lacked should fall"
      - alert: AnnulusReadsStale
        expr: annulus_as_of_lag_ms > 60000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "reads from one replica may be staler than that"
          description: "as above; or a node is unavailable"
      - alert: AnnulusHintsNearlyFull
        expr: annulus_hint_bytes > 0.8 * annulus_hint_bytes_max
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the space for hints is nearly used up"
          description: "nothing: unavailable nodes will catch up by comparison, which is slower"
      - alert: AnnulusWritesDelayed
        expr: rate(annulus_write_delay_nanos_total[5m]) > 1e8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "writes wait because compaction is behind"
          description: "reduce writes, or allow more compaction (docs/operating/tuning.md)"
      - alert: AnnulusWritesUncertain
        expr: rate(annulus_errors_may_be_applied_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "writes ended without replies from enough replicas"
          description: "find slow or unavailable nodes: annulus status"
      - alert: AnnulusLogLinesLost
        expr: increase(annulus_log_lines_lost_total[1h]) > 0
        for: 0m
        labels: { severity: info }
        annotations:
          summary: "the log is not read, or its disk is full"
          description: "check the log collector (docs/operating/monitoring.md)"
      - alert: AnnulusOverloaded
        expr: rate(annulus_refused_busy_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "overload"
          description: "annulus_scale_wanted is the number of missing nodes (docs/operating/scaling.md)"
