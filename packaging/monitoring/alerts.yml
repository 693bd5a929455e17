# Prometheus alert rules for muster. They expect the jobs musterd and muster-booter; see
# docs/how-to/monitor-muster.md. Every replica of musterd reports the same fleet, so the
# rules in muster-fleet drop the label instance.
groups:
  - name: muster-control-plane
    rules:
      - alert: MusterdDown
        expr: up{job="musterd"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape musterd on {{ $labels.instance }}.
          description: Nodes keep running, but this replica cannot manage them. Check the musterd service, and that the scrape's API key has not expired.

      - alert: MusterDatabaseUnavailable
        expr: muster_database_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: musterd on {{ $labels.instance }} cannot use its database.
          description: Check the database and the free space of the state directory. The musterd log has the cause.

      - alert: MusterDatabaseWritesFailing
        expr: increase(muster_database_commit_failures_total[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Database writes keep failing on {{ $labels.instance }}.
          description: Search the musterd log for "database operation failed".

      - alert: MusterFleetStatusUnavailable
        expr: muster_fleet_status_up == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: musterd on {{ $labels.instance }} cannot read the fleet's status.
          description: Alerts about the fleet cannot fire from this replica. The musterd log has the cause.

      - alert: MusterAPIErrors
        expr: >-
          sum without (route, code) (rate(muster_api_requests_total{code=~"5.."}[5m]))
          / sum without (route, code) (rate(muster_api_requests_total[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanizePercentage }} of the API requests on {{ $labels.instance }} fail.'
          description: The dashboard shows the failing routes, and the musterd log has the cause.

      - alert: MusterPlannerFailing
        expr: increase(muster_planner_failures_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Planning keeps failing on {{ $labels.instance }} ({{ $labels.reason }}).
          description: Rollouts, drains and replacements make no progress. Run "muster rollout plan" and check the musterd log.

      - alert: MusterdBehind
        expr: max without (cause) (muster_lag_seconds) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: musterd on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind.
          description: Changes take longer, and dead nodes are noticed later. Run "muster status", and check the CPU and disk of musterd and its database.

      - alert: MusterCertificateExpiring
        expr: muster_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days.
          description: For the site certificate, renew the files of --tls-cert and --tls-key. musterd renews its server certificate itself, if it can write to its state directory.

      - alert: MusterDoctorCheckFailing
        expr: muster_doctor_status{check=~"schema|disk-space|audit-log|server-clocks|images"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The check {{ $labels.check }} finds a problem on {{ $labels.instance }}.
          description: Run "muster doctor" against that replica for the next step.

  - name: muster-fleet
    rules:
      - alert: MusterModuleDown
        expr: max without (instance) (muster_module_down) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Module {{ $labels.module }} should run, and has no available placement.
          description: Run "muster status" for the cause and the next step.

      - alert: MusterModuleBelowMinimum
        expr: >-
          max without (instance) (muster_module_healthy_placements)
          < max without (instance) (muster_module_minimum_placements)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Module {{ $labels.module }} has fewer healthy placements than its minimum.
          description: Run "muster module placements" to see which are unhealthy, and why.

      - alert: MusterGuestLost
        expr: max without (instance, severity) (muster_attention_items{kind="guest_lost"}) > 0
        labels:
          severity: critical
        annotations:
          summary: 'Virtual machines that were lost with their local disks: {{ $value }}.'
          description: muster does not replace them. Run "muster status".

      - alert: MusterDatabaseWentBack
        expr: max without (instance, severity) (muster_attention_items{kind=~"recovery_mode|nodes_held"}) > 0
        labels:
          severity: critical
        annotations:
          summary: 'The database lost changes, and muster waits for an admin ({{ $labels.kind }}).'
          description: Run "muster admin recovery show".

      - alert: MusterRevocationOverdue
        expr: max without (instance, severity) (muster_attention_items{kind="revocation_overdue"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'Revoked credentials of nodes may still work at a provider ({{ $value }}).'
          description: Run "muster status".

      # The metric is 0 in an installation that has never run musterd backup, and may use other tools.
      - alert: MusterBackupOld
        expr: time() - (max without (instance) (muster_last_backup_timestamp_seconds) > 0) > 2 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The last backup of the control plane is {{ $value | humanizeDuration }} old.
          description: Check the job that runs "musterd backup". A restore would lose every change since then.

      - alert: MusterBMCFailing
        expr: max without (instance, state) (muster_machine_power{state="unknown"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "BMCs that cannot be read: {{ $value }}."
          description: muster cannot power or fence their machines. Run "muster machine power status" to see the errors.

      - alert: MusterStorageAtRisk
        expr: max without (instance, severity) (muster_attention_items{kind=~"pool_unhealthy|disk_missing"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'A pool is degraded or a disk is missing ({{ $labels.kind }}: {{ $value }}).'
          description: Run "muster status" to see the nodes.

      - alert: MusterModuleReportsError
        expr: max without (instance, level) (muster_module_warnings{level="error"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Module {{ $labels.module }} reports an error in its application.
          description: Run "muster status" to see the error and its remedy.

      - alert: MusterModuleReportsWarning
        expr: max without (instance, level) (muster_module_warnings{level="warning"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Module {{ $labels.module }} reports a warning about its application, or cannot check it.
          description: Run "muster status" to see the warning and its remedy.

      - alert: MusterDiskFailing
        expr: max without (instance, condition) (muster_disk_health{condition="failing"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'Disks in use that report their own failure: {{ $value }}.'
          description: Run "muster status" to see where they are, and the command that replaces each.

      # Disks and pools have the alerts above.
      - alert: MusterHardwareCritical
        expr: max without (instance, severity) (muster_attention_items{kind=~"hardware_critical|faulty_limit"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'Nodes have critical hardware faults ({{ $labels.kind }}: {{ $value }}).'
          description: Their workloads still run there. Run "muster status" and "muster machine conditions".

      - alert: MusterHardwareWarning
        expr: max without (instance, severity) (muster_attention_items{kind="hardware_warning"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'Machines with hardware faults that nobody has acknowledged: {{ $value }}.'
          description: Run "muster machine conditions".

      # A quorum of three has no margin while one member reboots.
      - alert: MusterQuorumAtRisk
        expr: max without (instance) (muster_quorums{status=~"no_margin|below_threshold"}) > 0
        for: 30m
        labels:
          severity: critical
        annotations:
          summary: 'A trust quorum cannot lose another member ({{ $labels.status }}: {{ $value }}).'
          description: Encrypted disks may stay locked after a reboot. Run "muster disk encryption status".

      - alert: MusterDisksLocked
        expr: max without (instance) (muster_quorum_locked_disks) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'Encrypted disks that wait for their trust quorum: {{ $value }}.'
          description: Their workloads do not run. Run "muster disk encryption status".

      - alert: MusterErasureFailed
        expr: max without (instance, severity) (muster_attention_items{kind="erasure_failed"}) > 0
        labels:
          severity: warning
        annotations:
          summary: 'Disks that were to be erased may still hold data ({{ $value }}).'
          description: Run "muster status" to see which. Erase them again, or destroy them.

      - alert: MusterNodesDisconnected
        expr: max without (instance) (muster_machines{status="disconnected"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Disconnected nodes: {{ $value }}.'
          description: They receive no changes, and their health is unknown. Run "muster status".

      - alert: MusterRolloutBlocked
        expr: max without (instance) (muster_rollouts{state=~"halted|stalled"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A rollout is {{ $labels.state }}.
          description: Run "muster rollout ls" to see the reason.

      - alert: MusterRolloutRolledBack
        expr: sum without (instance) (increase(muster_transitions_total{object="rollout",event="rollout_rolled_back"}[30m])) > 0
        labels:
          severity: warning
        annotations:
          summary: A rollout was rolled back in the last 30 minutes.
          description: Run "muster rollout ls --all" to see the reason.

      - alert: MusterFleetNeedsAttention
        expr: max without (instance, severity) (muster_attention_items{kind=~"master_key_exposed|secret_exposed|placement_unhealthy|placement_overdue|placement_flapping|spread_lost|plan_waiting|name_reported|apply_failed|recurring_drift|module_rolled_back|access_withheld|labels_lost|agent_rolled_back|delivery_failed|cannot_boot|boot_limit|setup_failed|conflict|plan_refused|guest_stuck|booter_down|webhook_failing|unused_disk_failing|disk_warning|scrub_overdue|automatic_updates|updates_unknown|no_security_source"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: 'The fleet needs attention ({{ $labels.kind }}: {{ $value }}).'
          description: Run "muster status".

      - alert: MusterDisruptionBudgetExhausted
        expr: >-
          max without (instance) (muster_budget_unavailable_nodes)
          >= (max without (instance) (muster_budget_limit_nodes) > 0)
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: The disruption budget has been used up for six hours.
          description: No further node can be drained or rebooted. Run "muster rollout budget show" to see the nodes that use it.

      - alert: MusterPlanningStopped
        expr: max without (instance) (muster_planner_enabled) == 0
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: Planning has been stopped for four hours.
          description: Lost placements are not replaced. Run "muster admin blueprint show" to see who stopped it, and "muster admin blueprint enable" to resume.

  - name: muster-booter
    rules:
      - alert: MusterBooterDown
        expr: up{job="muster-booter"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape the booter on {{ $labels.instance }}.
          description: Machines on its network may be unable to boot. Check the muster-booter service.

      - alert: MusterBooterNetworkProblem
        expr: muster_booter_network_problems{cause!="unreachable"} > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The booter on {{ $labels.instance }} cannot serve a network ({{ $labels.cause }}).
          description: Machines on that network cannot boot. Run "muster boot booter ls" to see the reason.

      - alert: MusterBooterFeedStale
        expr: muster_booter_feed_age_seconds > 120
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The booter on {{ $labels.instance }} has lost contact with the control plane.
          description: It serves known machines from memory, and misses every change. Check its log and its API keys.

      - alert: MusterBooterImageDownloadFailing
        expr: muster_booter_failed_images > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The booter on {{ $labels.instance }} cannot download an image.
          description: Run "muster boot booter ls" to see the error.

      - alert: MusterBooterCannotServe
        expr: increase(muster_booter_ignored_requests_total{reason=~"no_image|not_staged|no_variant|no_address|no_network|unreachable|loader_missing"}[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The booter on {{ $labels.instance }} cannot serve an admitted machine ({{ $labels.reason }}).
          description: Find the MAC address in the booter's log, and run "muster boot explain MAC".

      - alert: MusterBootLoop
        expr: increase(muster_booter_boot_loops_total[30m]) > 0
        labels:
          severity: warning
        annotations:
          summary: A machine is in a boot loop at the booter on {{ $labels.instance }}.
          description: Run "muster status" to see which.

      - alert: MusterConflictingDHCPServer
        expr: muster_booter_conflicting_dhcp_servers > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Another DHCP server answers on the network of the booter on {{ $labels.instance }}.
          description: Machines that accept its offer do not boot from muster. Run "muster boot booter ls" to see its address.
