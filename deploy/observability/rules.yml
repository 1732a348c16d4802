# Recording and alerting rules for Prometheus. docs/troubleshooting.md says what
# to do about each alert. "page" is for what stops the service, or will with the next
# failure; "ticket" is for working hours.
groups:
  - name: understudy-leader
    # What the leading monitor says of the cluster: another one may be a moment behind.
    rules:
      - record: cluster:understudy_finding:leader
        # Without the instance label, a change of the leader does not reset an alert.
        expr: max by (cluster, code, severity) (understudy_finding)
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
          runbook: docs/troubleshooting.md#{{ $labels.code | toLower }}
      - alert: UnderstudyAtRisk
        # A pause is deliberate, so UnderstudyFailoverPaused allows it more time.
        expr: cluster:understudy_finding:leader{severity="at-risk", code!="FAILOVER_PAUSED"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.cluster }} may not survive the next failure: {{ $labels.code }}."
          description: Run `understudy status` for the cause and the affected maps, nodes or monitors.
          runbook: docs/troubleshooting.md#{{ $labels.code | toLower }}
      - alert: UnderstudyWarning
        # UnderstudyMaintenanceForgotten and UnderstudyVersionsMixed allow planned work more time.
        expr: cluster:understudy_finding:leader{severity="warning", code!~"NODE_MAINTENANCE|VERSION_SKEW"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.cluster }} needs attention: {{ $labels.code }}."
          description: Run `understudy status` for the cause and the affected maps, nodes or monitors.
          runbook: docs/troubleshooting.md#{{ $labels.code | toLower }}

  - name: understudy-service
    rules:
      - alert: UnderstudyNoLeader
        expr: count by (cluster) (up{job="understudy-monitors"}) unless on (cluster) sum by (cluster) (understudy_is_leader) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: No monitor of {{ $labels.cluster }} leads.
          description: Clients that reach a node directly are still served, but no failover is possible, and the monitors' proxies know only what they knew. Start the monitors that are down; a majority of them must reach each other.
          runbook: docs/troubleshooting.md#understudynoleader
      - alert: UnderstudyRequestsFailing
        expr: cluster:understudy_requests_failed:ratio_rate5m > 0.01
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} are failing."
          description: A failover only delays requests. Run `understudy status`, and see the dashboard's failed requests for the affected clients.
          runbook: docs/troubleshooting.md#understudyrequestsfailing
      - alert: UnderstudyProxyFailing
        # A ratio would hide one application among many, or its writes among its reads. A single burst of failures
        # leaves the window before the alert fires. The window needs a scrape interval of at most 30s.
        expr: increase(understudy_proxy_requests_failed_total[1m]) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Local proxy {{ $labels.instance }} of {{ $labels.cluster }} keeps failing requests.
          description: If `understudy status` is healthy, check the proxy's log, login, grants and network.
          runbook: docs/troubleshooting.md#understudyproxyfailing
      - alert: UnderstudyProxyDown
        expr: up{job="understudy-proxies"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Prometheus cannot reach local proxy {{ $labels.instance }} of {{ $labels.cluster }}.
          description: The applications on its host are not served while it is down. Start it, or check its --health-listen.
          runbook: docs/troubleshooting.md#understudyproxydown
      - alert: UnderstudyProxyBuffering
        expr: max_over_time(understudy_proxy_buffered_requests[45s]) > 0
        for: 90s
        labels: {severity: page}
        annotations:
          summary: Monitor {{ $labels.instance }} of {{ $labels.cluster }} has held requests for more than a minute, {{ $value }} just now.
          description: They wait for a primary that answers and are refused after request-timeout. Where the map has a primary, this monitor does not reach it; look at its network, and at `understudy status`.
          runbook: docs/troubleshooting.md#understudyproxybuffering
      - alert: UnderstudyTwoPrimaries
        expr: sum by (cluster, map) (understudy_is_primary) > 1
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.cluster }} hold themselves for the primary of map {{ $labels.map }}."
          description: Nothing is lost by it; the deposed one cannot confirm anything and so answers nothing. It has not heard of its successor, so it reaches neither a monitor nor the others. Mend its network.
          runbook: docs/troubleshooting.md#understudytwoprimaries

  - name: understudy-copies
    rules:
      - alert: UnderstudyReplicationLag
        expr: max by (cluster, map, node) (understudy_replication_lag_seconds{node!=""} and on (cluster, instance) understudy_is_leader == 1) > 5
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} is {{ $value | humanizeDuration }} behind."
          description: It is a follower, or out of the in-sync set. Writes do not wait for it, and a forced failover to it would lose them. Look at the disk and the network of that node, and whether it is connected at all.
          runbook: docs/troubleshooting.md#understudyreplicationlag
      - alert: UnderstudyStandbyRemovedOften
        # A node that fails is removed once from each of its maps.
        expr: >-
          sum by (cluster) (increase(understudy_standby_removals_total{reason=~"overdue|disconnected|fault"}[1h]))
          > 4 * count by (cluster) (group by (cluster, map) (understudy_is_primary))
        labels: {severity: ticket}
        annotations:
          summary: Standbys of {{ $labels.cluster }} were removed from in-sync sets {{ $value | humanize }} times in an hour, more than four times for each map.
          description: Each time writes waited for up to half a second, and a copy less counted. `understudy cluster events` names the standby and the reason, which is a slow disk or an unsteady network in most cases.
          runbook: docs/troubleshooting.md#understudystandbyremovedoften
      - alert: UnderstudyResyncFailing
        expr: sum by (cluster, instance) (increase(understudy_resyncs_total{result="failed"}[15m])) > 2
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.cluster }} does not get the primary's snapshot whole."
          description: It tries again by itself, from the beginning. Its log says why each try ended; room on its disk and the network to the primary are the first to look at.
          runbook: docs/troubleshooting.md#understudyresyncfailing

  - name: understudy-nodes
    rules:
      - alert: UnderstudyTargetDown
        expr: up{job=~"understudy-.*", job!="understudy-proxies"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: Prometheus does not reach {{ $labels.instance }} ({{ $labels.job }}) of {{ $labels.cluster }}.
          description: The process is down, or Prometheus is cut off from it. `understudy status` tells how the monitors see it.
          runbook: docs/troubleshooting.md#understudytargetdown
      - alert: UnderstudyMonitorsUnreachable
        expr: understudy_monitors_reachable == 0 and understudy_monitors > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: No monitor answers {{ $labels.instance }} of {{ $labels.cluster }}.
          description: It goes on in the role that it has, and is held for dead by the monitors. Look at its network, and whether --monitors names the right addresses.
          runbook: docs/troubleshooting.md#understudymonitorsunreachable
      - alert: UnderstudyDiskFull
        expr: understudy_disk_full == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The disk of {{ $labels.instance }} of {{ $labels.cluster }} is full.
          description: Make room or enlarge it, the node goes on by itself. On a primary writes are refused meanwhile. What lies in aside/ of the data directory is never deleted by Understudy and may be moved elsewhere.
          runbook: docs/troubleshooting.md#understudydiskfull
      - alert: UnderstudyDiskStalled
        expr: understudy_disk_unsynced_seconds > 2
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: The disk of {{ $labels.instance }} of {{ $labels.cluster }} has not answered for {{ $value | humanizeDuration }}.
          description: A standby with such a disk is removed, a primary is replaced, if anybody can take over. Look at the kernel's log and at whoever else uses the disk.
          runbook: docs/troubleshooting.md#understudydiskstalled
      - alert: UnderstudyJournalSyncSlow
        expr: instance:understudy_journal_sync_duration_seconds:p99_rate5m > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: One sync in a hundred takes more than {{ $value | humanizeDuration }} at {{ $labels.instance }} of {{ $labels.cluster }}.
          description: Every write waits for the slowest disk of the in-sync set. Give the journal a disk of its own, or take the node out with `understudy node maintenance NAME on`.
          runbook: docs/troubleshooting.md#understudyjournalsyncslow
      - alert: UnderstudySnapshotFailing
        expr: sum by (cluster, instance) (increase(understudy_snapshots_written_total{result="failed"}[30m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.cluster }} cannot write its snapshot."
          description: Nothing is lost, the journal still holds everything, but it grows until one can be written. The node's log says why; most often the disk has no room for a second copy of the map.
          runbook: docs/troubleshooting.md#understudysnapshotfailing
      - alert: UnderstudyMapNearLimit
        # Caches yield to other data.
        expr: (understudy_map_bytes - understudy_cache_bytes) / understudy_map_limit_bytes > 0.85
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The map of {{ $labels.instance }} of {{ $labels.cluster }} takes {{ $value | humanizePercentage }} of --max-bytes.
          description: At 100 % writes that add are answered with 507, and nothing else changes. Delete keys, or start the nodes one after the other with more memory and a higher --max-bytes.
          runbook: docs/troubleshooting.md#understudymapnearlimit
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
          runbook: docs/troubleshooting.md#understudydedupcachenearlyfull
      - alert: UnderstudyMaintenanceForgotten
        expr: max by (cluster, node) (understudy_node_maintenance) == 1
        for: 4h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} has been in maintenance for four hours."
          description: It does not count as a copy and is not replaced. When the work on it is done, say `understudy node maintenance {{ $labels.node }} off`.
          runbook: docs/troubleshooting.md#understudymaintenanceforgotten

      - alert: UnderstudyBackupMissing
        # A new cluster gets two days for its first backup.
        expr: >-
          max by (cluster) (understudy_last_backup_timestamp_seconds) == 0
          and max by (cluster) (max_over_time(understudy_last_backup_timestamp_seconds[6h] offset 2d)) == 0
        labels: {severity: ticket}
        annotations:
          summary: No complete backup of {{ $labels.cluster }} is recorded.
          description: Turn on the daily one with `systemctl enable --now understudy-backup.timer`.
          runbook: docs/troubleshooting.md#understudybackupmissing

      - alert: UnderstudyCertificateExpiring
        expr: (understudy_certificate_expiry_timestamp_seconds > time()) - time() <= 14 * 86400
        labels: {severity: ticket}
        annotations:
          summary: The --tls-cert of {{ $labels.instance }} of {{ $labels.cluster }} expires in {{ $value | humanizeDuration }}.
          description: Then every client without the secret refuses this process. Renew the file; the process reads it again by itself.
          runbook: docs/troubleshooting.md#understudycertificateexpiring
      - alert: UnderstudyCertificateExpired
        # Prometheus refuses the certificate too. So the last value counts while the target is down.
        expr: (last_over_time(understudy_certificate_expiry_timestamp_seconds[1d]) > 0) <= time() and on (cluster, instance) up
        labels: {severity: page}
        annotations:
          summary: The --tls-cert of {{ $labels.instance }} of {{ $labels.cluster }} has expired.
          description: Every client without the secret refuses this process. Renew the file; the process reads it again by itself.
          runbook: docs/troubleshooting.md#understudycertificateexpired
      - alert: UnderstudyVersionsMixed
        expr: count by (cluster) (count by (cluster, version, revision) (understudy_build_info)) > 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: The processes of {{ $labels.cluster }} run {{ $value }} different builds.
          description: That is meant to last as long as a rolling restart. `understudy_build_info` tells who runs which; upgrade the rest.
          runbook: docs/troubleshooting.md#understudyversionsmixed

  - name: understudy-monitors
    rules:
      - alert: UnderstudyElectionChurn
        expr: max by (cluster) (changes(understudy_registry_term[15m])) > 3
        labels: {severity: ticket}
        annotations:
          summary: The monitors of {{ $labels.cluster }} have elected a leader {{ $value }} times in 15 minutes.
          description: While there is none, a failover waits. Slow disks of the monitors, a process that is starved of CPU, or an unsteady network between them is the cause in most cases.
          runbook: docs/troubleshooting.md#understudyelectionchurn
      - alert: UnderstudyFailoverChurn
        expr: max by (cluster, map) (changes(understudy_epoch[1h])) > 3
        labels: {severity: ticket}
        annotations:
          summary: The primary of map {{ $labels.map }} of {{ $labels.cluster }} has changed {{ $value }} times in an hour.
          description: Each change is a pause for every client. `understudy cluster events` gives the causes. To find out in peace, `understudy config set paused=true` stops automatic failover; do not forget `understudy config set paused=false`.
          runbook: docs/troubleshooting.md#understudyfailoverchurn
      - alert: UnderstudySwitchoverAborted
        expr: sum by (cluster) (increase(understudy_failovers_total{result="aborted"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: A planned change of the primary of {{ $labels.cluster }} was given up.
          description: The old primary goes on. The log of the leading monitor says why; the new one was most often not far enough or not heard.
          runbook: docs/troubleshooting.md#understudyswitchoveraborted
      - alert: UnderstudyHookFailing
        expr: sum by (cluster, instance, hook) (increase(understudy_hook_events_total{result="failed"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: The {{ $labels.hook }} of monitor {{ $labels.instance }} of {{ $labels.cluster }} was not told of an event.
          description: Nobody outside knows of a change of the primary. The log of that monitor says why the hook fails.
          runbook: docs/troubleshooting.md#understudyhookfailing
      - alert: UnderstudyFailoverPaused
        expr: max by (cluster) (understudy_failover_paused and on (cluster, instance) understudy_is_leader == 1) == 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: Automatic failover of {{ $labels.cluster }} has been paused for an hour.
          description: If the primary dies now, the map waits for an operator. `understudy config set paused=false` ends the pause.
          runbook: docs/troubleshooting.md#understudyfailoverpaused
