# Prometheus alert rules. ../README.md has a runbook entry for each alert.
#
# Each cluster must have its own scrape job, whose name begins with "moonkeeper".
groups:
  - name: moonkeeper
    rules:
      - alert: MoonkeeperNoLeader
        expr: |
          max by (job) (up{job=~"moonkeeper.*"})
          unless max by (job) (moonkeeper_raft_is_leader) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.job }} has no reachable leader."
          runbook: conf/integrations/README.md#moonkeepernoleader

      - alert: MoonkeeperMultipleLeaders
        expr: sum by (job) (moonkeeper_raft_is_leader) > 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.job }} has more than one leader."
          runbook: conf/integrations/README.md#moonkeepermultipleleaders

      - alert: MoonkeeperFrequentLeaderChanges
        # The term counts each election once. A node's own counter also rises when the node restarts.
        expr: max by (job) (moonkeeper_raft_term) - max by (job) (moonkeeper_raft_term offset 15m) > 4
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.job }} changes its leader frequently."
          runbook: conf/integrations/README.md#moonkeeperfrequentleaderchanges

      - alert: MoonkeeperNotScraped
        expr: absent(up{job=~"moonkeeper.*"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus has no moonkeeper targets."
          runbook: conf/integrations/README.md#moonkeepernotscraped

      - alert: MoonkeeperNodeDown
        expr: up{job=~"moonkeeper.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: conf/integrations/README.md#moonkeepernodedown

      - alert: MoonkeeperNodeCrashing
        # The range bridges the scrapes that fail during further crashes.
        expr: max by (job, instance) (max_over_time(moonkeeper_health_problem{code="repeated_exits"}[5m]))
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} keeps crashing."
          runbook: conf/integrations/README.md#moonkeepernodecrashing

      - alert: MoonkeeperNodeNotReady
        expr: moonkeeper_ready == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} cannot serve requests."
          runbook: conf/integrations/README.md#moonkeepernodenotready

      - alert: MoonkeeperMemberUnreachable
        expr: max by (job, subject) (moonkeeper_health_problem{code="peer_unreachable"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.subject }} is unreachable from other members."
          runbook: conf/integrations/README.md#moonkeepermemberunreachable

      - alert: MoonkeeperNodeQuarantined
        expr: moonkeeper_quarantined == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} is quarantined."
          runbook: conf/integrations/README.md#moonkeepernodequarantined

      - alert: MoonkeeperDiskNearlyFull
        expr: max by (job, instance) (moonkeeper_health_problem{code="disk_low"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full."
          runbook: conf/integrations/README.md#moonkeeperdisknearlyfull

      - alert: MoonkeeperDiskFull
        expr: moonkeeper_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full."
          runbook: conf/integrations/README.md#moonkeeperdiskfull

      - alert: MoonkeeperNodeStuck
        expr: moonkeeper_stuck_entry > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} cannot apply a log entry."
          runbook: conf/integrations/README.md#moonkeepernodestuck

      - alert: MoonkeeperStateDiverged
        expr: max by (job) (moonkeeper_state_diverged_index) > 0
        labels: { severity: critical }
        annotations:
          summary: "The replicas of cluster {{ $labels.job }} have different states."
          runbook: conf/integrations/README.md#moonkeeperstatediverged

      - alert: MoonkeeperQuotaNearlyFull
        expr: max by (job) (moonkeeper_quota_used_bytes / moonkeeper_quota_limit_bytes) >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.job }} uses at least 80% of its state quota."
          runbook: conf/integrations/README.md#moonkeeperquotanearlyfull

      - alert: MoonkeeperJobFailing
        # Evictions have their own alert.
        expr: |
          max by (job, code, subject) (
            moonkeeper_health_problem{impact="work", subject!~"[^/]+/evicted/.+"}
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Work is down: {{ $labels.code }} {{ $labels.subject }}"
          runbook: conf/integrations/README.md#moonkeeperjobfailing

      - alert: MoonkeeperTasksWaiting
        expr: |
          max by (job, queue, kind) (
            moonkeeper_script_tasks_oldest_queued_seconds
            unless on (job, instance) moonkeeper_ready == 0
          ) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A task of kind {{ $labels.kind }} has waited for more than 15 minutes."
          runbook: conf/integrations/README.md#moonkeepertaskswaiting

      - alert: MoonkeeperTasksFailed
        expr: |
          max by (job, queue, kind) (
            moonkeeper_script_tasks_retained_failures
            unless on (job, instance) moonkeeper_ready == 0
          ) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks of kind {{ $labels.kind }} have failed permanently."
          runbook: conf/integrations/README.md#moonkeepertasksfailed

      - alert: MoonkeeperTasksEvicted
        expr: |
          max by (job, queue, kind) (increase(moonkeeper_script_tasks_evicted_total[1h])) > 0
        labels: { severity: critical }
        annotations:
          summary: "Failed tasks of kind {{ $labels.kind }} were deleted to make room."
          runbook: conf/integrations/README.md#moonkeepertasksevicted

      - alert: MoonkeeperBackupOverdue
        expr: |
          time() - max by (job) (moonkeeper_script_backup_last_success_timestamp_seconds) > 26 * 3600
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.job }} has no backup from the last 26 hours."
          runbook: conf/integrations/README.md#moonkeeperbackupoverdue

      - alert: MoonkeeperHealthError
        expr: |
          max by (job, code, subject) (
            moonkeeper_health_problem{
              severity="error", impact="redundancy", code!~"app_report|diverged|peer_unreachable"
            }
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.job }} reports the error {{ $labels.code }}."
          runbook: conf/integrations/README.md#moonkeeperhealtherror

      - alert: MoonkeeperHealthWarning
        expr: |
          max by (job, code, subject) (
            moonkeeper_health_problem{
              severity="warning", code!~"disk_low|peer_unreachable|quota_low|repeated_exits"
            }
          )
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Cluster {{ $labels.job }} reports the warning {{ $labels.code }}."
          runbook: conf/integrations/README.md#moonkeeperhealthwarning
