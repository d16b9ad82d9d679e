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
          summary: "Cluster {{ $labels.scope }} takes no writes"
          description: "Run `hactl explain` to see what a takeover waits for."

      - alert: QuorateTwoPrimaries
        # Nodes are scraped at different times, so a switchover may show two primaries for one scrape.
        expr: sum by (scope) (patroni_primary) > 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.scope }} shows two primaries"

      - alert: QuorateNodeAway
        expr: up{job="quorate"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "hanode on {{ $labels.instance }} does not answer"

      - alert: QuoratePostgresDown
        expr: patroni_postgres_running == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "PostgreSQL of {{ $labels.scope }}/{{ $labels.name }} does not run or does not answer"

      - alert: QuorateStandbyLost
        expr: >-
          max by (cluster) (quorate_standbys_streaming)
          < max by (cluster) (quorate_members) - 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.cluster }}: only {{ $value }} standbys stream"

      - alert: QuorateNoStandby
        expr: >-
          max by (cluster) (quorate_standbys_streaming) == 0
          and max by (cluster) (quorate_members) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no standby: the loss of the primary is an outage"

      - alert: QuorateFewerConfirm
        expr: >-
          max by (cluster) (quorate_write_quorum)
          < max by (cluster) (quorate_write_quorum_wanted)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.cluster }}: commits wait for {{ $value }} standbys, fewer than asked for"

      - alert: QuorateReplicationLag
        expr: quorate_replication_lag_bytes > 100e6
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}/{{ $labels.member }} is {{ $value | humanize1024 }}B behind"

      - alert: QuorateTakeover
        expr: >-
          max by (cluster, reason) (increase(quorate_takeovers_total{reason!="switchover"}[10m])) > 0
        labels: { severity: info }
        annotations:
          summary: "Cluster {{ $labels.cluster }} changed its primary: {{ $labels.reason }}"

      - alert: QuorateManyTakeovers
        expr: >-
          max by (cluster) (sum by (cluster, instance)
          (increase(quorate_takeovers_total{reason!="switchover"}[1h]))) > 3
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }} has lost its primary again and again"

      - alert: QuoratePaused
        expr: max by (scope) (patroni_is_paused) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.scope }} is paused: nothing takes over by itself"

      - alert: QuorateRestartPending
        expr: patroni_pending_restart == 1
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "Settings of {{ $labels.scope }}/{{ $labels.name }} wait for `hactl restart`"

      - alert: QuorateControllersAway
        expr: time() - patroni_dcs_last_seen > 60
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No controller answers the node of {{ $labels.scope }}/{{ $labels.name }}"

      - alert: QuorateFailsafe
        expr: patroni_failsafe_mode_is_active == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The primary of {{ $labels.scope }} goes on by the promises of the other members alone"

      - alert: QuorateNoLeader
        expr: quorate_raft_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The controller on {{ $labels.instance }} knows no leader"

      - alert: QuorateManyElections
        expr: changes(quorate_raft_term[10m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "The controllers elect a leader again and again: look at their network and disks"

      - alert: QuorateSlowRaftDisk
        expr: min_over_time(quorate_raft_append_seconds[2m]) > 0.25
        labels: { severity: warning }
        annotations:
          summary: "The disk of the controller on {{ $labels.instance }} needs {{ $value }} s for a write"

      - alert: QuorateOneMoreLoss
        expr: quorate_raft_failure_tolerance == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one more controller stops the control plane"

      - alert: QuorateDiskFull
        expr: quorate_disk_free_bytes / quorate_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}/{{ $labels.member }}: {{ $value | humanizePercentage }} of the {{ $labels.volume }} volume is free"

      - alert: QuorateBackupBehind
        # Based on the recovery window, not on whether the last backup succeeded.
        expr: max by (cluster) (quorate_backup_behind_seconds) > 300
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }}: what was committed in the last {{ $value | humanizeDuration }} cannot be restored"

      - alert: QuorateAlarm
        # Every alarm that `hactl status` shows, by code.
        # A pending restart has its own rule, which waits longer.
        expr: quorate_alarm{code!="pending-restart"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}/{{ $labels.member }}: {{ $labels.code }}"
          description: "docs/troubleshooting.md says what to do; `hactl status` has the details."
