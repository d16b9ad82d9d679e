# Prometheus alerting rules for Quorate. See docs/monitoring.md.
# Load this file with rule_files, and scrape every node under the job name "quorate".
groups:
  - name: quorate
    rules:
      - alert: QuorateNoPrimary
        expr: max by (scope) (patroni_primary unless patroni_standby_leader == 1) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.scope }} has no primary and accepts no writes"
          description: "Run `hactl explain` to see what the failover is waiting for."

      - alert: QuorateTwoPrimaries
        # Nodes are scraped at different times, so a switchover may show two primaries for one scrape.
        expr: sum by (scope) (patroni_primary) > 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.scope }} reports two primaries (possible split brain)"

      - alert: QuorateNodeAway
        expr: up{job="quorate"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "hanode on {{ $labels.instance }} is unreachable"

      - alert: QuoratePostgresDown
        expr: patroni_postgres_running == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "PostgreSQL on {{ $labels.scope }}/{{ $labels.name }} is down or not responding"

      - alert: QuorateStandbyLost
        expr: >-
          max by (cluster) (quorate_standbys_streaming)
          < max by (cluster) (quorate_members) - 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.cluster }} has a standby that is not streaming (streaming: {{ $value }})"

      - alert: QuorateNoStandby
        expr: >-
          max by (cluster) (quorate_standbys_streaming) == 0
          and max by (cluster) (quorate_members) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no streaming standby: losing the primary would cause an outage"

      - alert: QuorateFewerConfirm
        expr: >-
          max by (cluster) (quorate_write_quorum)
          < max by (cluster) (quorate_write_quorum_wanted)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.cluster }} has fewer synchronous standbys than configured (now: {{ $value }})"

      - alert: QuorateReplicationLag
        expr: quorate_replication_lag_bytes > 100e6
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}/{{ $labels.member }} has a replay lag of {{ $value | humanize1024 }}B"

      - alert: QuorateSlowFailoverExpected
        expr: max by (cluster) (quorate_expected_failover_seconds) > 30
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A failover of cluster {{ $labels.cluster }} would take {{ $value | humanizeDuration }}; hactl doctor names the cause"

      - alert: QuorateTakeover
        expr: >-
          max by (cluster, reason) (increase(quorate_failovers_total{reason!="switchover"}[10m])) > 0
        labels: { severity: info }
        annotations:
          summary: "Cluster {{ $labels.cluster }} failed over (reason: {{ $labels.reason }})"

      - alert: QuorateManyTakeovers
        expr: >-
          max by (cluster) (sum by (cluster, instance)
          (increase(quorate_failovers_total{reason!="switchover"}[1h]))) > 3
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }} failed over more than 3 times in the last hour"

      - alert: QuoratePaused
        expr: max by (scope) (patroni_is_paused) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.scope }} is paused: automatic failover is disabled"

      - alert: QuorateRestartPending
        expr: patroni_pending_restart == 1
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "Changed parameters on {{ $labels.scope }}/{{ $labels.name }} require `hactl restart`"

      - alert: QuorateControllersAway
        expr: time() - patroni_dcs_last_seen > 60
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The node of {{ $labels.scope }}/{{ $labels.name }} cannot reach any controller"

      - alert: QuorateFailsafe
        expr: patroni_failsafe_mode_is_active == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The primary of {{ $labels.scope }} is in failsafe mode because it cannot reach the control plane"

      - alert: QuorateNoLeader
        expr: quorate_raft_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The controller on {{ $labels.instance }} has no Raft leader"

      - alert: QuorateManyElections
        expr: changes(quorate_raft_term[10m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "More than 3 Raft elections in 10 minutes: check the controllers' network and disks"

      - alert: QuorateSlowRaftDisk
        expr: min_over_time(quorate_raft_append_seconds[2m]) > 0.25
        labels: { severity: warning }
        annotations:
          summary: "Raft log writes on {{ $labels.instance }} take {{ $value }} s: check the controller's disk"

      - alert: QuorateOneMoreLoss
        expr: quorate_raft_failure_tolerance == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The control plane loses its quorum if one more controller fails"

      - alert: QuorateDiskFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}/{{ $labels.member }} is low on disk space: {{ $value | humanizePercentage }} of the {{ $labels.volume }} volume is free"

      - alert: QuorateBackupBehind
        # Based on the recovery window, not on whether the last backup succeeded.
        expr: max by (cluster) (quorate_backup_behind_seconds) > 300
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }}: WAL archiving is behind; commits of the last {{ $value | humanizeDuration }} cannot be restored"

      - alert: QuorateAlarm
        # Every alarm that `hactl status` shows, by code.
        # A pending restart has its own rule, which waits longer.
        expr: quorate_alarm{code!="pending-restart"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}/{{ $labels.member }} raised the alarm {{ $labels.code }}"
          description: "Run `hactl status` for details, and see docs/reference/alarms.md."
