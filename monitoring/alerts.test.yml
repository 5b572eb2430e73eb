# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
# A real server evaluates out of step with its scrapes, and a range then holds one sample less.
evaluation_interval: 13s

tests:
  - name: a healthy cluster wakes nobody
    interval: 15s
    input_series:
      - series: 'plinth_commit_batches_total{instance="proxy", service="commit-proxy-1", node="node-1"}'
        values: 0+30x240
      - series: 'plinth_transactions_limit_per_second{instance="proxy", service="commit-proxy-1", node="node-1"}'
        values: -1x240
      - series: 'plinth_transactions_limit_per_second{instance="standby", service="commit-proxy-1", node="node-2"}'
        values: 0x240
      - series: 'plinth_commit_batches_total{instance="standby", service="commit-proxy-1", node="node-2"}'
        values: 0x240
      - series: 'plinth_coordinator_appointments_total{instance="coordinator"}'
        values: 1x120 2x120
      - series: 'plinth_coordinator_backoff_milliseconds{instance="coordinator"}'
        values: 0x240
      - series: 'plinth_storage_durable_lag_versions{instance="storage"}'
        values: 5000000x240
      - series: 'plinth_cluster_finding{kind="none"}'
        values: 0x240
      - series: 'up{job="plinth", instance="storage"}'
        values: 1x240
    alert_rule_test:
      - {eval_time: 50m, alertname: PlinthDown}
      - {eval_time: 50m, alertname: PlinthCritical}
      - {eval_time: 50m, alertname: PlinthDegraded}
      - {eval_time: 50m, alertname: PlinthEpochsFail}
      - {eval_time: 50m, alertname: PlinthProcessDown}
      - {eval_time: 50m, alertname: PlinthRecoversOften}
      - {eval_time: 50m, alertname: PlinthTransactionsLimited}
      - {eval_time: 50m, alertname: PlinthStorageLags}

  - name: a recovery of some seconds is no outage, a proxy that is gone for minutes is
    interval: 15s
    input_series:
      - series: 'plinth_commit_batches_total{instance="proxy"}'
        values: 0+30x20 600x2 0+30x20 _x40
    alert_rule_test:
      - {eval_time: 5m45s, alertname: PlinthDown}
      - {eval_time: 9m, alertname: PlinthDown}
      - eval_time: 18m
        alertname: PlinthDown
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: The cluster accepts no commits.
              description: '`plinth status` shows the cause and what to do.'

  - name: a proxy that commits under a limit is told from one that stands by
    interval: 15s
    input_series:
      - series: 'plinth_commit_batches_total{instance="proxy"}'
        values: 0+30x100
      - series: 'plinth_transactions_limit_per_second{instance="proxy"}'
        values: 250x100
    alert_rule_test:
      - eval_time: 20m
        alertname: PlinthTransactionsLimited
        exp_alerts:
          - exp_labels: {severity: ticket, instance: proxy}
            exp_annotations:
              summary: Only 250 transactions per second may begin.
              description: A storage or log can't keep up. `plinth status` names it.

  - name: a damaged replica, even if it was rebuilt at once
    interval: 15s
    input_series:
      - series: 'plinth_check_damaged_replicas{kind="differs"}'
        values: 0 1 0x100
    alert_rule_test:
      - eval_time: 10m
        alertname: PlinthReplicaDamaged
        exp_alerts:
          - exp_labels: {severity: page, kind: differs}
            exp_annotations:
              summary: 'The replica check found damage: differs.'
              description: '`/v1/check` names the replica. Check its hardware, and see docs/operate/disks.md.'
      - eval_time: 20m
        alertname: PlinthReplicaDamaged

  - name: requests that fail, by the gateways' users and not by probes
    interval: 15s
    input_series:
      - series: 'plinth_http_requests_total{service="gateway-1", route="/v1/keys", status="200"}'
        values: 0+90x100
      - series: 'plinth_http_requests_total{service="gateway-1", route="/v1/transactions", status="503"}'
        values: 0+10x100
      - series: 'plinth_http_requests_total{service="gateway-1", route="/readyz", status="503"}'
        values: 0+900x100
    alert_rule_test:
      - eval_time: 20m
        alertname: PlinthRequestsFail
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: 10% of the requests for keys and transactions fail.
              description: See `plinth status` and the gateways' logs.

  - name: commits with an unknown result are failures, and conflicts are not
    interval: 15s
    input_series:
      - series: 'plinth_http_requests_total{service="gateway-1", route="/v1/keys", status="200"}'
        values: 0+40x100
      - series: 'plinth_http_requests_total{service="gateway-1", route="/v1/keys", status="409"}'
        values: 0+50x100
      - series: 'plinth_http_requests_total{service="gateway-1", route="/v1/keys", status="503"}'
        values: 0+10x100
      - series: 'plinth_http_unknown_commits_total{service="gateway-1", route="/v1/keys"}'
        values: 0+20x100
    alert_rule_test:
      - eval_time: 20m
        alertname: PlinthRequestsFail
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: 30% of the requests for keys and transactions fail.
              description: See `plinth status` and the gateways' logs.

  - name: certificates raise one alert per node, 30 days ahead and when refused
    interval: 1m
    input_series:
      # 30 days and one hour after the start.
      - series: 'plinth_tls_certificate_expiry_timestamp_seconds{node="node-1", service="log-1"}'
        values: 2595600x180
      - series: 'plinth_tls_certificate_expiry_timestamp_seconds{node="node-1", service="gateway-1"}'
        values: 2595600x180
      - series: 'plinth_tls_certificate_refused{node="node-1", service="log-1"}'
        values: 0 1 0x8 1x10
    alert_rule_test:
      - {eval_time: 110m, alertname: PlinthCertificateExpires}
      - eval_time: 130m
        alertname: PlinthCertificateExpires
        exp_alerts:
          - exp_labels: {severity: ticket, node: node-1}
            exp_annotations:
              summary: The certificate of node-1 expires within 30 days.
              description: '`plinth status` shows the date. Renew it with `plinth certs renew` or your own authority.'
      - {eval_time: 7m, alertname: PlinthCertificateRefused}
      - eval_time: 20m
        alertname: PlinthCertificateRefused
        exp_alerts:
          - exp_labels: {severity: ticket, node: node-1}
            exp_annotations:
              summary: node-1 refused its new certificate and would fail to restart.
              description: '`plinth status` shows the cause and the remedy.'

  - name: a lost node is one ticket however many gateways report it, and a lost majority is a page
    interval: 15s
    input_series:
      - series: 'plinth_cluster_finding{node="node-1", kind="node_down", level="warning", subject="node-3"}'
        values: 1x40 stale
      - series: 'plinth_cluster_finding{node="node-2", kind="node_down", level="warning", subject="node-3"}'
        values: 1x40 stale
      - series: 'plinth_cluster_finding{node="node-1", kind="no_quorum", level="critical", subject="node-2"}'
        values: _x41 1x20
    alert_rule_test:
      - {eval_time: 4m, alertname: PlinthDegraded}
      - {eval_time: 6m, alertname: PlinthCritical}
      - eval_time: 6m
        alertname: PlinthDegraded
        exp_alerts:
          - exp_labels: {severity: ticket, kind: node_down, subject: node-3}
            exp_annotations:
              summary: 'node-3: node_down'
              description: '`plinth status` shows the cause, its effect and what to do.'
      - eval_time: 12m
        alertname: PlinthCritical
        exp_alerts:
          - exp_labels: {severity: page, kind: no_quorum, subject: node-2}
            exp_annotations:
              summary: 'node-2: no_quorum'
              description: '`plinth status` shows the cause, its effect and what to do.'

  - name: a backup that falls behind is reported, and one that is off is not
    interval: 15s
    input_series:
      - series: 'plinth_backup_behind_seconds{instance="gateway"}'
        values: -1x20 2x20 15+15x20
    alert_rule_test:
      - {eval_time: 4m, alertname: PlinthBackupBehind}
      - {eval_time: 10m, alertname: PlinthBackupBehind}
      - eval_time: 13m26s
        alertname: PlinthBackupBehind
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: The newest restorable point is 3m 0s old.
              description: '`plinth backup status` shows the cause.'

  - name: a standby that falls behind is reported once, and a primary is not
    interval: 15s
    input_series:
      - series: 'plinth_standby_behind_seconds{instance="gateway"}'
        values: -1x20 2x20 15+15x60
      # A gateway that is cut off keeps an old reading.
      - series: 'plinth_standby_behind_seconds{instance="cut-off"}'
        values: -1x20 100+15x80
      - series: 'plinth_cluster_finding{kind="standby_behind", level="warning", subject="cluster"}'
        values: _x45 1x55
    alert_rule_test:
      - {eval_time: 4m, alertname: PlinthStandbyBehind}
      - {eval_time: 10m, alertname: PlinthStandbyBehind}
      - eval_time: 13m26s
        alertname: PlinthStandbyBehind
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: The standby is 3m 0s behind its primary.
              description: Run `plinth status` at both clusters. If the primary is lost, see docs/operate/standby.md.
      - {eval_time: 24m, alertname: PlinthDegraded}

  - name: a healthy standby that refuses its clients wakes nobody, nor does its promotion
    interval: 15s
    input_series:
      - series: 'plinth_standby_behind_seconds{instance="gateway"}'
        values: 2x79 -1x80
      - series: 'plinth_backup_behind_seconds{instance="gateway"}'
        values: -1x79 2x80
      - series: 'plinth_cluster_available{instance="gateway"}'
        values: 1x160
      - series: 'plinth_cluster_finding{kind="none"}'
        values: 0x160
      - series: 'plinth_http_requests_total{instance="gateway", service="gateway-1", route="/v1/keys", status="503"}'
        values: 0+1500x79 120000x80
      - series: 'plinth_http_requests_total{instance="gateway", service="gateway-1", route="/v1/keys", status="200"}'
        values: 0x79 15+15x80
    promql_expr_test:
      - {eval_time: 40m, expr: 'count_over_time(ALERTS{alertstate="firing"}[40m])'}

  - name: the failing requests of a primary are reported beside a standby
    interval: 15s
    input_series:
      - series: 'plinth_standby_behind_seconds{instance="primary"}'
        values: -1x40
      - series: 'plinth_standby_behind_seconds{instance="standby"}'
        values: 2x40
      - series: 'plinth_http_requests_total{instance="primary", service="gateway-1", route="/v1/keys", status="503"}'
        values: 0+15x40
    alert_rule_test:
      - eval_time: 10m
        alertname: PlinthRequestsFail
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: 100% of the requests for keys and transactions fail.
              description: See `plinth status` and the gateways' logs.

  # From here on, the tests use Prometheus' default scrape interval.
  - name: scraped once a minute, neither a recovery nor a single bad sample fires any alert
    interval: 1m
    input_series:
      # The first proxy exits, and its successor is first scraped a minute later.
      - series: 'plinth_commit_batches_total{instance="first"}'
        values: 600+600x19 stale
      - series: 'plinth_commit_batches_total{instance="second"}'
        values: _x21 300+600x39
      - series: 'plinth_commit_batches_total{instance="standby"}'
        values: 0x60
      - series: 'plinth_transactions_limit_per_second{instance="second"}'
        values: _x21 -1x9 250 -1x29
      - series: 'plinth_transactions_limit_per_second{instance="standby"}'
        values: 0x60
      - series: 'plinth_cluster_finding{kind="no_quorum", level="critical", subject="node-2"}'
        values: _x20 1 stale
      - series: 'plinth_cluster_finding{kind="node_down", level="warning", subject="node-2"}'
        values: _x20 1 stale
      - series: 'plinth_cluster_format_level{instance="gateway"}'
        values: 11x60
      - series: 'plinth_coordinator_appointments_total{instance="coordinator"}'
        values: 1x19 8x40
      - series: 'plinth_coordinator_planned_appointments_total{instance="coordinator"}'
        values: 0x19 6x40
      - series: 'plinth_coordinator_backoff_milliseconds{instance="coordinator"}'
        values: 0x19 200 0x39
      - series: 'plinth_storage_config_damaged{instance="storage"}'
        values: 0x19 1 0x39
      - series: 'plinth_storage_durable_lag_versions{instance="storage"}'
        values: 5000000x19 105000000 5000000x39
      - series: 'plinth_backup_behind_seconds{instance="gateway"}'
        values: 2x19 70 2x39
      - series: 'plinth_standby_behind_seconds{instance="standby"}'
        values: 2x19 70 2x39
      - series: 'plinth_http_requests_total{service="gateway-1", route="/v1/keys", status="200"}'
        values: 0+6000x60
      - series: 'plinth_http_requests_total{service="gateway-1", route="/v1/keys", status="503"}'
        values: 0x19 100x40
      - series: 'plinth_log_fsync_seconds_bucket{le="0.01"}'
        values: 0+600x60
      - series: 'plinth_log_fsync_seconds_bucket{le="+Inf"}'
        values: 0+600x60
      - series: 'up{job="plinth", instance="storage"}'
        values: 1x19 0 1x39
    promql_expr_test:
      - {eval_time: 1h, expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])'}

  - name: scraped once a minute, an idle cluster that commits nothing is not down
    interval: 1m
    input_series:
      - series: 'plinth_commit_batches_total{instance="proxy"}'
        values: 2x20
      - series: 'plinth_cluster_available{instance="gateway"}'
        values: 1x20
    promql_expr_test:
      - {eval_time: 20m, expr: 'count_over_time(ALERTS{alertstate="firing"}[20m])'}

  - name: scraped once a minute, a proxy that stops committing is an outage within four minutes
    interval: 1m
    input_series:
      - series: 'plinth_cluster_available{instance="gateway"}'
        values: 1x10 0x9
      - series: 'plinth_commit_batches_total{instance="proxy"}'
        values: 600+600x10 6600x9
      - series: 'plinth_commit_batches_total{instance="standby"}'
        values: 0x20
    promql_expr_test:
      - eval_time: 14m
        expr: group by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="PlinthDown"}', value: 1}

  - name: scraped once a minute, a proxy that exits without a successor is an outage within three minutes
    interval: 1m
    input_series:
      - series: 'plinth_commit_batches_total{instance="proxy"}'
        values: 600+600x10 stale
      - series: 'plinth_commit_batches_total{instance="standby"}'
        values: 0x20
    promql_expr_test:
      - eval_time: 13m
        expr: group by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="PlinthDown"}', value: 1}

  - name: scraped once a minute, every lasting fault fires its alert
    interval: 1m
    input_series:
      - series: 'plinth_commit_batches_total{instance="proxy"}'
        values: 600+600x30
      - series: 'plinth_transactions_limit_per_second{instance="proxy"}'
        values: 250x30
      - series: 'plinth_cluster_finding{kind="no_quorum", level="critical", subject="node-2"}'
        values: 1x30
      - series: 'plinth_cluster_finding{kind="disk_full", level="warning", subject="node-1"}'
        values: 1x30
      - series: 'plinth_http_requests_total{service="gateway-1", route="/v1/keys", status="503"}'
        values: 0+60x30
      - series: 'plinth_coordinator_backoff_milliseconds'
        values: 200x30
      - series: 'plinth_coordinator_appointments_total'
        values: 0+1x30
      - series: 'plinth_storage_config_damaged'
        values: 1x30
      - series: 'plinth_check_damaged_replicas{kind="differs"}'
        values: 1x30
      - series: 'up{job="plinth"}'
        values: 0x30
      - series: 'plinth_storage_durable_lag_versions'
        values: 90000000x30
      - series: 'plinth_log_fsync_seconds_bucket{le="0.1"}'
        values: 0x30
      - series: 'plinth_log_fsync_seconds_bucket{le="1"}'
        values: 0+60x30
      - series: 'plinth_log_fsync_seconds_bucket{le="+Inf"}'
        values: 0+60x30
      - series: 'plinth_backup_behind_seconds'
        values: 90+60x30
      - series: 'plinth_standby_behind_seconds{instance="standby"}'
        values: 90+60x30
    promql_expr_test:
      - eval_time: 20m
        expr: group by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="PlinthBackupBehind"}', value: 1}
          - {labels: '{alertname="PlinthConfigurationDamaged"}', value: 1}
          - {labels: '{alertname="PlinthCritical"}', value: 1}
          - {labels: '{alertname="PlinthDegraded"}', value: 1}
          - {labels: '{alertname="PlinthEpochsFail"}', value: 1}
          - {labels: '{alertname="PlinthLogDiskSlow"}', value: 1}
          - {labels: '{alertname="PlinthProcessDown"}', value: 1}
          - {labels: '{alertname="PlinthRecoversOften"}', value: 1}
          - {labels: '{alertname="PlinthReplicaDamaged"}', value: 1}
          - {labels: '{alertname="PlinthRequestsFail"}', value: 1}
          - {labels: '{alertname="PlinthStandbyBehind"}', value: 1}
          - {labels: '{alertname="PlinthStorageLags"}', value: 1}
          - {labels: '{alertname="PlinthTransactionsLimited"}', value: 1}

  - name: slow puts are reported, but neither fast reads nor waits for locks
    interval: 1m
    input_series:
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/kv/put", le="0.25"}'
        values: 0+950x20
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/kv/put", le="0.5"}'
        values: 0+1000x20
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/kv/put", le="+Inf"}'
        values: 0+1000x20
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/kv/range", le="0.25"}'
        values: 0+995x20
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/kv/range", le="0.5"}'
        values: 0+1000x20
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/kv/range", le="+Inf"}'
        values: 0+1000x20
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/lock/lock", le="0.25"}'
        values: 0+0x20
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/lock/lock", le="0.5"}'
        values: 0+1000x20
      - series: 'plinth_http_request_seconds_bucket{service="gateway-1", node="node-1", method="POST", route="/v3/lock/lock", le="+Inf"}'
        values: 0+1000x20
    alert_rule_test:
      - {eval_time: 9m, alertname: PlinthRequestsSlow}
      - eval_time: 15m
        alertname: PlinthRequestsSlow
        exp_alerts:
          - exp_labels: {severity: ticket, node: node-1, method: POST, route: /v3/kv/put}
            exp_annotations:
              summary: One in a hundred POST /v3/kv/put at node-1 takes over 250 ms.
              description: docs/operate/troubleshooting.md shows how to find the slow requests and their cause.

  - name: lasting stalls are reported, but not one burst
    interval: 1m
    input_series:
      - series: 'plinth_storage_stalled_milliseconds_total{service="storage-1", node="node-1"}'
        values: 0+15000x20
      - series: 'plinth_storage_stalled_milliseconds_total{service="storage-1", node="node-2"}'
        values: 0x12 60000x8
    alert_rule_test:
      - {eval_time: 9m, alertname: PlinthStorageStalls}
      - eval_time: 15m
        alertname: PlinthStorageStalls
        exp_alerts:
          - exp_labels: {severity: ticket, service: storage-1, node: node-1}
            exp_annotations:
              summary: storage-1 on node-1 waits for RocksDB 25% of the time.
              description: Flushes and compactions cannot keep up. Use a faster disk, or add nodes.

  - name: a low disk is reported once for all its services
    interval: 1m
    input_series:
      - series: 'plinth_disk_free_bytes{service="log-1", node="node-1"}'
        values: 160x20 140x20
      - series: 'plinth_disk_reserve_bytes{service="log-1", node="node-1"}'
        values: 100x41
      - series: 'plinth_disk_size_bytes{service="log-1", node="node-1"}'
        values: 1000x41
      - series: 'plinth_disk_free_bytes{service="storage-1", node="node-1"}'
        values: 160x20 140x20
      - series: 'plinth_disk_reserve_bytes{service="storage-1", node="node-1"}'
        values: 100x41
      - series: 'plinth_disk_size_bytes{service="storage-1", node="node-1"}'
        values: 1000x41
    alert_rule_test:
      - {eval_time: 20m, alertname: PlinthDiskLow}
      - eval_time: 35m
        alertname: PlinthDiskLow
        exp_alerts:
          - exp_labels: {severity: page, node: node-1}
            exp_annotations:
              summary: Less than 5% of a disk of node-1 is left above its reserve.
              description: Delete keys, enlarge the disk, or add nodes. `plinth du` shows what takes the space.

  - name: fast growth is reported across a restart, but slow growth is not
    interval: 1m
    input_series:
      - series: 'plinth_disk_free_bytes{instance="old", node="node-1"}'
        values: 1000-4x25 stale
      - series: 'plinth_disk_reserve_bytes{instance="old", node="node-1"}'
        values: 100x25 stale
      - series: 'plinth_disk_free_bytes{instance="new", node="node-1"}'
        values: _x28 888-4x20
      - series: 'plinth_disk_reserve_bytes{instance="new", node="node-1"}'
        values: _x28 100x20
      - series: 'plinth_disk_free_bytes{instance="other", node="node-2"}'
        values: 1000-1x50
      - series: 'plinth_disk_reserve_bytes{instance="other", node="node-2"}'
        values: 100x50
    alert_rule_test:
      - {eval_time: 20m, alertname: PlinthDiskFillsUp}
      - eval_time: 40m
        alertname: PlinthDiskFillsUp
        exp_alerts:
          - exp_labels: {severity: ticket, node: node-1}
            exp_annotations:
              summary: At the last hour's rate, a disk of node-1 is full within four hours.
              description: Delete keys, enlarge the disk, or add nodes. `plinth du` shows what takes the space.

  - name: a gateway runs out of connections
    interval: 1m
    input_series:
      - series: 'plinth_gateway_connections{node="node-1", api="etcd"}'
        values: 80x10 95x10
      - series: 'plinth_gateway_connections_limit{node="node-1", api="etcd"}'
        values: 100x21
      - series: 'plinth_gateway_watches{node="node-1", api="etcd"}'
        values: 5x21
      - series: 'plinth_gateway_watches_limit{node="node-1", api="etcd"}'
        values: 100x21
    alert_rule_test:
      - {eval_time: 10m, alertname: PlinthGatewayNearLimit}
      - eval_time: 20m
        alertname: PlinthGatewayNearLimit
        exp_alerts:
          - exp_labels: {severity: ticket, node: node-1, api: etcd}
            exp_annotations:
              summary: The etcd API of node-1 uses over 90% of its connections or watches.
              description: Spread the clients over more gateways, or raise the limit as docs/reference/limits.md describes.

  - name: a user reaches its quota, and two gateways report it
    interval: 1m
    input_series:
      - series: 'plinth_cluster_finding{node="node-1", kind="quota_reached", level="warning", subject="cluster"}'
        values: _x10 1x10
      - series: 'plinth_cluster_finding{node="node-2", kind="quota_reached", level="warning", subject="cluster"}'
        values: _x10 1x10
    alert_rule_test:
      - {eval_time: 11m, alertname: PlinthQuotaReached}
      - {eval_time: 20m, alertname: PlinthDegraded}
      - eval_time: 13m
        alertname: PlinthQuotaReached
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: A user has reached its storage quota, and cannot add keys.
              description: '`plinth users usage` shows who is full, and `plinth users limit` raises a quota.'

  - name: a gateway runs out of watches
    interval: 1m
    input_series:
      - series: 'plinth_gateway_connections{node="node-1", api="etcd"}'
        values: 5x21
      - series: 'plinth_gateway_connections_limit{node="node-1", api="etcd"}'
        values: 100x21
      - series: 'plinth_gateway_watches{node="node-1", api="etcd"}'
        values: 80x10 95x10
      - series: 'plinth_gateway_watches_limit{node="node-1", api="etcd"}'
        values: 100x21
    alert_rule_test:
      - {eval_time: 10m, alertname: PlinthGatewayNearLimit}
      - eval_time: 20m
        alertname: PlinthGatewayNearLimit
        exp_alerts:
          - exp_labels: {severity: ticket, node: node-1, api: etcd}
            exp_annotations:
              summary: The etcd API of node-1 uses over 90% of its connections or watches.
              description: Spread the clients over more gateways, or raise the limit as docs/reference/limits.md describes.

  # The remaining tests scrape whole nodes, of several clusters.
  - name: a healthy cluster hides no fault of another, and is not blamed for any
    interval: 1m
    input_series:
      - {series: 'plinth_cluster_available{plinth_cluster="bad"}', values: 0x14}
      - {series: 'plinth_cluster_available{plinth_cluster="good"}', values: 1x14}
      - {series: 'plinth_backup_behind_seconds{plinth_cluster="bad"}', values: 90x14}
      - {series: 'plinth_backup_behind_seconds{plinth_cluster="good"}', values: 2x14}
      - {series: 'plinth_coordinator_appointments_total{plinth_cluster="bad"}', values: 0+1x14}
      - {series: 'plinth_coordinator_appointments_total{plinth_cluster="good"}', values: 0+1x14}
      - {series: 'plinth_coordinator_planned_appointments_total{plinth_cluster="good"}', values: 0+1x14}
      - {series: 'plinth_coordinator_backoff_milliseconds{plinth_cluster="bad"}', values: 200x14}
      - {series: 'plinth_coordinator_backoff_milliseconds{plinth_cluster="good"}', values: 0x14}
      - {series: 'plinth_cluster_finding{plinth_cluster="bad", level="critical"}', values: 1x14}
      - {series: 'plinth_http_requests_total{plinth_cluster="bad", service="gateway-1", route="/v1/keys", status="503"}', values: 0+60x14}
      - {series: 'plinth_http_requests_total{plinth_cluster="good", service="gateway-1", route="/v1/keys", status="200"}', values: 0+6000x14}
      - {series: 'plinth_disk_free_bytes{plinth_cluster="bad", node="node-1"}', values: 110x14}
      - {series: 'plinth_disk_free_bytes{plinth_cluster="good", node="node-1"}', values: 900x14}
      - {series: 'plinth_disk_reserve_bytes{plinth_cluster="bad", node="node-1"}', values: 100x14}
      - {series: 'plinth_disk_reserve_bytes{plinth_cluster="good", node="node-1"}', values: 100x14}
      - {series: 'plinth_disk_size_bytes{plinth_cluster="bad", node="node-1"}', values: 1000x14}
      - {series: 'plinth_disk_size_bytes{plinth_cluster="good", node="node-1"}', values: 1000x14}
    promql_expr_test:
      - eval_time: 14m
        expr: group by (alertname, plinth_cluster) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="PlinthBackupBehind", plinth_cluster="bad"}', value: 1}
          - {labels: '{alertname="PlinthCritical", plinth_cluster="bad"}', value: 1}
          - {labels: '{alertname="PlinthDiskLow", plinth_cluster="bad"}', value: 1}
          - {labels: '{alertname="PlinthDown", plinth_cluster="bad"}', value: 1}
          - {labels: '{alertname="PlinthEpochsFail", plinth_cluster="bad"}', value: 1}
          - {labels: '{alertname="PlinthRecoversOften", plinth_cluster="bad"}', value: 1}
          - {labels: '{alertname="PlinthRequestsFail", plinth_cluster="bad"}', value: 1}

  - name: a cluster without any node is down, unless it was replaced or is no longer a target
    interval: 1m
    input_series:
      - {series: 'up{job="plinth", instance="a", plinth_cluster="named"}', values: 0x10}
      - {series: 'up{job="plinth", instance="b"}', values: 1x3 0x6}
      - {series: 'plinth_service_up{job="plinth", instance="b", plinth_cluster="lost", service="foreman-1"}', values: 1x3 stale}
      - {series: 'up{job="plinth", instance="c"}', values: 1x10}
      - {series: 'plinth_service_up{job="plinth", instance="c", plinth_cluster="replaced", service="foreman-1"}', values: 1x3 stale}
      - {series: 'plinth_service_up{job="plinth", instance="c", plinth_cluster="new", service="foreman-1"}', values: _x4 1x6}
      - {series: 'plinth_cluster_available{job="plinth", instance="c", plinth_cluster="new"}', values: _x4 1x6}
      - {series: 'up{job="plinth", instance="d"}', values: 1x3 stale}
      - {series: 'plinth_service_up{job="plinth", instance="d", plinth_cluster="removed", service="foreman-1"}', values: 1x3 stale}
    promql_expr_test:
      - eval_time: 10m
        expr: group by (plinth_cluster) (ALERTS{alertname="PlinthDown", alertstate="firing"})
        exp_samples:
          - {labels: '{plinth_cluster="lost"}', value: 1}
          - {labels: '{plinth_cluster="named"}', value: 1}

  - name: the services of one node are told apart
    interval: 1m
    input_series:
      - {series: 'plinth_service_up{instance="a:4500", service="log-1"}', values: 0x12}
      - {series: 'plinth_service_up{instance="a:4500", service="director-1"}', values: 1x10 0 1}
      - {series: 'plinth_commit_batches_total{instance="a:4500", service="commit-proxy-1"}', values: 0+30x12}
      - {series: 'plinth_commit_batches_total{instance="a:4500", service="commit-proxy-2"}', values: 0x12}
      - {series: 'plinth_transactions_limit_per_second{instance="a:4500", service="commit-proxy-2"}', values: 0x12}
    alert_rule_test:
      - {eval_time: 12m, alertname: PlinthTransactionsLimited}
      - eval_time: 12m
        alertname: PlinthProcessDown
        exp_alerts:
          - exp_labels: {severity: ticket, instance: 'a:4500', service: log-1}
            exp_annotations:
              summary: log-1 at a:4500 does not answer.
              description: '`plinth layout` shows what runs there. Another failure may stop the cluster.'
