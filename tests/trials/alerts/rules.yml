# Alerts on the metrics of etcd's port, for the trial beside this file. They have the names and the meaning of etcd's own, so
# that the trial can take either file. It shortens every window and delay.
groups:
  - name: etcd
    rules:
      # A target is down, or some member keeps failing to reach another.
      - alert: etcdMembersDown
        expr: up{job="etcd"} == 0 or increase(etcd_network_peer_sent_failures_total[2m]) > 1
        for: 10m

      - alert: etcdInsufficientMembers
        expr: avg(up{job="etcd"}) <= 0.5
        for: 3m

      - alert: etcdNoLeader
        expr: etcd_server_has_leader < 1
        for: 1m

      # The server's faults, as a share of one method's calls at one member.
      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: >
          sum by (instance, grpc_method) (increase(grpc_server_handled_total{grpc_code=~"Unavailable|DeadlineExceeded|Internal"}[5m]))
          > 0.05 * sum by (instance, grpc_method) (increase(grpc_server_handled_total[5m]))
        for: 5m

      - alert: etcdHighFsyncDurations
        expr: histogram_quantile(0.99, sum by (instance, le) (increase(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m

      - alert: etcdHighCommitDurations
        expr: histogram_quantile(0.99, sum by (instance, le) (increase(etcd_disk_backend_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 10m

      - alert: etcdDatabaseQuotaLowSpace
        expr: etcd_mvcc_db_total_size_in_bytes > 0.95 * etcd_server_quota_backend_bytes
        for: 10m
