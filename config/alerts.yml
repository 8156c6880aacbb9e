# Alert rules for Prometheus: what docs/operations.md tells to watch. Each says in its summary what to do.
groups:
  - name: dynamis
    rules:
      - alert: DynamisMemberDown
        expr: dynamis_members_down > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} member(s): see to those nodes; others serve their keys"
      - alert: DynamisDiskNotWritable
        expr: dynamis_disk_writable == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} takes no writes: look at its disk and its log"
      - alert: DynamisDiskLosses
        expr: increase(dynamis_disk_losses_total[1h]) > 0 or increase(dynamis_records_damaged_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has lost or spoilt something; other nodes make it good. Replace it when that happens again"
      - alert: DynamisDataLost
        expr: dynamis_lost_slots > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value }} slot(s) whose data no replica can restore: put the data back if you have it, then run DYN.ACCEPTLOSS on any node"
      - alert: DynamisQuorumsMissed
        expr: rate(dynamis_quorums_missed_total[5m]) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Requests at {{ $labels.instance }} fail for want of replicas: look for members that are down, and for slow disks"
      - alert: DynamisNothingForgotten
        expr: dynamis_cluster_watermark_lag_seconds > 6 * 3600
        labels: { severity: warning }
        annotations:
          summary: "Deleted keys keep their place on disk: bring back the member that INFO of {{ $labels.instance }} names in cluster_watermark_held_by"
      - alert: DynamisClockWrong
        expr: dynamis_clocks_wrong > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A member's clock is wrong: INFO of {{ $labels.instance }} names it in clock_drift_node0; set it by NTP"
      - alert: DynamisWritesStall
        expr: rate(dynamis_write_stalled_seconds_total[5m]) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} cannot keep up with writes: a faster disk, more nodes, or fewer writes"
      - alert: DynamisDiskSlow
        expr: dynamis_fsync_last_seconds > 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} takes more than a second to force the log to it, and writes wait for that: see what else uses it"
      - alert: DynamisClientsNotReading
        expr: dynamis_clients_not_reading > 0 or increase(dynamis_slow_clients_disconnected_total[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Clients of {{ $labels.instance }} do not read what they are sent: its log names them"
      - alert: DynamisLargeValuesRefused
        expr: increase(dynamis_large_values_refused_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} had no memory for large values: raise cache-bytes, or ask for less at a time"
      - alert: DynamisCertificateExpires
        expr: dynamis_tls_certificate_left_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires soon: put a new one into the file that tls-cert-file names; no restart is needed"
