/* Computes the list of a node's problems; see health.h. */
#include "node/health/backlogs.h"
#include "node/health/margins.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/problem.h"
#include "wire/writer.h"

static void check_lifecycle(struct node *n, struct problems *out)
{
    if (n->cluster_id == 0) {
        problems_add(out, PROBLEM_NOT_JOINED, "", "node has not joined a cluster: %s",
                     node_wait_reason(n));
    }
    if (node_quarantine(n) != NULL) {
        problems_add(out, PROBLEM_QUARANTINED, "", "node is quarantined: %s", node_quarantine(n));
    }
    if (n->failed || n->shutdown.stage != SHUTDOWN_NONE) {
        problems_add(out, PROBLEM_SHUTTING_DOWN, "", "node is shutting down");
    }
}

static void check_state(struct node *n, struct problems *out)
{
    if (node_stuck_reason(n) != NULL) {
        problems_add(out, PROBLEM_STUCK, "", "node is stuck: %s", node_stuck_reason(n));
    }
    if (node_divergence(n) != NULL) {
        struct problem *problem = problems_add(out, PROBLEM_DIVERGED, "", "%s", node_divergence(n));
        if (hash_check_has_diverged(n, n->id)) { /* The wrong state is this node's own. */
            problem->severity = SEVERITY_CRITICAL;
        }
    }
}

static void check_host(struct node *n, struct problems *out)
{
    if (n->options.check_host != NULL) {
        n->options.check_host(n->options.check_host_ctx, out);
    }
}

static void check_apps(struct node *n, struct problems *out)
{
    if (n->scripts != NULL) {
        script_host_check_health(n->scripts, out);
    }
}

/* Each check inspects the current state of a subsystem, so a problem is no longer reported once its
 * cause is resolved. The checks are ordered so that a root cause is listed before its symptoms. */
static void (*const checks[])(struct node *n, struct problems *out) = {
    check_lifecycle,
    check_state,
    health_check_disk,
    repair_check_health,
    health_check_links,
    health_check_foreign_peers,
    health_check_promises,
    health_check_quorum,
    health_check_log,
    health_check_scripts,
    health_check_clock,
    margins_check_health,
    quota_check_health,
    check_host,
    users_check_health,
    evictions_check_health,
    check_apps,
    backlogs_check_health,
    health_check_machines,
    machine_errors_check_health,
    script_leases_check_health,
};

void node_check_health(struct node *n, struct problems *out)
{
    for (size_t i = 0; i < sizeof checks / sizeof checks[0]; i++) {
        checks[i](n, out);
    }
    problems_assess(out, node_is_leader(n));
}

void health_write(struct node *n, bool with_problems, struct buffer *out)
{
    struct problems problems = {0};
    node_check_health(n, &problems);
    struct open_map map = map_begin(out);
    write_bool_field(out, "ready", problems_find_critical(&problems) == NULL);
    write_bool_field(out, "has_leader", health_has_leader(n));
    write_bool_field(out, "is_stale", node_stale_reason(n) != NULL);
    if (with_problems) {
        write_text(out, "problems");
        problems_write(&problems, out);
    }
    map_end(map);
    problems_close(&problems);
}

const char *node_stale_reason(const struct node *n)
{
    return n->reads.stale_reason;
}
