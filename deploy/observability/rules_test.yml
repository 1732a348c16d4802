# Unit tests of rules.yml: "promtool test rules rules_test.yml". In each, nothing is
# wrong for ten minutes, and no alert is even pending. Then all its faults begin at once.
# The Go tests check that the processes export every series named here.
rule_files: [rules.yml]
evaluation_interval: 5m

tests:
  - name: findings begin, outlast a change of the leader, and resolve
    interval: 1m
    input_series:
      - {series: 'understudy_finding{cluster="main",instance="m1",code="MAP_UNAVAILABLE",planned="false",severity="critical"}', values: '0x10 1x11 stale'}
      - {series: 'understudy_finding{cluster="main",instance="m2",code="MAP_UNAVAILABLE",planned="false",severity="critical"}', values: '_x23 1x30 0x30'}
      - {series: 'understudy_finding{cluster="main",instance="m1",code="FAILOVER_UNAVAILABLE",planned="false",severity="at-risk"}', values: '0x10 1x11 stale'}
      - {series: 'understudy_finding{cluster="main",instance="m2",code="FAILOVER_UNAVAILABLE",planned="false",severity="at-risk"}', values: '_x23 1x30 0x30'}
      - {series: 'understudy_finding{cluster="main",instance="m1",code="NODE_DOWN",planned="false",severity="warning"}', values: '0x10 1x11 stale'}
      - {series: 'understudy_finding{cluster="main",instance="m2",code="NODE_DOWN",planned="false",severity="warning"}', values: '_x23 1x30 0x30'}
      - {series: 'understudy_finding{cluster="main",instance="m2",code="UPGRADE_PENDING",planned="false",severity="info"}', values: '1x90'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - {eval_time: 15m, expr: 'ALERTS{alertstate="firing"}'} # A single scrape during a failover fires nothing.
      - eval_time: 25m
        expr: ALERTS
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyCritical",alertstate="firing",cluster="main",code="MAP_UNAVAILABLE",severity="page"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyAtRisk",alertstate="firing",cluster="main",code="FAILOVER_UNAVAILABLE",severity="page"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyWarning",alertstate="firing",cluster="main",code="NODE_DOWN",severity="ticket"}'}
      - {eval_time: 1h, expr: ALERTS}
  - name: monitors report faults; m1 leads, m2 is behind
    interval: 1m
    input_series:
      - {series: 'understudy_is_leader{cluster="main",instance="m1"}', values: '1x310'}
      - {series: 'understudy_is_leader{cluster="main",instance="m2"}', values: '0x310'}
      - {series: 'understudy_finding{cluster="main",instance="m1",code="NODE_MAINTENANCE",planned="true",severity="warning"}', values: '0x10 1x300'}
      - {series: 'understudy_node_maintenance{cluster="main",instance="m1",node="app3"}', values: '0x10 1x300'}
      - {series: 'understudy_replication_lag_seconds{cluster="main",instance="m1",map="default",node="app3"}', values: '0x10 20x300'}
      - {series: 'understudy_registry_term{cluster="main",instance="m1"}', values: '1x10 2+1x300'}
      - {series: 'understudy_epoch{cluster="main",instance="m1",map="default"}', values: '1x10 2+1x300'}
      - {series: 'understudy_failovers_total{cluster="main",instance="m1",reason="planned",result="aborted"}', values: '0x10 1+1x300'}
      - {series: 'understudy_hook_events_total{cluster="main",instance="m1",hook="webhook",result="failed"}', values: '0x10 1+1x300'}
      - {series: 'understudy_requests_total{cluster="main",instance="m1",api="library"}', values: '0+95x310'}
      - {series: 'understudy_requests_failed_total{cluster="main",instance="m1",api="library"}', values: '0x10 5+5x300'}
      - {series: 'understudy_proxy_buffered_requests{cluster="main",instance="m1"}', values: '0x10 7x300'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - eval_time: 5h
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyRequestsFailing",alertstate="firing",cluster="main",severity="page"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyProxyBuffering",alertstate="firing",cluster="main",instance="m1",severity="page"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyMaintenanceForgotten",alertstate="firing",cluster="main",node="app3",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyElectionChurn",alertstate="firing",cluster="main",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyFailoverChurn",alertstate="firing",cluster="main",map="default",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudySwitchoverAborted",alertstate="firing",cluster="main",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyHookFailing",alertstate="firing",cluster="main",hook="webhook",instance="m1",severity="ticket"}'}
  - name: a local proxy fails all requests
    interval: 15s
    input_series:
      - {series: 'understudy_proxy_request_duration_seconds_count{cluster="main",job="understudy-proxies",instance="shop-host"}', values: '0+5x100'}
      - {series: 'understudy_proxy_requests_failed_total{cluster="main",job="understudy-proxies",instance="shop-host"}', values: '0x40 5+5x59'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - eval_time: 25m
        expr: ALERTS
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyProxyFailing",alertstate="firing",cluster="main",job="understudy-proxies",instance="shop-host",severity="page"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyRequestsFailing",alertstate="firing",cluster="main",severity="page"}'}
  - name: a local proxy fails only its few writes
    interval: 15s
    input_series:
      - {series: 'understudy_proxy_request_duration_seconds_count{cluster="main",job="understudy-proxies",instance="shop-host"}', values: '0+5000x100'}
      - {series: 'understudy_proxy_requests_failed_total{cluster="main",job="understudy-proxies",instance="shop-host"}', values: '0x40 1+1x59'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - eval_time: 25m
        expr: ALERTS
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyProxyFailing",alertstate="firing",cluster="main",job="understudy-proxies",instance="shop-host",severity="page"}'}
  - name: a local proxy is down
    interval: 15s
    input_series:
      - {series: 'up{cluster="main",job="understudy-proxies",instance="shop-host"}', values: '1x40 0x59'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - eval_time: 25m
        expr: ALERTS
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyProxyDown",alertstate="firing",cluster="main",job="understudy-proxies",instance="shop-host",severity="page"}'}
  - name: a node with two maps fails twice
    interval: 1m
    input_series:
      - {series: 'understudy_epoch{cluster="main",instance="m1",map="default"}', values: '1x10 2x10 3x300'}
      - {series: 'understudy_epoch{cluster="main",instance="m1",map="orders"}', values: '1x10 2x10 3x300'}
      - {series: 'understudy_is_primary{cluster="main",instance="app1",map="default"}', values: '1x310'}
      - {series: 'understudy_is_primary{cluster="main",instance="app1",map="orders"}', values: '1x310'}
      - {series: 'understudy_failovers_total{cluster="main",instance="m1",reason="primary-down",result="complete"}', values: '0x10 2x10 4x300'}
      - {series: 'understudy_standby_removals_total{cluster="main",instance="app1",reason="disconnected"}', values: '0x10 3x10 6x300'}
    promql_expr_test:
      - {eval_time: 30m, expr: ALERTS}
      - {eval_time: 1h, expr: ALERTS}
  - name: an operator has paused failover
    interval: 1m
    input_series:
      - {series: 'understudy_is_leader{cluster="main",instance="m1"}', values: '1x310'}
      - {series: 'understudy_finding{cluster="main",instance="m1",code="FAILOVER_PAUSED",planned="true",severity="at-risk"}', values: '0x10 1x300'}
      - {series: 'understudy_failover_paused{cluster="main",instance="m1"}', values: '0x10 1x300'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - eval_time: 2h
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyFailoverPaused",alertstate="firing",cluster="main",severity="ticket"}'}
  - name: certificates end; that of m1 in 14 days and an hour, that of app1 in an hour, and app2 has none
    interval: 1m
    input_series:
      - {series: 'understudy_certificate_expiry_timestamp_seconds{cluster="main",instance="m1"}', values: '1213200x310'}
      # app1 gets an old file. From its end on, Prometheus gets no answer.
      - {series: 'understudy_certificate_expiry_timestamp_seconds{cluster="main",instance="app1"}', values: '9999999x10 3600x49 stale'}
      - {series: 'understudy_certificate_expiry_timestamp_seconds{cluster="main",instance="app2"}', values: '0x310'}
      - {series: 'up{cluster="main",job="understudy-nodes",instance="app1"}', values: '1x60 0x250'}
      - {series: 'up{cluster="main",job="understudy-nodes",instance="app2"}', values: '1x310'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - eval_time: 55m
        expr: ALERTS
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyCertificateExpiring",alertstate="firing",cluster="main",instance="app1",severity="ticket"}'}
      - eval_time: 2h
        expr: ALERTS{alertname=~"UnderstudyCertificate.*"}
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyCertificateExpiring",alertstate="firing",cluster="main",instance="m1",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyCertificateExpired",alertstate="firing",cluster="main",instance="app1",severity="page"}'}
  - name: no monitor leads
    interval: 1m
    input_series:
      - {series: 'up{cluster="main",job="understudy-monitors",instance="m1"}', values: '1x310'}
      - {series: 'understudy_is_leader{cluster="main",instance="m1"}', values: '1x10 0x300'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - eval_time: 2h
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyNoLeader",alertstate="firing",cluster="main",severity="page"}'}
  - name: nodes report faults; app2 is a standby
    interval: 1m
    input_series:
      - {series: 'up{cluster="main",job="understudy-nodes",instance="app2"}', values: '1x10 0x300'}
      - {series: 'understudy_is_primary{cluster="main",instance="app1",map="default"}', values: '1x310'}
      - {series: 'understudy_is_primary{cluster="main",instance="app2",map="default"}', values: '0x310'}
      - {series: 'understudy_is_primary{cluster="main",instance="app3",map="default"}', values: '0x10 1x300'}
      - {series: 'understudy_is_leader{cluster="main",instance="m1"}', values: '1x310'}
      - {series: 'understudy_replication_lag_seconds{cluster="main",instance="m1",map="default",node="app2"}', values: '0x10 20x300'}
      - {series: 'understudy_replication_lag_seconds{cluster="main",instance="m2",map="default",node="app1"}', values: '99x310'}
      - {series: 'understudy_standby_removals_total{cluster="main",instance="app1",reason="overdue"}', values: '0x10 1+1x300'}
      - {series: 'understudy_standby_removals_total{cluster="main",instance="app1",reason="maintenance"}', values: '0+1x310'}
      - {series: 'understudy_resyncs_total{cluster="main",instance="app2",result="failed"}', values: '0x10 1+1x300'}
      - {series: 'understudy_monitors{cluster="main",instance="app2"}', values: '3x310'}
      - {series: 'understudy_monitors_reachable{cluster="main",instance="app2"}', values: '3x10 0x300'}
      - {series: 'understudy_disk_full{cluster="main",instance="app3"}', values: '0x10 1x300'}
      - {series: 'understudy_disk_unsynced_seconds{cluster="main",instance="app3"}', values: '0x10 3x300'}
      - {series: 'understudy_journal_sync_duration_seconds_bucket{cluster="main",instance="app3",le="0.0512"}', values: '0+98x310'}
      - {series: 'understudy_journal_sync_duration_seconds_bucket{cluster="main",instance="app3",le="0.2048"}', values: '0+98x10 1078+100x300'}
      - {series: 'understudy_journal_sync_duration_seconds_bucket{cluster="main",instance="app3",le="+Inf"}', values: '0+98x10 1078+100x300'}
      - {series: 'understudy_snapshots_written_total{cluster="main",instance="app3",result="failed"}', values: '0x10 1+1x300'}
      - {series: 'understudy_map_bytes{cluster="main",instance="app1",map="default"}', values: '10x10 90x300'}
      - {series: 'understudy_map_limit_bytes{cluster="main",instance="app1",map="default"}', values: '100x310'}
      - {series: 'understudy_cache_bytes{cluster="main",instance="app1",map="default"}', values: '0x310'}
      # A full cache raises no alert.
      - {series: 'understudy_map_bytes{cluster="main",instance="app2",map="default"}', values: '90x310'}
      - {series: 'understudy_cache_bytes{cluster="main",instance="app2",map="default"}', values: '30x310'}
      - {series: 'understudy_map_limit_bytes{cluster="main",instance="app2",map="default"}', values: '100x310'}
      - {series: 'understudy_dedup_cache_entries{cluster="main",instance="app1",map="default",kind="session"}', values: '10x10 90x300'}
      - {series: 'understudy_dedup_cache_limit_entries{cluster="main",instance="app1",map="default",kind="session"}', values: '100x310'}
      - {series: 'understudy_dedup_quota_used_ratio{cluster="main",instance="app1",map="default"}', values: '0x10 0.8x300'}
      - {series: 'understudy_build_info{cluster="main",instance="app1",version="0.14.0+dev"}', values: '1x310'}
      # This one has no version label, which differs from "0.14.0+dev".
      - {series: 'understudy_build_info{cluster="main",instance="app2"}', values: '_x11 1x300'}
    promql_expr_test:
      - {eval_time: 10m, expr: ALERTS}
      - eval_time: 2h
        expr: ALERTS{alertstate="firing"}
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyTwoPrimaries",alertstate="firing",cluster="main",map="default",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyReplicationLag",alertstate="firing",cluster="main",map="default",node="app2",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyStandbyRemovedOften",alertstate="firing",cluster="main",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyResyncFailing",alertstate="firing",cluster="main",instance="app2",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyTargetDown",alertstate="firing",cluster="main",instance="app2",job="understudy-nodes",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyMonitorsUnreachable",alertstate="firing",cluster="main",instance="app2",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyDiskFull",alertstate="firing",cluster="main",instance="app3",severity="page"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyDiskStalled",alertstate="firing",cluster="main",instance="app3",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyJournalSyncSlow",alertstate="firing",cluster="main",instance="app3",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudySnapshotFailing",alertstate="firing",cluster="main",instance="app3",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyMapNearLimit",alertstate="firing",cluster="main",map="default",instance="app1",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyDedupCacheNearlyFull",alertstate="firing",cluster="main",map="default",instance="app1",kind="session",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyDedupCacheNearlyFull",alertstate="firing",cluster="main",map="default",instance="app1",kind="quota",severity="ticket"}'}
          - {value: 1, labels: 'ALERTS{alertname="UnderstudyVersionsMixed",alertstate="firing",cluster="main",severity="ticket"}'}
