/* Invariants on leader-only tasks and script queues. */
#include <string.h>

#include "base/min.h"
#include "sim/safety/internal.h"

enum { INTERNAL_REQUESTS_MAX = 64 }; /* allowance for the script host's internal requests */

static void on_script_log(void *ctx, uint32_t host, const char *line)
{
    struct safety *s = ctx;
    timeline_note(s->timeline, safety_timeline_position(s, host), "script: %s", line);
    node_marks_add_log(s->options.marks, safety_mark_position(s, host), line);
}

static void on_script_load_failed(void *ctx, uint32_t host, const char *errmsg)
{
    safety_fail(ctx, host, "scripts can be loaded", "%s", errmsg);
}

static void on_event(void *ctx, uint32_t host, const char *name, raft_term term,
                     struct bytes fields)
{
    struct safety *s = ctx;
    node_marks_add_event(s->options.marks, safety_mark_position(s, host), name, term, fields);
    safety_hooks_on_event(s, host, name, term, fields);
    if (strcmp(name, SAFETY_SINGLETON_EVENT) == 0) {
        safety_singleton_on_event(s, host, fields);
    }
}

/* ---- work and queues ------------------------------------------------------------------------- */

static void on_leader_work(void *ctx, uint32_t host, uint64_t token)
{
    struct safety *s = ctx;
    s->stats.leader_slices++;
    if (token > s->work_token) {
        s->work_token = token;
    } else if (token < s->work_token && s->options.leader_work) {
        safety_fail(s, host, "leader-only work is exclusive",
                    "task with token %llu ran after a task with token %llu started",
                    (unsigned long long)token, (unsigned long long)s->work_token);
    }
}

static void on_scripts_ran(void *ctx, uint32_t host, const struct sim_script_queues *queues)
{
    struct safety *s = ctx;
    struct script_limits limits = s->options.script_limits;
    script_limits_set_defaults(&limits);
    /* The app manager makes requests too, but queues->apps does not count it. */
    const uint64_t pending_max =
        (queues->apps + 1) * (limits.requests_max + SCRIPT_URGENT_REQUESTS_MAX) +
        INTERNAL_REQUESTS_MAX;
    /* Besides each pending request, the queue may hold the cancellation of an earlier one. */
    const uint64_t in_transit_max = 2 * pending_max;
    if (queues->events > limits.events_max || queues->commits > limits.commits_max ||
        queues->pending > pending_max || queues->requests > in_transit_max) {
        safety_fail(s, host, "script queues are bounded",
                    "%llu events, %llu commits, %llu requests pending, %llu in transit",
                    (unsigned long long)queues->events, (unsigned long long)queues->commits,
                    (unsigned long long)queues->pending, (unsigned long long)queues->requests);
    }
}

void safety_scripts_watch(struct sim_watch *watch)
{
    watch->program = safety_singleton_on_program;
    watch->event = on_event;
    watch->script_log = on_script_log;
    watch->script_load_failed = on_script_load_failed;
    watch->leader_work = on_leader_work;
    watch->commit_delivered = safety_hooks_on_delivery;
    watch->scripts_ran = on_scripts_ran;
}
