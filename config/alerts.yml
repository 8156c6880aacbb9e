# Prometheus alert rules for the conditions that docs/monitoring.md recommends monitoring. Each summary says what to do.
groups:
  - name: dynamis
    rules:
      # The number of nodes that report metrics, for each cluster seen in the last day. "up" would not do, because service
      # discovery drops dead targets. If other labels tell your clusters apart, add them to both lists.
      - record: cluster:dynamis:nodes_up
        expr: >-
          count by (job, namespace, app) (dynamis_members)
          or 0 * count by (job, namespace, app) (count_over_time(dynamis_members[1d]))
          or 0 * absent_over_time(dynamis_members[1d])
      - alert: DynamisAllNodesDown
        expr: cluster:dynamis:nodes_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node of the cluster reports metrics; start the nodes, or check that Prometheus can reach them"
      - alert: DynamisMemberDown
        expr: dynamis_members_down > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} node(s); check those nodes. Other nodes are serving their keys"
      - alert: DynamisDiskNotWritable
        expr: dynamis_disk_writable == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is refusing writes; check its disk and its log"
      # A node finds most losses at startup, before the first scrape, so increase() alone would miss them.
      - alert: DynamisDiskLosses
        expr: increase(dynamis_disk_losses_total[1h]) > 0 or increase(dynamis_records_damaged_total[1h]) > 0 or (dynamis_disk_losses_total + dynamis_records_damaged_total > 0 and dynamis_uptime_seconds < 3600)
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has lost or corrupted data, which is being restored from other nodes; replace the disk if this happens again"
      - alert: DynamisDataLost
        expr: dynamis_lost_slots > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value }} slot(s) whose data no replica can restore: put the data back if you have it, then run DYN.ACCEPTLOSS on any node"
      - alert: DynamisWritesAtRisk
        expr: dynamis_replies_before_fsync > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} replies before its writes are on disk, so a power failure can lose acknowledged writes; run CONFIG SET appendfsync always there, and remove appendfsync from its configuration"
      - alert: DynamisKeysAwaitNode
        expr: rate(dynamis_unsure_waits_total[2m]) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses keys whose latest writes only a missing node may have; start that node, or run CLUSTER FORGET if it is gone for good"
      - alert: DynamisQuorumsMissed
        expr: rate(dynamis_quorums_missed_total[5m]) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Requests at {{ $labels.instance }} are failing because too few replicas respond; check for nodes that are down and for slow disks"
      - alert: DynamisTransactionsUnisolated
        expr: increase(dynamis_transactions_unisolated_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Transactions at {{ $labels.instance }} ran without isolation because most home nodes of their keys were unreachable; check for nodes that are down"
      - alert: DynamisMemberForgotten
        expr: increase(dynamis_members_forgotten_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports that self-healing or CLUSTER FORGET has removed a node; find out why that node failed, and replace it"
      - alert: DynamisTooFewMembers
        expr: dynamis_members_missing > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The cluster of {{ $labels.instance }} lacks {{ $value }} node(s) to keep N copies; add them, or lower N with DYN.DATABASE"
      - alert: DynamisRingChangeBlocked
        expr: dynamis_ring_change_blocked > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A ring change cannot finish; DYN.RING CHANGE at {{ $labels.instance }} shows what it is waiting for"
      - alert: DynamisTombstonesPileUp
        expr: dynamis_tombstones_held_ratio > 0.1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Tombstones take more than a tenth of the disk or maxdisk of {{ $labels.instance }}; bring back, free the disk of, or remove the node that INFO names in cluster_watermark_held_by"
      # A cache evicts keys all the time, so silence this alert for it.
      - alert: DynamisKeysEvicted
        expr: increase(dynamis_evicted_keys_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is deleting keys to stay within maxdisk; unless the cluster is a cache, run CONFIG SET maxmemory-policy noeviction, and remove the policy from the configuration"
      - alert: DynamisDiskFilling
        expr: dynamis_disk_full_ratio > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has used more than 80% of its disk space; grow the disk, add nodes or delete data"
      - alert: DynamisNothingForgotten
        expr: dynamis_cluster_watermark_lag_seconds > 6 * 3600
        labels: { severity: warning }
        annotations:
          summary: >-
            Tombstones at {{ $labels.instance }} are not being garbage-collected; bring back, free the disk of, or remove
            {{ with printf "dynamis_member_awaited{instance='%s'} == 1" $labels.instance | query }}the node at {{ . | first | label "address" }}{{ else }}the node that INFO names in cluster_watermark_held_by{{ end }}
      - alert: DynamisClockWrong
        expr: dynamis_clocks_wrong > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node's clock is wrong; the INFO of {{ $labels.instance }} names the node in clock_drift_node0. Synchronize it with NTP"
      - alert: DynamisWritesStall
        expr: rate(dynamis_write_stalled_seconds_total[5m]) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} cannot keep up with writes; use a faster disk, add nodes or write less"
      - alert: DynamisDiskSlow
        expr: dynamis_fsync_last_seconds > 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "An fsync on {{ $labels.instance }} takes more than a second, which delays writes; check what else uses its disk"
      - alert: DynamisRegionBehind
        expr: dynamis_regions_behind_max_seconds > 60
        labels: { severity: warning }
        annotations:
          summary: "Another region may lack writes that {{ $labels.instance }} acknowledged more than a minute ago; DYN.REGIONS there shows each region's lag and round trip"
      - alert: DynamisRegionWithoutQuorum
        expr: dynamis_regions_broken_promises > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports that a region has too few nodes or copies for a database's kind; add a node where DYN.REGIONS shows only one, or choose the KIND again"
      - alert: DynamisClientsNotReading
        expr: dynamis_clients_not_reading > 0 or increase(dynamis_slow_clients_disconnected_total[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Clients of {{ $labels.instance }} are not reading their replies; its log names them"
      - alert: DynamisLargeValuesRefused
        expr: increase(dynamis_large_values_refused_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} ran out of memory for large values; raise cache-bytes, or request less data at a time"
      - alert: DynamisCertificateExpires
        expr: dynamis_tls_certificate_left_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or one of its issuers, expires soon; renew it in tls-cert-file, tls-client-cert-file or tls-ca-cert-file. No restart is needed"
      - alert: DynamisCertificateUnusable
        expr: dynamis_tls_files_unusable > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The certificate files of {{ $labels.instance }} are unusable; correct them as its log says, before the node restarts and loses its previous certificate"
      # The age is -1 until the first backup. Delete this rule if your data needs no backups.
      - alert: DynamisBackupMissing
        expr: dynamis_last_backup_age_seconds < 0 and dynamis_uptime_seconds > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The cluster of {{ $labels.instance }} has never had a complete backup; set up the dynamis-backup timer or CronJob, or check its log"
      - alert: DynamisBackupOld
        expr: dynamis_last_backup_age_seconds > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The last complete backup known to {{ $labels.instance }} is more than 26 hours old; check the log of the dynamis-backup service or CronJob, and run dynamis-server backup create"
      - alert: DynamisBackupBehind
        expr: dynamis_backup_overdue_seconds > 300
        labels: { severity: warning }
        annotations:
          summary: "The continuous backup of the cluster of {{ $labels.instance }} is more than 5 minutes behind; check the log of backup create --follow, or run DYN.BACKEDUP STOP if you have stopped it for good"
