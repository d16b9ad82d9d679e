# Unit tests of packaging/prometheus/quorate.rules.yml, for `promtool test rules`.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster, in which the primary is switched over
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: '1x60' }
      - { series: 'patroni_primary{scope="main", name="a", instance="n1"}', values: '1x30 0x30' }
      - { series: 'patroni_primary{scope="main", name="b", instance="n2"}', values: '0x30 1x30' }
      - { series: 'patroni_postgres_running{scope="main", name="a"}', values: '1x60' }
      - { series: 'patroni_is_paused{scope="main", name="a"}', values: '0x60' }
      - { series: 'patroni_pending_restart{scope="main", name="a"}', values: '0x60' }
      - { series: 'patroni_dcs_last_seen{scope="main", name="a"}', values: '0+60x60' }
      - { series: 'patroni_failsafe_mode_is_active{scope="main", name="a"}', values: '0x60' }
      - { series: 'quorate_members{cluster="main", instance="n1"}', values: '3x60' }
      - { series: 'quorate_standbys_streaming{cluster="main", instance="n1"}', values: '2x60' }
      - { series: 'quorate_write_quorum{cluster="main", instance="n1"}', values: '1x60' }
      - { series: 'quorate_write_quorum_wanted{cluster="main", instance="n1"}', values: '1x60' }
      - { series: 'quorate_replication_lag_bytes{cluster="main", member="b"}', values: '5000x60' }
      - { series: 'quorate_expected_failover_seconds{cluster="main", instance="n1"}', values: '1x30 90x2 1x28' }
      - { series: 'quorate_failovers_total{cluster="main", reason="switchover", instance="n1"}', values: '0x30 1x30' }
      - { series: 'quorate_failovers_total{cluster="main", reason="crashed", instance="n1"}', values: '0x60' }
      - { series: 'quorate_raft_has_leader{instance="n1"}', values: '1x60' }
      - { series: 'quorate_raft_term{instance="n1"}', values: '4x30 5x30' }
      - { series: 'quorate_raft_append_seconds{instance="n1"}', values: '0.002x30 0.9 0.002x30' }
      - { series: 'quorate_raft_failure_tolerance{instance="n1"}', values: '1x60' }
      - { series: 'quorate_disk_free_bytes{cluster="main", member="a", volume="data"}', values: '50x60' }
      - { series: 'quorate_disk_size_bytes{cluster="main", member="a", volume="data"}', values: '100x60' }
      - { series: 'quorate_backup_behind_seconds{cluster="main", instance="n1"}', values: '3x60' }
    promql_expr_test:
      - { eval_time: 20m, expr: 'ALERTS{alertstate="firing"}', exp_samples: [] }
      - { eval_time: 31m, expr: 'ALERTS{alertstate="firing"}', exp_samples: [] }
      - { eval_time: 50m, expr: 'ALERTS{alertstate="firing"}', exp_samples: [] }

  - name: everything that can be wrong
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: '0x60' }
      - { series: 'patroni_primary{scope="none", name="a"}', values: '0x60' }
      - { series: 'patroni_primary{scope="two", name="a"}', values: '1x60' }
      - { series: 'patroni_primary{scope="two", name="b"}', values: '1x60' }
      - { series: 'patroni_postgres_running{scope="main", name="a"}', values: '0x60' }
      - { series: 'patroni_is_paused{scope="main", name="a"}', values: '1x60' }
      - { series: 'patroni_pending_restart{scope="main", name="a"}', values: '1x60' }
      - { series: 'patroni_dcs_last_seen{scope="main", name="a"}', values: '0x60' }
      - { series: 'patroni_failsafe_mode_is_active{scope="main", name="a"}', values: '1x60' }
      # The leader has changed, so the previous leader's metrics are stale.
      - { series: 'quorate_members{cluster="main", instance="n1"}', values: '3x20 stale' }
      - { series: 'quorate_standbys_streaming{cluster="main", instance="n1"}', values: '2x20 stale' }
      - { series: 'quorate_members{cluster="main", instance="n2"}', values: '_x20 3x40' }
      - { series: 'quorate_standbys_streaming{cluster="main", instance="n2"}', values: '_x20 0x40' }
      - { series: 'quorate_write_quorum{cluster="main", instance="n2"}', values: '0x60' }
      - { series: 'quorate_write_quorum_wanted{cluster="main", instance="n2"}', values: '1x60' }
      - { series: 'quorate_replication_lag_bytes{cluster="main", member="b"}', values: '200000000x60' }
      - { series: 'quorate_expected_failover_seconds{cluster="main", instance="n1"}', values: '90x60' }
      - { series: 'quorate_failovers_total{cluster="main", reason="crashed", instance="n1"}', values: '0+1x60' }
      - { series: 'quorate_raft_has_leader{instance="n1"}', values: '0x60' }
      - { series: 'quorate_raft_term{instance="n1"}', values: '4+1x60' }
      - { series: 'quorate_raft_append_seconds{instance="n1"}', values: '0.5x60' }
      - { series: 'quorate_raft_failure_tolerance{instance="n1"}', values: '0x60' }
      - { series: 'quorate_disk_free_bytes{cluster="main", member="a", volume="data"}', values: '5x60' }
      - { series: 'quorate_disk_size_bytes{cluster="main", member="a", volume="data"}', values: '100x60' }
      - { series: 'quorate_backup_behind_seconds{cluster="main", instance="n1"}', values: '0+60x60' }
      - { series: 'quorate_alarm{cluster="main", member="a", code="space-low"}', values: '2x60' }
    promql_expr_test:
      - eval_time: 50m
        # Each rule fires once.
        expr: 'count(count by (alertname) (ALERTS{alertstate="firing"}))'
        exp_samples: [{ value: 22 }]

  - name: a pending restart is reported once, by its own rule
    interval: 1m
    input_series:
      - { series: 'patroni_pending_restart{scope="main", name="a"}', values: '1x60' }
      - { series: 'quorate_alarm{cluster="main", member="a", code="pending-restart"}', values: '1x60' }
    promql_expr_test:
      - eval_time: 20m
        expr: 'count(ALERTS{alertstate="firing", alertname=~"QuorateAlarm|QuorateRestartPending"})'
        exp_samples: []
      - eval_time: 40m
        expr: 'count(ALERTS{alertstate="firing", alertname=~"QuorateAlarm|QuorateRestartPending"})'
        exp_samples: [{ value: 1 }]
