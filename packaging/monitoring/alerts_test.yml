# Run with: promtool test rules alerts_test.yml
#
# Each test lists all firing alerts, so its healthy series also show what must not fire.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: control plane
    interval: 1m
    input_series:
      - {series: 'up{job="musterd",instance="down"}', values: 0x70}
      - {series: 'up{job="musterd",instance="restarted"}', values: 1x66 0x3}
      - {series: 'up{job="other",instance="down"}', values: 0x70}
      - {series: 'muster_database_up{instance="bad"}', values: 0x70}
      - {series: 'muster_database_up{instance="good"}', values: 1x70}
      - {series: 'muster_fleet_status_up{instance="bad"}', values: 0x70}
      - {series: 'muster_fleet_status_up{instance="good"}', values: 1x70}
      - {series: 'muster_database_commit_failures_total{instance="bad"}', values: 0+1x70}
      - {series: 'muster_database_commit_failures_total{instance="once"}', values: 0x62 1x7}
      - {series: 'muster_api_requests_total{instance="bad",route="a",code="200"}', values: 0+90x70}
      - {series: 'muster_api_requests_total{instance="bad",route="b",code="503"}', values: 0+10x70}
      - {series: 'muster_api_requests_total{instance="good",route="a",code="404"}', values: 0+99x70}
      - {series: 'muster_api_requests_total{instance="good",route="b",code="500"}', values: 0+1x70}
      - {series: 'muster_planner_failures_total{instance="bad",reason="error"}', values: 0+1x70}
      - {series: 'muster_planner_failures_total{instance="once",reason="error"}', values: 0x67 1x2}
      - {series: 'muster_lag_seconds{instance="bad",cause="queue"}', values: 12x70}
      - {series: 'muster_lag_seconds{instance="bad",cause="planning"}', values: 0x70}
      - {series: 'muster_lag_seconds{instance="once",cause="planning"}', values: 0x66 20x3}
      - {series: 'muster_certificate_expiry_timestamp_seconds{instance="bad",certificate="server"}', values: 1123200x70} # 13 days
      - {series: 'muster_certificate_expiry_timestamp_seconds{instance="bad",certificate="ca"}', values: 1296000x70} # 15 days
      - {series: 'muster_doctor_status{instance="bad",check="images"}', values: 2x70}
      - {series: 'muster_doctor_status{instance="bad",check="booters"}', values: 2x70} # has its own alert
      - {series: 'muster_doctor_status{instance="good",check="images"}', values: 0x70}
    promql_expr_test:
      - expr: sum without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {value: 1, labels: '{alertname="MusterdDown",severity="critical",job="musterd",instance="down"}'}
          - {value: 1, labels: '{alertname="MusterDatabaseUnavailable",severity="critical",instance="bad"}'}
          - {value: 1, labels: '{alertname="MusterFleetStatusUnavailable",severity="warning",instance="bad"}'}
          - {value: 1, labels: '{alertname="MusterDatabaseWritesFailing",severity="warning",instance="bad"}'}
          - {value: 1, labels: '{alertname="MusterAPIErrors",severity="warning",instance="bad"}'}
          - {value: 1, labels: '{alertname="MusterPlannerFailing",severity="warning",instance="bad",reason="error"}'}
          - {value: 1, labels: '{alertname="MusterdBehind",severity="warning",instance="bad"}'}
          - {value: 1, labels: '{alertname="MusterCertificateExpiring",severity="warning",instance="bad",certificate="server"}'}
          - {value: 1, labels: '{alertname="MusterDoctorCheckFailing",severity="warning",instance="bad",check="images"}'}
    alert_rule_test:
      - alertname: MusterAPIErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: bad}
            exp_annotations:
              summary: 10% of the API requests on bad fail.
              description: The dashboard shows the failing routes, and the musterd log has the cause.

  - name: two replicas raise one alert about the fleet
    interval: 1m
    input_series:
      - {series: 'muster_module_healthy_placements{instance="a",module="etcd"}', values: 1x40}
      - {series: 'muster_module_healthy_placements{instance="b",module="etcd"}', values: 1x40}
      - {series: 'muster_module_minimum_placements{instance="a",module="etcd"}', values: 2x40}
      - {series: 'muster_module_minimum_placements{instance="b",module="etcd"}', values: 2x40}
      - {series: 'muster_module_healthy_placements{instance="a",module="web"}', values: 2x40}
      - {series: 'muster_module_minimum_placements{instance="a",module="web"}', values: 2x40}
      - {series: 'muster_module_down{instance="a",module="mail"}', values: 1x40}
      - {series: 'muster_module_down{instance="a",module="web"}', values: 0x40}
      - {series: 'muster_module_warnings{instance="a",module="etcd",level="error"}', values: 1x40}
      - {series: 'muster_module_warnings{instance="a",module="etcd",level="warning"}', values: 0x29 1x10}
      - {series: 'muster_module_warnings{instance="a",module="web",level="error"}', values: 0x40}
      - {series: 'muster_module_warnings{instance="a",module="web",level="warning"}', values: 2x40}
      - {series: 'muster_attention_items{instance="a",kind="disk_missing",severity="critical"}', values: 1x40}
      - {series: 'muster_attention_items{instance="b",kind="disk_missing",severity="critical"}', values: 1x40}
      - {series: 'muster_attention_items{instance="a",kind="recovery_mode",severity="critical"}', values: 0x39 1}
      - {series: 'muster_attention_items{instance="a",kind="pool_unhealthy",severity="critical"}', values: 0x40}
      - {series: 'muster_attention_items{instance="a",kind="apply_failed",severity="warning"}', values: 3x40}
      - {series: 'muster_attention_items{instance="a",kind="revocation_overdue",severity="critical"}', values: 1x40}
      - {series: 'muster_attention_items{instance="a",kind="guest_lost",severity="critical"}', values: 0x39 1}
      - {series: 'muster_attention_items{instance="a",kind="erasure_failed",severity="warning"}', values: 1x40}
      - {series: 'muster_attention_items{instance="a",kind="awaiting_approval",severity="info"}', values: 9x40}
      - {series: 'muster_quorums{instance="a",status="no_margin"}', values: 1x40}
      - {series: 'muster_quorums{instance="a",status="healthy"}', values: 3x40}
      - {series: 'muster_disk_health{instance="a",condition="failing"}', values: 1x40}
      - {series: 'muster_disk_health{instance="a",condition="unknown"}', values: 7x40}
      - {series: 'muster_quorum_locked_disks{instance="a"}', values: 2x40}
      - {series: 'muster_machines{instance="a",status="disconnected"}', values: 2x40}
      - {series: 'muster_machines{instance="b",status="disconnected"}', values: 2x40}
      - {series: 'muster_machines{instance="a",status="in_service"}', values: 8x40}
      - {series: 'muster_rollouts{instance="a",state="halted"}', values: 1x40}
      - {series: 'muster_rollouts{instance="a",state="paused"}', values: 1x40}
      - {series: 'muster_transitions_total{instance="a",object="rollout",event="rollout_rolled_back"}', values: 0x40}
      - {series: 'muster_attention_items{instance="a",kind="hardware_critical",severity="critical"}', values: 2x40}
      - {series: 'muster_attention_items{instance="a",kind="hardware_warning",severity="warning"}', values: 1x40}
      - {series: 'muster_transitions_total{instance="b",object="rollout",event="rollout_rolled_back"}', values: 0x29 1x10}
    promql_expr_test:
      - expr: sum without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {value: 1, labels: '{alertname="MusterModuleDown",severity="critical",module="mail"}'}
          - {value: 1, labels: '{alertname="MusterModuleBelowMinimum",severity="critical",module="etcd"}'}
          - {value: 1, labels: '{alertname="MusterModuleReportsError",severity="critical",module="etcd"}'}
          - {value: 1, labels: '{alertname="MusterModuleReportsWarning",severity="warning",module="web"}'}
          - {value: 1, labels: '{alertname="MusterGuestLost",severity="critical",kind="guest_lost"}'}
          - {value: 1, labels: '{alertname="MusterDatabaseWentBack",severity="critical",kind="recovery_mode"}'}
          - {value: 1, labels: '{alertname="MusterQuorumAtRisk",severity="critical",status="no_margin"}'}
          - {value: 1, labels: '{alertname="MusterRevocationOverdue",severity="critical",kind="revocation_overdue"}'}
          - {value: 1, labels: '{alertname="MusterDiskFailing",severity="critical"}'}
          - {value: 1, labels: '{alertname="MusterHardwareCritical",severity="critical",kind="hardware_critical"}'}
          - {value: 1, labels: '{alertname="MusterHardwareWarning",severity="warning",kind="hardware_warning"}'}
          - {value: 1, labels: '{alertname="MusterDisksLocked",severity="critical"}'}
          - {value: 1, labels: '{alertname="MusterStorageAtRisk",severity="critical",kind="disk_missing"}'}
          - {value: 1, labels: '{alertname="MusterErasureFailed",severity="warning",kind="erasure_failed"}'}
          - {value: 1, labels: '{alertname="MusterFleetNeedsAttention",severity="warning",kind="apply_failed"}'}
          - {value: 1, labels: '{alertname="MusterNodesDisconnected",severity="warning",status="disconnected"}'}
          - {value: 1, labels: '{alertname="MusterRolloutBlocked",severity="warning",state="halted"}'}
          - {value: 1, labels: '{alertname="MusterRolloutRolledBack",severity="warning",object="rollout",event="rollout_rolled_back"}'}
    alert_rule_test:
      - alertname: MusterNodesDisconnected # not for a reboot
        eval_time: 10m
      - alertname: MusterNodesDisconnected
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, status: disconnected}
            exp_annotations:
              summary: 'Disconnected nodes: 2.'
              description: They receive no changes, and their health is unknown. Run "muster status".

  - name: maintenance that was forgotten
    interval: 5m
    input_series:
      - {series: 'muster_budget_unavailable_nodes{job="full"}', values: 2x80}
      - {series: 'muster_budget_limit_nodes{job="full"}', values: 2x80}
      - {series: 'muster_budget_unavailable_nodes{job="spare"}', values: 1x80}
      - {series: 'muster_budget_limit_nodes{job="spare"}', values: 2x80}
      - {series: 'muster_budget_unavailable_nodes{job="unlimited"}', values: 5x80}
      - {series: 'muster_budget_limit_nodes{job="unlimited"}', values: 0x80}
      - {series: 'muster_planner_enabled{job="stopped"}', values: 0x80}
      - {series: 'muster_planner_enabled{job="running"}', values: 1x80}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3h
      - expr: sum without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 6h5m
        exp_samples:
          - {value: 1, labels: '{alertname="MusterDisruptionBudgetExhausted",severity="warning",job="full"}'}
          - {value: 1, labels: '{alertname="MusterPlanningStopped",severity="warning",job="stopped"}'}

  - name: backups
    interval: 5m
    input_series:
      - {series: 'muster_last_backup_timestamp_seconds{job="old",instance="a"}', values: 60x600}
      - {series: 'muster_last_backup_timestamp_seconds{job="old",instance="b"}', values: 60x600}
      - {series: 'muster_last_backup_timestamp_seconds{job="daily",instance="a"}', values: 60x287 86400x312}
      - {series: 'muster_last_backup_timestamp_seconds{job="never",instance="a"}', values: 0x600}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 47h
      - expr: sum without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 50h
        exp_samples:
          - {value: 1, labels: '{alertname="MusterBackupOld",severity="warning",job="old"}'}

  - name: BMCs
    interval: 1m
    input_series:
      - {series: 'muster_machine_power{job="broken",instance="a",state="unknown"}', values: 1x60}
      - {series: 'muster_machine_power{job="broken",instance="b",state="unknown"}', values: 1x60}
      - {series: 'muster_machine_power{job="updating",instance="a",state="unknown"}', values: 0x40 1x19}
      - {series: 'muster_machine_power{job="updating",instance="a",state="off"}', values: 5x60}
    promql_expr_test:
      - expr: sum without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - {value: 1, labels: '{alertname="MusterBMCFailing",severity="warning",job="broken"}'}

  - name: booters
    interval: 1m
    input_series:
      - {series: 'up{job="muster-booter",instance="down"}', values: 0x30}
      - {series: 'up{job="muster-booter",instance="good"}', values: 1x30}
      - {series: 'muster_booter_feed_age_seconds{instance="bad"}', values: 0+60x30}
      - {series: 'muster_booter_feed_age_seconds{instance="good"}', values: 30x30}
      - {series: 'muster_booter_network_problems{instance="bad",cause="no_carrier"}', values: 1x30}
      - {series: 'muster_booter_network_problems{instance="good",cause="no_carrier"}', values: 0x27 1x2}
      - {series: 'muster_booter_failed_images{instance="bad"}', values: 1x30}
      - {series: 'muster_booter_failed_images{instance="good"}', values: 0x30}
      - {series: 'muster_booter_ignored_requests_total{instance="bad",reason="loader_missing"}', values: 0+4x30}
      - {series: 'muster_booter_ignored_requests_total{instance="good",reason="not_pxe"}', values: 0+4x30}
      - {series: 'muster_booter_ignored_requests_total{instance="good",reason="not_staged"}', values: 0x24 4x5}
      - {series: 'muster_booter_boot_loops_total{instance="bad"}', values: 0x20 1x9}
      - {series: 'muster_booter_boot_loops_total{instance="good"}', values: 3x30}
      - {series: 'muster_booter_conflicting_dhcp_servers{instance="bad"}', values: 1x30}
      - {series: 'muster_booter_conflicting_dhcp_servers{instance="good"}', values: 0x30}
    promql_expr_test:
      - expr: sum without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {value: 1, labels: '{alertname="MusterBooterDown",severity="critical",job="muster-booter",instance="down"}'}
          - {value: 1, labels: '{alertname="MusterBooterNetworkProblem",severity="critical",instance="bad",cause="no_carrier"}'}
          - {value: 1, labels: '{alertname="MusterBooterFeedStale",severity="warning",instance="bad"}'}
          - {value: 1, labels: '{alertname="MusterBooterImageDownloadFailing",severity="warning",instance="bad"}'}
          - {value: 1, labels: '{alertname="MusterBooterCannotServe",severity="warning",instance="bad",reason="loader_missing"}'}
          - {value: 1, labels: '{alertname="MusterBootLoop",severity="warning",instance="bad"}'}
          - {value: 1, labels: '{alertname="MusterConflictingDHCPServer",severity="warning",instance="bad"}'}
