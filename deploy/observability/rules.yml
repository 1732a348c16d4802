# Recording and alerting rules for Prometheus. Each alert names its entry in the runbook. The severity "page" means that
# requests fail, or will after the next failure. A "ticket" can wait for working hours.
groups:
  - name: understudy-leader
    # These rules use the leader's metrics, because a follower's may be stale.
    rules:
      - record: cluster:understudy_finding:leader
        # Without the instance label, a change of the leader does not reset an alert. Planned work has alerts of its own,
        # which allow it more time.
        expr: max by (cluster, code, severity) (understudy_finding{planned!="true"})
      - record: cluster:understudy_has_primary:leader
        expr: max by (cluster, map) (understudy_has_primary and on (cluster, instance) understudy_is_leader == 1)
      - record: cluster:understudy_failover_possible:leader
        expr: max by (cluster, map) (understudy_failover_possible and on (cluster, instance) understudy_is_leader == 1)
      - record: cluster:understudy_in_sync_replicas:leader
        expr: max by (cluster, map) (understudy_in_sync_replicas and on (cluster, instance) understudy_is_leader == 1)
      - record: cluster:understudy_replication_factor:leader
        expr: max by (cluster) (understudy_replication_factor and on (cluster, instance) understudy_is_leader == 1)
      - record: cluster:understudy_node_state:leader
        expr: max by (cluster, node, state) (understudy_node_state{node!=""} and on (cluster, instance) understudy_is_leader == 1)
      - record: cluster:understudy_requests_failed:ratio_rate5m
        # Monitors and nodes do not count the requests of local proxies, so each request appears once.
        expr: >-
          sum by (cluster) (rate(understudy_requests_failed_total[5m]) or rate(understudy_proxy_requests_failed_total[5m]))
          / sum by (cluster) (
            rate(understudy_requests_total[5m])
            or rate(understudy_proxy_request_duration_seconds_count{job="understudy-proxies"}[5m])
          )
      - record: instance:understudy_journal_sync_duration_seconds:p99_rate5m
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(understudy_journal_sync_duration_seconds_bucket[5m])))

  - name: understudy-findings
    # Each code alerts separately. The delays outlast a routine failover or restart.
    rules:
      - alert: UnderstudyCritical
        expr: cluster:understudy_finding:leader{severity="critical"} > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.cluster }} is failing requests: {{ $labels.code }}."
          description: Run `understudy status` for the cause and the affected maps, nodes or monitors.
          runbook: /usr/share/understudy/docs/troubleshooting.md#{{ $labels.code | toLower }}
      - alert: UnderstudyAtRisk
        expr: cluster:understudy_finding:leader{severity="at-risk"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.cluster }} may not survive the next failure: {{ $labels.code }}."
          description: Run `understudy status` for the cause and the affected maps, nodes or monitors.
          runbook: /usr/share/understudy/docs/troubleshooting.md#{{ $labels.code | toLower }}
      - alert: UnderstudyWarning
        expr: cluster:understudy_finding:leader{severity="warning"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.cluster }} needs attention: {{ $labels.code }}."
          description: Run `understudy status` for the cause and the affected maps, nodes or monitors.
          runbook: /usr/share/understudy/docs/troubleshooting.md#{{ $labels.code | toLower }}

  - name: understudy-service
    rules:
      - alert: UnderstudyNoLeader
        expr: count by (cluster) (up{job="understudy-monitors"}) unless on (cluster) sum by (cluster) (understudy_is_leader) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: The monitors of {{ $labels.cluster }} have no leader.
          description: The nodes keep serving, but no failover is possible, and the monitors route requests by stale information. Start the monitors that are down, and check that a quorum of them can connect.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudynoleader
      - alert: UnderstudyRequestsFailing
        expr: cluster:understudy_requests_failed:ratio_rate5m > 0.01
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} are failing."
          description: A failover only delays requests. Run `understudy status`, and see the dashboard's failed requests for the affected clients.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyrequestsfailing
      - alert: UnderstudyProxyFailing
        # A ratio would hide one application among many, or its writes among its reads. A single burst of failures
        # leaves the window before the alert fires. The window needs a scrape interval of at most 30s.
        expr: increase(understudy_proxy_requests_failed_total[1m]) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Local proxy {{ $labels.instance }} of {{ $labels.cluster }} keeps failing requests.
          description: If `understudy status` is healthy, check the proxy's log, login, grants and network.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyproxyfailing
      - alert: UnderstudyProxyDown
        expr: up{job="understudy-proxies"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Prometheus cannot reach local proxy {{ $labels.instance }} of {{ $labels.cluster }}.
          description: The applications on its host are not served while it is down. Start it, or check its --health-listen.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyproxydown
      - alert: UnderstudyProxyBuffering
        expr: max_over_time(understudy_proxy_buffered_requests[45s]) > 0
        for: 90s
        labels: {severity: page}
        annotations:
          summary: Monitor {{ $labels.instance }} of {{ $labels.cluster }} has been buffering requests for more than a minute, currently {{ $value }}.
          description: The requests wait for a serving primary, and fail after request-timeout. If `understudy status` shows a primary, check the network between it and this monitor.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyproxybuffering
      - alert: UnderstudyTwoPrimaries
        expr: sum by (cluster, map) (understudy_is_primary) > 1
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.cluster }} claim to be the primary of map {{ $labels.map }}."
          description: No write is lost, because the deposed primary is fenced and serves no requests. It has not learned of its successor, so it reaches neither a monitor nor another node. Repair its network.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudytwoprimaries

  - name: understudy-replicas
    rules:
      - alert: UnderstudyReplicationLag
        # A node in maintenance is expected to fall behind.
        expr: >-
          max by (cluster, map, node) (understudy_replication_lag_seconds{node!=""} and on (cluster, instance) understudy_is_leader == 1) > 5
          unless on (cluster, node) understudy_node_maintenance == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} is {{ $value | humanizeDuration }} behind."
          description: It is an asynchronous standby, or outside the in-sync set. Writes do not wait for it, so a forced failover to it would lose them. Check that node's disk and network.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyreplicationlag
      - alert: UnderstudyStandbyRemovedOften
        # A node that fails is removed once from each of its maps.
        expr: >-
          sum by (cluster) (increase(understudy_standby_removals_total{reason=~"overdue|disconnected|fault"}[1h]))
          > 4 * count by (cluster) (group by (cluster, map) (understudy_is_primary))
        labels: {severity: ticket}
        annotations:
          summary: Standbys of {{ $labels.cluster }} were removed from in-sync sets {{ $value | humanize }} times in an hour, more than four times for each map.
          description: Each removal delays writes by up to half a second, and leaves one replica fewer. `understudy cluster events` names the standby and the reason, which is usually a slow disk or an unstable network.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudystandbyremovedoften
      - alert: UnderstudyResyncFailing
        expr: sum by (cluster, instance) (increase(understudy_resyncs_total{result="failed"}[15m])) > 2
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.cluster }} keeps failing to load the primary's snapshot."
          description: It retries automatically, and logs the cause of each failure. Check its free disk space and its network to the primary.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyresyncfailing

  - name: understudy-nodes
    rules:
      - alert: UnderstudyTargetDown
        expr: up{job=~"understudy-.*", job!="understudy-proxies"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: Prometheus cannot reach {{ $labels.instance }} ({{ $labels.job }}) of {{ $labels.cluster }}.
          description: The process is down, or partitioned from Prometheus. `understudy status` shows whether the monitors reach it.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudytargetdown
      - alert: UnderstudyMonitorsUnreachable
        expr: understudy_monitors_reachable == 0 and understudy_monitors > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.cluster }} cannot reach any monitor."
          description: It keeps its current role, but any running monitor considers it down. Check its network, and the addresses in its --monitors.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudymonitorsunreachable
      - alert: UnderstudyDiskFull
        expr: understudy_disk_full == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The disk of {{ $labels.instance }} of {{ $labels.cluster }} is full.
          description: A primary rejects writes until space is free. Free some space or enlarge the disk, and the node resumes automatically. You can move the quarantined files in the data directory's aside/ elsewhere.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudydiskfull
      - alert: UnderstudyDiskStalled
        expr: understudy_disk_unsynced_seconds > 2
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: The disk of {{ $labels.instance }} of {{ $labels.cluster }} has been stalled for {{ $value | humanizeDuration }}.
          description: A stalled standby leaves the in-sync set, and a stalled primary is replaced if a standby can take over. Check the kernel's log, and what else uses the disk.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudydiskstalled
      - alert: UnderstudyJournalSyncSlow
        expr: instance:understudy_journal_sync_duration_seconds:p99_rate5m > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The 99th percentile of fsync latency is {{ $value | humanizeDuration }} at {{ $labels.instance }} of {{ $labels.cluster }}.
          description: Every write waits for the slowest disk in the in-sync set. Give the journal its own disk, or continue without the node with `understudy node maintenance NAME on`.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyjournalsyncslow
      - alert: UnderstudySnapshotFailing
        expr: sum by (cluster, instance) (increase(understudy_snapshots_written_total{result="failed"}[30m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.cluster }} cannot write its snapshot."
          description: No write is lost, but the journal grows until a snapshot succeeds. The node's log has the cause, which is usually too little free space for a second snapshot.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudysnapshotfailing
      - alert: UnderstudyMapNearLimit
        # Caches yield to other data.
        expr: (understudy_map_bytes - understudy_cache_bytes) / understudy_map_limit_bytes > 0.85
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Map {{ $labels.map }} on {{ $labels.instance }} of {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its limit.
          description: At 100%, writes that add data are rejected. Delete keys, or raise the limit with `understudy map set`, unless it is a node's --max-bytes.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudymapnearlimit
      - alert: UnderstudyDedupCacheNearlyFull
        # The cache's size is no measure, because a client is rejected when it has filled 60 % of the cache, or less.
        expr: >-
          label_replace(understudy_dedup_quota_used_ratio, "kind", "quota", "", "") >= 0.8
          or understudy_dedup_cache_entries{kind="session"} / understudy_dedup_cache_limit_entries > 0.8
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: The deduplication cache of map {{ $labels.map }} on {{ $labels.instance }} of {{ $labels.cluster }} is at {{ $value | humanizePercentage }} of its {{ $labels.kind }} limit.
          description: At the quota limit, one user's writes are rejected for up to ten minutes, and `understudy status` names the user. At the session limit, new sessions evict the oldest. Look for an application that sends an Idempotency-Key with every write, or opens a client per request.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudydedupcachenearlyfull
      - alert: UnderstudyMaintenanceForgotten
        expr: max by (cluster, node) (understudy_node_maintenance) == 1
        for: 4h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} has been in maintenance for four hours."
          description: It holds no in-sync replica, and no spare replaces it. When the work is done, run `understudy node maintenance {{ $labels.node }} off`.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudymaintenanceforgotten

      - alert: UnderstudyBackupMissing
        # A new cluster gets two days for its first backup.
        expr: >-
          max by (cluster) (understudy_last_backup_timestamp_seconds) == 0
          and max by (cluster) (max_over_time(understudy_last_backup_timestamp_seconds[6h] offset 2d)) == 0
        labels: {severity: ticket}
        annotations:
          summary: No complete backup of {{ $labels.cluster }} is recorded.
          description: Turn on the daily one with `systemctl enable --now understudy-backup.timer`.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudybackupmissing

      - alert: UnderstudyCertificateExpiring
        expr: (understudy_certificate_expiry_timestamp_seconds > time()) - time() <= 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: The --tls-cert of {{ $labels.instance }} of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}.
          description: Clients without the secret will then reject this process. Renew the file, which is reloaded automatically.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudycertificateexpiring
      - alert: UnderstudyCertificateExpired
        # Prometheus refuses the certificate too. So the last value counts while the target is down.
        expr: (last_over_time(understudy_certificate_expiry_timestamp_seconds[1d]) > 0) <= time() and on (cluster, instance) up
        labels: {severity: page}
        annotations:
          summary: The --tls-cert of {{ $labels.instance }} of {{ $labels.cluster }} has expired.
          description: Clients without the secret reject this process. Renew the file, which is reloaded automatically.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudycertificateexpired
      - alert: UnderstudyVersionsMixed
        expr: count by (cluster) (count by (cluster, version, revision) (understudy_build_info)) > 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: The processes of {{ $labels.cluster }} run {{ $value }} different builds.
          description: Mixed versions should last only as long as a rolling upgrade. `understudy status -o wide` lists each process's version. Upgrade the remaining ones.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyversionsmixed

  - name: understudy-monitors
    rules:
      - alert: UnderstudyElectionChurn
        expr: max by (cluster) (changes(understudy_registry_term[15m])) > 3
        labels: {severity: ticket}
        annotations:
          summary: The monitors of {{ $labels.cluster }} have elected a leader {{ $value }} times in 15 minutes.
          description: A failover waits while there is no leader. The usual causes are a monitor's slow disk, a lack of CPU time, or an unstable network between the monitors.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyelectionchurn
      - alert: UnderstudyFailoverChurn
        expr: max by (cluster, map) (changes(understudy_epoch[1h])) > 3
        labels: {severity: ticket}
        annotations:
          summary: The primary of map {{ $labels.map }} of {{ $labels.cluster }} has changed {{ $value }} times in an hour.
          description: Each change pauses every client. `understudy cluster events` lists the causes. You can stop automatic failover with `understudy config set paused=true` while you investigate. Resume it with `paused=false`.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyfailoverchurn
      - alert: UnderstudySwitchoverAborted
        expr: sum by (cluster) (increase(understudy_failovers_total{result="aborted"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: A switchover in {{ $labels.cluster }} was aborted.
          description: The old primary keeps serving. The leader's log has the cause, which is usually a standby that was behind or unresponsive.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyswitchoveraborted
      - alert: UnderstudyHookFailing
        expr: sum by (cluster, instance, hook) (increase(understudy_hook_events_total{result="failed"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Monitor {{ $labels.instance }} of {{ $labels.cluster }} failed to deliver an event to its {{ $labels.hook }}.
          description: A change of the primary may have gone unreported. That monitor's log has the cause.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyhookfailing
      - alert: UnderstudyFailoverPaused
        expr: max by (cluster) (understudy_failover_paused and on (cluster, instance) understudy_is_leader == 1) == 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: Automatic failover of {{ $labels.cluster }} has been paused for an hour.
          description: If the primary fails now, requests wait for an operator. Resume failover with `understudy config set paused=false`.
          runbook: /usr/share/understudy/docs/troubleshooting.md#understudyfailoverpaused
