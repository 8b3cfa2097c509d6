# Alerts for clusters of consensusctl. The first three also work for etcd.
groups:
  - name: consensusctl
    rules:
      - alert: NodeDown
        expr: up{job=~"consensusctl.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: NoLeader
        expr: max by (job) (etcd_server_has_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "the cluster {{ $labels.job }} has no leader, so it refuses writes"
      - alert: ManyLeaderChanges
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "the leader of {{ $labels.job }} changed {{ $value | humanize }} times in 15 minutes: look for slow disks and links"
      - alert: SlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for an fsync"
      - alert: SlowLink
        expr: histogram_quantile(0.99, sum by (job, instance, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket[5m]))) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "a round trip from {{ $labels.instance }} to node {{ $labels.To }} takes {{ $value | humanizeDuration }}"
      - alert: NodeBehind
        expr: max by (job) (etcd_server_proposals_applied_total) - on (job) group_right () etcd_server_proposals_applied_total > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanize }} slots behind"
      - alert: NodeLied
        expr: max by (job) (consensusctl_convicted_nodes) > 0
        labels: { severity: critical }
        annotations:
          summary: "a node of {{ $labels.job }} provably lied: see `consensusctl evidence list`"
      - alert: ClusterNotHealthy
        expr: consensusctl_cluster_healthy == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the cluster of the supervisor at {{ $labels.instance }} is not healthy: `consensusctl status` says why"
