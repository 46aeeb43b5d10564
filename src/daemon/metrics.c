#include "daemon/metrics.h"

#include <string.h>

#include "os/memory_limit.h"
#include "wire/problem.h"
#include "wire/view.h"

static void gauge(struct metrics *m, const char *name, const char *help, double value)
{
    metrics_value(m, name, METRICS_GAUGE, help, value);
}

static void counter(struct metrics *m, const char *name, const char *help, double value)
{
    metrics_value(m, name, METRICS_COUNTER, help, value);
}

static double number(struct bytes map, const char *key)
{
    return (double)view_u64(map, key);
}

/* ---- raft ----------------------------------------------------------------------------------- */

static void peer_rtt_metrics(struct metrics *m, struct bytes peers)
{
    metrics_family(m, "peer_rtt_seconds", METRICS_GAUGE,
                   "Round-trip time to a peer; absent until measured.");
    for (uint32_t i = 0; i < view_count(peers); i++) {
        char id[64];
        struct bytes peer = view_at(peers, i);
        const struct metrics_label label = {"peer", view_text(peer, "id", id, sizeof id)};
        if (!view_is_nil(view_get(peer, "rtt_us"))) {
            metrics_sample(m, &label, 1, number(peer, "rtt_us") / 1e6);
        }
    }
}

static void peer_up_metrics(struct metrics *m, struct bytes peers)
{
    metrics_family(m, "peer_up", METRICS_GAUGE, "1 if this node is connected to the peer.");
    for (uint32_t i = 0; i < view_count(peers); i++) {
        char id[64];
        struct bytes peer = view_at(peers, i);
        const struct metrics_label label = {"peer", view_text(peer, "id", id, sizeof id)};
        metrics_sample(m, &label, 1, view_bool(peer, "online"));
    }
}

static void proposal_metrics(struct metrics *m, const struct node *node)
{
    const struct node_counters *c = node_counters(node);
    gauge(m, "raft_proposals_pending", "Proposals and reads awaiting a reply.",
          (double)node_pending(node));
    counter(m, "raft_proposals_committed_total",
            "Proposals from this node's clients and scripts that were committed and applied.",
            (double)c->proposals[ERR_OK]);
    metrics_family(m, "raft_proposals_rejected_total", METRICS_COUNTER,
                   "Proposals from this node's clients and scripts that failed, by error code.");
    for (int e = ERR_OK + 1; e < ERR_COUNT; e++) {
        const struct metrics_label label = {"code", err_name((enum err)e)};
        if (c->proposals[e] > 0) {
            metrics_sample(m, &label, 1, (double)c->proposals[e]);
        }
    }
}

static void message_metrics(struct metrics *m, const struct node *node)
{
    const struct node_counters *c = node_counters(node);
    counter(m, "messages_sent_total", "Script calls and replies sent to other nodes.",
            (double)c->messages_sent);
    counter(m, "messages_received_total", "Script calls received from other nodes.",
            (double)c->messages_received);
    counter(m, "messages_dropped_total",
            "Script calls refused because a send or receive queue was full.",
            (double)c->messages_dropped);
}

static void raft_metrics(struct metrics *m, struct bytes status, const struct node *node)
{
    gauge(m, "raft_is_leader", "1 on the leader.",
          raft_role(node_raft(node)) == RAFT_LEADER ? 1 : 0);
    gauge(m, "raft_term", "Current term.", number(status, "term"));
    gauge(m, "raft_commit_index", "Last committed entry.", number(status, "commit_index"));
    gauge(m, "raft_applied_index", "Last applied entry.", number(status, "last_applied"));
    gauge(m, "stuck_entry", "Index of the entry that this node cannot apply, or 0.",
          number(view_get(status, "stuck"), "index"));
    gauge(m, "quarantined", "1 if this node is quarantined; status reports the reason.",
          node_quarantine(node) != NULL);
    struct bytes quota = view_get(view_get(status, "state"), "quota");
    gauge(m, "quota_limit_bytes", "State quota.", number(quota, "limit_bytes"));
    gauge(m, "quota_used_bytes", "State size that counts against the quota.",
          number(quota, "used_bytes"));
    gauge(m, "state_diverged_index", "Index at which state divergence was detected, or 0.",
          number(view_get(status, "diverged"), "index"));
    counter(m, "raft_leader_changes_total", "Terms in which this node has known a leader.",
            (double)node_counters(node)->leader_changes);
    gauge(m, "raft_leader_silence_max_seconds",
          "Longest interval without a message from the leader in this term.",
          number(status, "leader_silence_max_us") / 1e6);
    gauge(m, "lease_remaining_seconds", "Time remaining on the leader lease.",
          number(status, "lease_remaining_ms") / 1e3);
    proposal_metrics(m, node);
    peer_rtt_metrics(m, view_get(status, "peers"));
    peer_up_metrics(m, view_get(status, "peers"));
    message_metrics(m, node);
}

/* ---- health --------------------------------------------------------------------------------- */

static void problem_metrics(struct metrics *m, struct node *node)
{
    struct problems problems = {0};
    node_check_health(node, &problems);
    gauge(m, "ready", "1 if this node has no critical problem.",
          problems_find_critical(&problems) == NULL);
    metrics_family(m, "health_problem", METRICS_GAUGE,
                   "1 for each current problem, by code, severity, subject and impact.");
    for (uint32_t i = 0; i < problems.count; i++) {
        const struct problem *p = &problems.at[i];
        const struct metrics_label labels[] = {{"code", problem_kinds[p->code].code},
                                               {"severity", severity_name(p->severity)},
                                               {"subject", p->subject},
                                               {"impact", impact_name(p->impact)}};
        metrics_sample(m, labels, sizeof labels / sizeof *labels, 1);
    }
    problems_close(&problems);
}

static void stall_metrics(struct metrics *m, struct bytes stalls)
{
    gauge(m, "disk_stall_seconds", "Time for which the oldest pending sync has been waiting.",
          number(stalls, "disk_us") / 1e6);
    gauge(m, "raft_commit_stall_seconds", "Time for which an entry has remained uncommitted.",
          number(stalls, "commit_us") / 1e6);
    gauge(m, "raft_apply_stall_seconds", "Time for which a committed entry has remained unapplied.",
          number(stalls, "apply_us") / 1e6);
    gauge(m, "scripts_stall_seconds", "Time for which the script thread has been blocked.",
          number(stalls, "scripts_us") / 1e6);
}

/* ---- disk ----------------------------------------------------------------------------------- */

static void disk_metrics(struct metrics *m, struct bytes status, struct posix_fs *fs)
{
    struct bytes disk = view_get(status, "disk"), snapshot = view_get(status, "snapshot");
    struct histogram syncs;
    posix_fs_syncs(fs, &syncs);
    metrics_family(m, "disk_fsync_seconds", METRICS_HISTOGRAM,
                   "Duration of fdatasync calls for the log and snapshots.");
    metrics_histogram(m, NULL, 0, &syncs);
    counter(m, "disk_batches_total", "Batches written and synced.", number(disk, "batches"));
    counter(m, "disk_written_bytes_total", "Bytes of log written.", number(disk, "bytes"));
    if (view_u64(disk, "capacity_bytes") > 0) {
        gauge(m, "disk_capacity_bytes", "Size of the file system of the data directory.",
              number(disk, "capacity_bytes"));
        gauge(m, "disk_free_bytes", "Space on that file system that is available to the node.",
              number(disk, "free_bytes"));
    }
    gauge(m, "disk_full", "1 while the disk is full.", view_bool(disk, "full"));
    counter(m, "disk_scrubs_total", "Complete verifications of the data directory.",
            number(disk, "scrubs"));
    counter(m, "disk_repairs_total", "Repairs of damaged files from memory.",
            number(disk, "repairs"));
    gauge(m, "snapshot_index", "Index of the last entry in the snapshot, or 0.",
          number(snapshot, "index"));
    gauge(m, "snapshot_size_bytes", "Size of the snapshot.", number(snapshot, "bytes"));
    gauge(m, "snapshot_age_seconds", "Age of the last entry in the snapshot.",
          number(snapshot, "age_ms") / 1e3);
    gauge(m, "snapshot_log_first_index", "First entry that is still in the log.",
          number(snapshot, "first_index"));
}

/* ---- subscriptions -------------------------------------------------------------------------- */

/* Writes one sample per subscription: the field `key` of its status, multiplied by scale. */
static void sample_subscriptions(struct metrics *m, struct bytes list, const char *key,
                                 double scale)
{
    for (uint32_t i = 0; i < view_count(list); i++) {
        char name[64];
        struct bytes item = view_at(list, i);
        const struct metrics_label label = {"subscription",
                                            view_text(item, "name", name, sizeof name)};
        metrics_sample(m, &label, 1, number(item, key) * scale);
    }
}

static void subscription_metrics(struct metrics *m, struct bytes list)
{
    metrics_family(m, "subscription_lag_changes", METRICS_GAUGE,
                   "Changes that a subscription has not acknowledged.");
    sample_subscriptions(m, list, "lag", 1);
    metrics_family(m, "subscription_lag_seconds", METRICS_GAUGE,
                   "Age of the oldest change in a subscription's backlog.");
    sample_subscriptions(m, list, "lag_ms", 1e-3);
    metrics_family(m, "subscription_backlog_bytes", METRICS_GAUGE,
                   "Size of a subscription's backlog.");
    sample_subscriptions(m, list, "bytes", 1);
    metrics_family(m, "subscription_limit_bytes", METRICS_GAUGE,
                   "Size limit of a subscription's backlog.");
    sample_subscriptions(m, list, "max_bytes", 1);
    metrics_family(m, "subscription_dropped_total", METRICS_COUNTER,
                   "Changes that a subscription has dropped for lack of space.");
    sample_subscriptions(m, list, "dropped", 1);
}

/* ---- scripts -------------------------------------------------------------------------------- */

enum { HOOK_LABELS = 3 };

/* The labels of a hook, and the storage for their values. */
struct hook_labels {
    char app[64], event[64], hook[64];
    struct metrics_label labels[HOOK_LABELS];
};

static void label_hook(struct bytes hook, struct hook_labels *out)
{
    out->labels[0] =
        (struct metrics_label){"app", view_text(hook, "app", out->app, sizeof out->app)};
    out->labels[1] =
        (struct metrics_label){"event", view_text(hook, "event", out->event, sizeof out->event)};
    out->labels[2] =
        (struct metrics_label){"hook", view_text(hook, "name", out->hook, sizeof out->hook)};
}

/* Writes a metric with one sample per hook: the field `key` of its status. */
static void write_hook_metric(struct metrics *m, struct bytes hooks, const char *name,
                              enum metrics_kind kind, const char *help, const char *key)
{
    metrics_family(m, name, kind, help);
    for (uint32_t i = 0; i < view_count(hooks); i++) {
        struct hook_labels l;
        struct bytes hook = view_at(hooks, i);
        label_hook(hook, &l);
        metrics_sample(m, l.labels, HOOK_LABELS, number(hook, key));
    }
}

static void hook_durations(struct metrics *m, struct bytes hooks)
{
    metrics_family(m, "hook_duration_seconds", METRICS_HISTOGRAM,
                   "Duration of hook calls, including waits.");
    for (uint32_t i = 0; i < view_count(hooks); i++) {
        struct hook_labels l;
        struct bytes hook = view_at(hooks, i), buckets = view_get(hook, "buckets");
        struct histogram h = {.sum_us = view_u64(hook, "sum_us")};
        /* There is one bucket for each bound, and a last one for larger values. */
        for (uint32_t j = 0; j <= HISTOGRAM_BOUNDS; j++) {
            h.counts[j] = view_as_u64(view_at(buckets, j));
        }
        label_hook(hook, &l);
        metrics_histogram(m, l.labels, HOOK_LABELS, &h);
    }
}

/* Writes a metric with one sample per app: the field `key` of its status. */
static void write_app_metric(struct metrics *m, struct bytes apps, const char *name,
                             enum metrics_kind kind, const char *help, const char *key)
{
    metrics_family(m, name, kind, help);
    for (uint32_t i = 0; i < view_count(apps); i++) {
        char text[64];
        struct bytes app = view_at(apps, i);
        const struct metrics_label label = {"app", view_text(app, "app", text, sizeof text)};
        metrics_sample(m, &label, 1, number(app, key));
    }
}

static void app_failures(struct metrics *m, struct bytes apps)
{
    metrics_family(m, "app_failed", METRICS_GAUGE, "1 if the app's main chunk failed.");
    for (uint32_t i = 0; i < view_count(apps); i++) {
        char text[64], state[16];
        struct bytes app = view_at(apps, i);
        const struct metrics_label label = {"app", view_text(app, "app", text, sizeof text)};
        metrics_sample(m, &label, 1,
                       strcmp(view_text(app, "state", state, sizeof state), "failed") == 0);
    }
}

static void script_metrics(struct metrics *m, const struct script_host *scripts)
{
    struct slice hooks_owned = script_host_hooks(scripts), apps_owned = script_host_apps(scripts);
    struct bytes hooks = slice_bytes(hooks_owned), apps = slice_bytes(apps_owned);
    hook_durations(m, hooks);
    write_hook_metric(m, hooks, "hook_lag_entries", METRICS_GAUGE,
                      "Events or committed entries queued for the hook.", "lag");
    write_hook_metric(m, hooks, "hook_errors_total", METRICS_COUNTER, "Failed hook calls.",
                      "errors");
    write_hook_metric(m, hooks, "hook_killed_total", METRICS_COUNTER,
                      "Hook calls killed for exceeding their budget or timeout.", "killed");
    write_app_metric(m, apps, "task_running", METRICS_GAUGE, "Running tasks.", "tasks");
    write_app_metric(m, apps, "task_killed_total", METRICS_COUNTER, "Tasks that were killed.",
                     "tasks_killed");
    write_app_metric(m, apps, "script_errors_total", METRICS_COUNTER, "Script errors.", "errors");
    write_app_metric(m, apps, "lua_memory_bytes", METRICS_GAUGE,
                     "Memory used by an app's Lua state.", "memory_bytes");
    write_app_metric(m, apps, "app_generation", METRICS_GAUGE,
                     "App generation; starts at 1 and increases with each reload.", "generation");
    app_failures(m, apps);
    slice_close(&hooks_owned);
    slice_close(&apps_owned);
    struct slice own = script_host_metrics(scripts); /* script-defined metrics */
    buffer_add_bytes(&m->out, slice_bytes(own));
    slice_close(&own);
}

/* ---- the process ---------------------------------------------------------------------------- */

static void process_metrics(struct metrics *m, const struct daemon_metrics_sources *sources)
{
    metrics_family(m, "build_info", METRICS_GAUGE, "1, with the release as the label version.");
    metrics_sample(m, &(struct metrics_label){"version", MK_VERSION}, 1, 1);
    gauge(m, "clients", "Open RPC connections.", (double)rpc_server_connections(sources->clients));
    gauge(m, "client_memory_bytes", "Memory held for clients; see limits.client_bytes.",
          (double)budget_used_bytes(sources->budget));
    counter(m, "clients_evicted_total",
            "Client connections closed to free memory; see limits.client_bytes.",
            (double)node_counters(sources->node)->clients_evicted);
    counter(m, "clients_refused_total",
            "Client connections rejected because of the connection limit.",
            (double)rpc_server_rejected_total(sources->clients));
    counter(m, "log_lines_dropped_total", "Log lines dropped because the log reader was too slow.",
            (double)log_dropped_count(sources->log));
}

/* These have no prefix, because generic dashboards and alert rules expect the standard names. */
static void standard_metrics(struct metrics *m, const struct daemon_metrics_sources *sources)
{
    /* Whole seconds, because a value with a fraction would not be written with all its digits. */
    int64_t started_s = sources->started_ms / 1000;
    const char *prefix = m->prefix;
    m->prefix = "";
    gauge(m, "process_start_time_seconds", "Unix time at which the node started.",
          (double)started_s);
    gauge(m, "process_resident_memory_bytes", "Resident memory of the node process.",
          (double)memory_resident_bytes());
    m->prefix = prefix;
}

void daemon_metrics_write(const struct daemon_metrics_sources *sources, struct metrics *page)
{
    struct buffer status = {0};
    node_status(sources->node, &status);
    raft_metrics(page, buffer_bytes(&status), sources->node);
    problem_metrics(page, sources->node);
    stall_metrics(page, view_get(buffer_bytes(&status), "stalls"));
    disk_metrics(page, buffer_bytes(&status), sources->fs);
    subscription_metrics(page, view_get(buffer_bytes(&status), "subscriptions"));
    process_metrics(page, sources);
    standard_metrics(page, sources);
    if (sources->scripts != NULL) {
        script_metrics(page, sources->scripts);
    }
    buffer_close(&status);
}
