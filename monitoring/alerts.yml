# `page` needs an operator now; `ticket` can wait until the morning.
#
# The rules work with scrape intervals up to one minute, Prometheus' default. So a range spans at least four minutes, and
# `for` is longer than one minute, or a single sample would be enough to fire.
#
# Each rule keeps the label `plinth_cluster`. Its value is the target's, or else the cluster's id.
groups:
  - name: plinth
    rules:
      - alert: PlinthDown
        # An idle cluster may commit nothing, so a gateway's successful probe is evidence enough. A proxy counts as working
        # unless its last two samples are equal, so one that a recovery has just started counts from its first sample.
        #
        # A cluster whose nodes are all down exports nothing. It is then known by its targets' label, or for a day as the
        # last cluster that was seen at a target.
        expr: |
          (
            group by (plinth_cluster) (
              plinth_cluster_available
                or up{job="plinth", plinth_cluster!=""}
                or (
                  topk by (job, instance) (1, max_over_time(timestamp(plinth_service_up{service=~"foreman-.*"})[1d:1m]))
                    and on (job, instance) up
                )
            ) or on () vector(1)
          ) unless on (plinth_cluster) (
            plinth_cluster_available == 1
              or (plinth_commit_batches_total > 0 unless irate(plinth_commit_batches_total[5m]) == 0)
          )
        for: 90s
        labels: {severity: page}
        annotations:
          summary: The cluster accepts no commits.
          description: '`plinth status` shows the cause and what to do.'

      # The next two alerts report the findings of `plinth status`, as the gateways export them.
      - alert: PlinthCritical
        expr: max by (plinth_cluster, kind, subject) (plinth_cluster_finding{level="critical"}) > 0
        for: 90s
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.subject }}: {{ $labels.kind }}'
          description: '`plinth status` shows the cause, its effect and what to do.'

      - alert: PlinthDegraded
        expr: max by (plinth_cluster, kind, subject) (plinth_cluster_finding{level="warning", kind!~"overloaded|certificate|backup_behind|standby_behind|quota_reached"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.subject }}: {{ $labels.kind }}'
          description: '`plinth status` shows the cause, its effect and what to do.'

      - alert: PlinthRequestsFail
        # A standby refuses most requests by design, and those stay in the range after its promotion.
        # A write with an idempotency key fails with 409, so it has a counter of its own.
        expr: |
          sum by (plinth_cluster) (
            (
              rate(plinth_http_requests_total{service=~"gateway-.*", route=~"/v1/(keys|transactions).*|/v3/kv/.*", status=~"5.."}[5m])
                or rate(plinth_http_unknown_commits_total{service=~"gateway-.*", route=~"/v1/(keys|transactions).*"}[5m])
            ) unless on (plinth_cluster, instance) max_over_time(plinth_standby_behind_seconds[5m]) >= 0
          ) / sum by (plinth_cluster) (rate(plinth_http_requests_total{service=~"gateway-.*", route=~"/v1/(keys|transactions).*|/v3/kv/.*"}[5m])) > 0.05
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the requests for keys and transactions fail.'
          description: See `plinth status` and the gateways' logs.

      - alert: PlinthEpochsFail
        expr: max by (plinth_cluster) (plinth_coordinator_backoff_milliseconds) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Epochs keep failing, so recoveries are being delayed.
          description: '`plinth status` and `/v1/recoveries` show the cause of each failure.'

      - alert: PlinthConfigurationDamaged
        expr: plinth_storage_config_damaged > 0 or plinth_coordinator_rejected_configurations > 0
        for: 90s
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.service }} on {{ $labels.node }} has an unusable configuration.'
          description: Its log names the reason. docs/internals/configuration.md says what to do.

      - alert: PlinthReplicaDamaged
        # The window bridges recoveries, and keeps the alert up after a quick rebuild.
        expr: max by (plinth_cluster, kind) (max_over_time(plinth_check_damaged_replicas[15m])) > 0
        labels: {severity: page}
        annotations:
          summary: 'The replica check found damage: {{ $labels.kind }}.'
          description: '`/v1/check` names the replica. Check its hardware, and see docs/operate/disks.md.'

      - alert: PlinthProcessDown
        expr: up{job="plinth"} == 0 or plinth_service_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ with $labels.service }}{{ . }} at {{ end }}{{ $labels.instance }} does not answer.'
          description: '`plinth layout` shows what runs there. Another failure may stop the cluster.'

      - alert: PlinthRecoversOften
        # A recovery takes commits away for a moment. Unless it was planned, it has a cause that can be removed.
        expr: |
          sum by (plinth_cluster) (increase(plinth_coordinator_appointments_total[30m])) - (
            sum by (plinth_cluster) (increase(plinth_coordinator_planned_appointments_total[30m]))
              or 0 * group by (plinth_cluster) (plinth_coordinator_appointments_total)
          ) > 5
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | humanize }} recoveries in half an hour.'
          description: '`/v1/recoveries` names the cause of each. Often a disk or a processor is too slow.'

      - alert: PlinthTransactionsLimited
        # A proxy that stands by has a limit of 0, and commits no batches.
        expr: |
          plinth_transactions_limit_per_second >= 0
            and on (plinth_cluster, instance, service) irate(plinth_commit_batches_total[5m]) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Only {{ $value | humanize }} transactions per second may begin.
          description: A storage or log can't keep up. `plinth status` names it.

      - alert: PlinthStorageLags
        # A million versions are a second.
        expr: plinth_storage_durable_lag_versions > 60e6
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.service }} on {{ $labels.node }} is more than a minute behind on disk.'
          description: Its disk is full or too slow. Logs keep the changes until it has them.

      - alert: PlinthLogDiskSlow
        expr: histogram_quantile(0.99, sum by (le, plinth_cluster, service, node) (rate(plinth_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.service }} on {{ $labels.node }} waits {{ $value | humanizeDuration }} for its disk.'
          description: Commits are slow unless a majority of the logs is faster and majority_commit is 1.

      - alert: PlinthRequestsSlow
        # Listings are left out, because their time grows with their size. etcd's Range is both a read and a listing,
        # and its RangeStream counts until the first message.
        expr: |
          histogram_quantile(0.99, sum by (le, plinth_cluster, node, method, route) (rate(plinth_http_request_seconds_bucket{
            service=~"gateway-.*", route=~"/v1/keys/.+|/v1/transactions(/{id}/commit)?|/v3/kv/(range|rangestream|put|txn|deleterange)"
          }[5m]))) > 0.25
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'One in a hundred {{ $labels.method }} {{ $labels.route }} at {{ $labels.node }} takes over 250 ms.'
          description: docs/operate/troubleshooting.md shows how to find the slow requests and their cause.

      - alert: PlinthStorageStalls
        expr: rate(plinth_storage_stalled_milliseconds_total[5m]) / 1000 > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.service }} on {{ $labels.node }} waits for RocksDB {{ $value | humanizePercentage }} of the time.'
          description: Flushes and compactions cannot keep up. Use a faster disk, or add nodes.

      - alert: PlinthDiskLow
        expr: min by (plinth_cluster, node) ((plinth_disk_free_bytes - plinth_disk_reserve_bytes) / plinth_disk_size_bytes) < 0.05
        for: 10m
        labels: {severity: page}
        annotations:
          summary: Less than 5% of a disk of {{ $labels.node }} is left above its reserve.
          description: Delete keys, enlarge the disk, or add nodes. `plinth du` shows what takes the space.

      - alert: PlinthDiskFillsUp
        # Series begin and end as services move. Combining them first keeps the trend.
        expr: |
          predict_linear((min by (plinth_cluster, node) (plinth_disk_free_bytes - plinth_disk_reserve_bytes))[1h:1m], 4 * 3600) < 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: At the last hour's rate, a disk of {{ $labels.node }} is full within four hours.
          description: Delete keys, enlarge the disk, or add nodes. `plinth du` shows what takes the space.

      - alert: PlinthGatewayNearLimit
        expr: |
          max by (plinth_cluster, node, api) (
            plinth_gateway_connections / plinth_gateway_connections_limit > 0.9
              or plinth_gateway_watches / plinth_gateway_watches_limit > 0.9
          )
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The {{ $labels.api }} API of {{ $labels.node }} uses over 90% of its connections or watches.
          description: Spread the clients over more gateways, or raise the limit as docs/reference/limits.md describes.

      - alert: PlinthQuotaReached
        expr: max by (plinth_cluster) (plinth_cluster_finding{kind="quota_reached"}) > 0
        for: 90s
        labels: {severity: ticket}
        annotations:
          summary: A user has reached its storage quota, and cannot add keys.
          description: '`plinth users usage` shows who is full, and `plinth users limit` raises a quota.'

      - alert: PlinthBackupBehind
        # Commits that are not uploaded leave a gap in the backup once they exceed history_hold_bytes.
        expr: min by (plinth_cluster) (plinth_backup_behind_seconds >= 0) > 60
        for: 90s
        labels: {severity: page}
        annotations:
          summary: The newest restorable point is {{ $value | humanizeDuration }} old.
          description: '`plinth backup status` shows the cause.'

      - alert: PlinthStandbyBehind
        # An idle primary keeps uploading, so the lag grows only during a load or a failure.
        expr: min by (plinth_cluster) (plinth_standby_behind_seconds >= 0) > 60
        for: 90s
        labels: {severity: page}
        annotations:
          summary: The standby is {{ $value | humanizeDuration }} behind its primary.
          description: Run `plinth status` at both clusters. If the primary is lost, see docs/operate/standby.md.

      - alert: PlinthCertificateExpires
        expr: min by (plinth_cluster, node) (plinth_tls_certificate_expiry_timestamp_seconds) - time() < 30 * 86400
        # By default cert-manager renews exactly 30 days ahead. Give it time to do so.
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: The certificate of {{ $labels.node }} expires within 30 days.
          description: '`plinth status` shows the date. Renew it with `plinth certs renew` or your own authority.'

      - alert: PlinthCertificateRefused
        expr: max by (plinth_cluster, node) (plinth_tls_certificate_refused) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.node }} refused its new certificate and would fail to restart.'
          description: '`plinth status` shows the cause and the remedy.'
