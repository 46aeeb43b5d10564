# Unit tests for the alert rules: promtool test rules alerts_test.yml
#
# The series have one sample per minute. Each test checks one time at which the alert is silent and
# one at which it fires.
rule_files: [alerts.yml]

tests:
  - interval: 1m
    input_series:
      - series: up{job="moonkeeper", instance="n1"}
        values: 1x4 0x20
      - series: up{job="moonkeeper", instance="n2"}
        values: 1x4 0x20
      - series: moonkeeper_raft_is_leader{job="moonkeeper", instance="n1"}
        values: 1 0 1 1 1 stale
      - series: moonkeeper_raft_is_leader{job="moonkeeper", instance="n2"}
        values: 0 0 0 0 0 stale
    alert_rule_test:
      - { alertname: MoonkeeperNoLeader, eval_time: 2m, exp_alerts: [] }
      - alertname: MoonkeeperNoLeader
        eval_time: 7m
        exp_alerts:
          - exp_labels: { job: moonkeeper, severity: critical }
            exp_annotations:
              summary: Cluster moonkeeper has no reachable leader.
              runbook: conf/integrations/README.md#moonkeepernoleader

  - interval: 1m
    input_series:
      - series: moonkeeper_raft_is_leader{job="moonkeeper", instance="n1"}
        values: 1x25
      - series: moonkeeper_raft_is_leader{job="moonkeeper", instance="n2"}
        values: 0 1 0 0 0 1x20
    alert_rule_test:
      - { alertname: MoonkeeperMultipleLeaders, eval_time: 3m, exp_alerts: [] }
      - alertname: MoonkeeperMultipleLeaders
        eval_time: 8m
        exp_alerts:
          - exp_labels: { job: moonkeeper, severity: critical }
            exp_annotations:
              summary: Cluster moonkeeper has more than one leader.
              runbook: conf/integrations/README.md#moonkeepermultipleleaders

  - interval: 1m
    input_series:
      - series: moonkeeper_raft_term{job="moonkeeper", instance="n1"}
        values: 0 1 2 3x20 4+1x20
    alert_rule_test:
      - { alertname: MoonkeeperFrequentLeaderChanges, eval_time: 20m, exp_alerts: [] }
      - alertname: MoonkeeperFrequentLeaderChanges
        eval_time: 40m
        exp_alerts:
          - exp_labels: { job: moonkeeper, severity: warning }
            exp_annotations:
              summary: Cluster moonkeeper changes its leader frequently.
              runbook: conf/integrations/README.md#moonkeeperfrequentleaderchanges

  - interval: 1m
    input_series:
      - series: up{job="moonkeeper", instance="n1"}
        values: 1x4 stale
    alert_rule_test:
      - { alertname: MoonkeeperNotScraped, eval_time: 10m, exp_alerts: [] }
      - alertname: MoonkeeperNotScraped
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: Prometheus has no moonkeeper targets.
              runbook: conf/integrations/README.md#moonkeepernotscraped

  - interval: 1m
    input_series:
      - series: up{job="moonkeeper", instance="n1"}
        values: 1x4 0x20
      - series: up{job="moonkeeper", instance="n2"}
        values: 1x25
    alert_rule_test:
      - { alertname: MoonkeeperNodeDown, eval_time: 6m, exp_alerts: [] }
      - alertname: MoonkeeperNodeDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: { job: moonkeeper, instance: n1, severity: warning }
            exp_annotations:
              summary: Prometheus cannot scrape n1.
              runbook: conf/integrations/README.md#moonkeepernodedown

  - interval: 1m
    input_series:
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n3", code="repeated_exits", severity="warning"}
        values: _x5 1x20 stale
    alert_rule_test:
      - { alertname: MoonkeeperNodeCrashing, eval_time: 4m, exp_alerts: [] }
      - { alertname: MoonkeeperHealthWarning, eval_time: 24m, exp_alerts: [] }
      - alertname: MoonkeeperNodeCrashing
        eval_time: 27m
        exp_alerts:
          - exp_labels: { job: moonkeeper, instance: n3, severity: warning }
            exp_annotations:
              summary: Node n3 keeps crashing.
              runbook: conf/integrations/README.md#moonkeepernodecrashing

  - interval: 1m
    input_series:
      - series: moonkeeper_ready{job="moonkeeper", instance="n1"}
        values: 1x4 0x20
      - series: moonkeeper_ready{job="moonkeeper", instance="n2"}
        values: 1x25
    alert_rule_test:
      - { alertname: MoonkeeperNodeNotReady, eval_time: 6m, exp_alerts: [] }
      - alertname: MoonkeeperNodeNotReady
        eval_time: 8m
        exp_alerts:
          - exp_labels: { job: moonkeeper, instance: n1, severity: warning }
            exp_annotations:
              summary: Node n1 cannot serve requests.
              runbook: conf/integrations/README.md#moonkeepernodenotready

  - interval: 1m
    input_series:
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n1", code="peer_unreachable", severity="error", subject="n3", impact="redundancy"}
        values: _x5 1x20
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n2", code="peer_unreachable", severity="error", subject="n3", impact="redundancy"}
        values: _x5 1x20
    alert_rule_test:
      - { alertname: MoonkeeperMemberUnreachable, eval_time: 6m, exp_alerts: [] }
      - alertname: MoonkeeperMemberUnreachable
        eval_time: 8m
        exp_alerts:
          - exp_labels: { job: moonkeeper, subject: n3, severity: warning }
            exp_annotations:
              summary: Member n3 is unreachable from other members.
              runbook: conf/integrations/README.md#moonkeepermemberunreachable

  - interval: 1m
    input_series:
      - series: moonkeeper_quarantined{job="moonkeeper", instance="n1"}
        values: 0x4 1x20
      - series: moonkeeper_quarantined{job="moonkeeper", instance="n2"}
        values: 0x25
    alert_rule_test:
      - { alertname: MoonkeeperNodeQuarantined, eval_time: 6m, exp_alerts: [] }
      - alertname: MoonkeeperNodeQuarantined
        eval_time: 8m
        exp_alerts:
          - exp_labels: { job: moonkeeper, instance: n1, severity: critical }
            exp_annotations:
              summary: Node n1 is quarantined.
              runbook: conf/integrations/README.md#moonkeepernodequarantined

  - interval: 1m
    input_series:
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n1", code="disk_low", severity="warning"}
        values: _x5 1x20
    alert_rule_test:
      - { alertname: MoonkeeperDiskNearlyFull, eval_time: 6m, exp_alerts: [] }
      - alertname: MoonkeeperDiskNearlyFull
        eval_time: 8m
        exp_alerts:
          - exp_labels: { job: moonkeeper, instance: n1, severity: warning }
            exp_annotations:
              summary: The disk of n1 is nearly full.
              runbook: conf/integrations/README.md#moonkeeperdisknearlyfull

  - interval: 1m
    input_series:
      - series: moonkeeper_disk_full{job="moonkeeper", instance="n1"}
        values: 0x4 1x20
      - series: moonkeeper_disk_full{job="moonkeeper", instance="n2"}
        values: 0x25
    alert_rule_test:
      - { alertname: MoonkeeperDiskFull, eval_time: 5m, exp_alerts: [] }
      - alertname: MoonkeeperDiskFull
        eval_time: 7m
        exp_alerts:
          - exp_labels: { job: moonkeeper, instance: n1, severity: critical }
            exp_annotations:
              summary: The disk of n1 is full.
              runbook: conf/integrations/README.md#moonkeeperdiskfull

  - interval: 1m
    input_series:
      - series: moonkeeper_stuck_entry{job="moonkeeper", instance="n1"}
        values: 0x4 4711x20
      - series: moonkeeper_stuck_entry{job="moonkeeper", instance="n2"}
        values: 0x25
    alert_rule_test:
      - { alertname: MoonkeeperNodeStuck, eval_time: 5m, exp_alerts: [] }
      - alertname: MoonkeeperNodeStuck
        eval_time: 7m
        exp_alerts:
          - exp_labels: { job: moonkeeper, instance: n1, severity: critical }
            exp_annotations:
              summary: Node n1 cannot apply a log entry.
              runbook: conf/integrations/README.md#moonkeepernodestuck

  - interval: 1m
    input_series:
      - series: moonkeeper_state_diverged_index{job="moonkeeper", instance="n1"}
        values: 0x4 4711x20
      - series: moonkeeper_state_diverged_index{job="moonkeeper", instance="n2"}
        values: 0x25
    alert_rule_test:
      - { alertname: MoonkeeperStateDiverged, eval_time: 4m, exp_alerts: [] }
      - alertname: MoonkeeperStateDiverged
        eval_time: 5m
        exp_alerts:
          - exp_labels: { job: moonkeeper, severity: critical }
            exp_annotations:
              summary: The replicas of cluster moonkeeper have different states.
              runbook: conf/integrations/README.md#moonkeeperstatediverged

  - interval: 1m
    input_series:
      - series: moonkeeper_quota_used_bytes{job="moonkeeper", instance="n1"}
        values: 79x9 80x20
      - series: moonkeeper_quota_limit_bytes{job="moonkeeper", instance="n1"}
        values: 100x30
    alert_rule_test:
      - { alertname: MoonkeeperQuotaNearlyFull, eval_time: 9m, exp_alerts: [] }
      - alertname: MoonkeeperQuotaNearlyFull
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: moonkeeper, severity: warning }
            exp_annotations:
              summary: Cluster moonkeeper uses at least 80% of its state quota.
              runbook: conf/integrations/README.md#moonkeeperquotanearlyfull

  - interval: 1m
    input_series:
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n1", code="app_report", severity="error", subject="cron/invoices", impact="work"}
        values: _x5 1x20
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n2", code="app_report", severity="error", subject="cron/invoices", impact="work"}
        values: _x5 1x20
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n1", code="app_report", severity="warning", subject="cron/report", impact="none"}
        values: 1x25
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n3", code="app_report", severity="error", subject="worker/web", impact="redundancy"}
        values: 1x25
    alert_rule_test:
      - { alertname: MoonkeeperJobFailing, eval_time: 5m, exp_alerts: [] }
      - alertname: MoonkeeperJobFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: { job: moonkeeper, code: app_report, subject: cron/invoices, severity: critical }
            exp_annotations:
              summary: "Work is down: app_report cron/invoices"
              runbook: conf/integrations/README.md#moonkeeperjobfailing

  - interval: 1m
    input_series:
      - series: moonkeeper_script_tasks_oldest_queued_seconds{job="moonkeeper", instance="n1", queue="tasks", kind="mail"}
        values: 0+60x30 0x10
      - series: moonkeeper_script_tasks_oldest_queued_seconds{job="moonkeeper", instance="n2", queue="tasks", kind="mail"}
        values: 0+60x30 0x10
    alert_rule_test:
      - { alertname: MoonkeeperTasksWaiting, eval_time: 20m, exp_alerts: [] }
      - alertname: MoonkeeperTasksWaiting
        eval_time: 22m
        exp_alerts:
          - exp_labels: { job: moonkeeper, queue: tasks, kind: mail, severity: warning }
            exp_annotations:
              summary: A task of kind mail has waited for more than 15 minutes.
              runbook: conf/integrations/README.md#moonkeepertaskswaiting
      - { alertname: MoonkeeperTasksWaiting, eval_time: 32m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - series: moonkeeper_script_tasks_retained_failures{job="moonkeeper", instance="n1", queue="tasks", kind="mail"}
        values: 0x9 2x20 0x10
      - series: moonkeeper_script_tasks_retained_failures{job="moonkeeper", instance="n2", queue="tasks", kind="mail"}
        values: 0x9 2x20 0x10
    alert_rule_test:
      - { alertname: MoonkeeperTasksFailed, eval_time: 14m, exp_alerts: [] }
      - alertname: MoonkeeperTasksFailed
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: moonkeeper, queue: tasks, kind: mail, severity: warning }
            exp_annotations:
              summary: Tasks of kind mail have failed permanently.
              runbook: conf/integrations/README.md#moonkeepertasksfailed
      - { alertname: MoonkeeperTasksFailed, eval_time: 32m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - series: moonkeeper_script_tasks_evicted_total{job="moonkeeper", instance="n1", queue="tasks", kind="mail"}
        values: 3x9 5x70
      - series: moonkeeper_script_tasks_evicted_total{job="moonkeeper", instance="n2", queue="tasks", kind="mail"}
        values: 3x9 5x70
    alert_rule_test:
      - { alertname: MoonkeeperTasksEvicted, eval_time: 9m, exp_alerts: [] }
      - alertname: MoonkeeperTasksEvicted
        eval_time: 11m
        exp_alerts:
          - exp_labels: { job: moonkeeper, queue: tasks, kind: mail, severity: critical }
            exp_annotations:
              summary: Failed tasks of kind mail were deleted to make room.
              runbook: conf/integrations/README.md#moonkeepertasksevicted
      - { alertname: MoonkeeperTasksEvicted, eval_time: 75m, exp_alerts: [] }

  - interval: 1m
    input_series:
      - series: moonkeeper_script_backup_last_success_timestamp_seconds{job="moonkeeper", instance="n1", app="backup"}
        values: 3600x1700
    alert_rule_test:
      - { alertname: MoonkeeperBackupOverdue, eval_time: 27h, exp_alerts: [] }
      - alertname: MoonkeeperBackupOverdue
        eval_time: 27h15m
        exp_alerts:
          - exp_labels: { job: moonkeeper, severity: critical }
            exp_annotations:
              summary: Cluster moonkeeper has no backup from the last 26 hours.
              runbook: conf/integrations/README.md#moonkeeperbackupoverdue

  - interval: 1m
    input_series:
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n1", code="app_failed", severity="error", subject="report", impact="redundancy"}
        values: 1x25
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n1", code="peer_unreachable", severity="error", subject="n3", impact="redundancy"}
        values: 1x25
    alert_rule_test:
      - { alertname: MoonkeeperHealthError, eval_time: 4m, exp_alerts: [] }
      - alertname: MoonkeeperHealthError
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: moonkeeper, code: app_failed, subject: report, severity: warning }
            exp_annotations:
              summary: Cluster moonkeeper reports the error app_failed.
              runbook: conf/integrations/README.md#moonkeeperhealtherror

  - interval: 1m
    input_series:
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n1", code="slow_disk", severity="warning"}
        values: 1x25
      - series: moonkeeper_health_problem{job="moonkeeper", instance="n1", code="quota_low", severity="warning"}
        values: 1x25
    alert_rule_test:
      - { alertname: MoonkeeperHealthWarning, eval_time: 14m, exp_alerts: [] }
      - alertname: MoonkeeperHealthWarning
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: moonkeeper, code: slow_disk, severity: info }
            exp_annotations:
              summary: Cluster moonkeeper reports the warning slow_disk.
              runbook: conf/integrations/README.md#moonkeeperhealthwarning
