/* Takes the periodic health samples, and announces problems that appear or end; see health.h. */
#include "base/min.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/writer.h"

/* Returns true if the problem is serious or old enough for the log and the health_change event. */
static bool is_announced(const struct node *n, const struct problem *p)
{
    if (p->code == PROBLEM_PEER_UNREACHABLE) { /* Its severity rises if it persists. */
        return p->severity != SEVERITY_WARNING;
    }
    if ((problem_kinds[p->code].flags & PROBLEM_FLAG_ROUTINE) != 0) {
        return p->age_us >= silence_timeout_us(n);
    }
    return true;
}

static void log_change(const struct node *n, const struct problem *p, bool resolved)
{
    const char *code = problem_kinds[p->code].code;
    if ((problem_kinds[p->code].flags & PROBLEM_FLAG_LOGGED) != 0) {
        return; /* The module that detects the problem logs it. */
    }
    if (resolved) {
        log_info(n->ports.log, "health problem resolved", log_text("code", code),
                 log_text("subject", p->subject));
    } else {
        enum log_level level = p->severity == SEVERITY_WARNING ? LOG_LEVEL_WARN : LOG_LEVEL_ERROR;
        LOG_AT(n->ports.log, level, "health problem", log_text("code", code),
               log_text("severity", severity_name(p->severity)), log_text("cause", p->cause),
               log_text("remedy", p->remedy));
    }
}

static void announce(struct node *n, const struct problem *p, bool resolved)
{
    log_change(n, p, resolved);
    struct buffer fields = {0};
    struct open_map map = map_begin(&fields);
    problem_write_fields(p, &fields);
    write_bool_field(&fields, "resolved", resolved);
    map_end(map);
    hook_events_emit(n, "health_change", raft_current_term(n->raft), buffer_bytes(&fields));
    buffer_close(&fields);
}

/* Replaces n->health.problems with the current problems, and announces the differences. */
static void announce_changes(struct node *n)
{
    struct problems *previous = &n->health.problems, current = {0};
    node_check_health(n, &current);
    /* Apps can report thousands of problems, and this runs on the consensus thread. */
    struct problem_index previous_index, current_index;
    problem_index_init(&previous_index, previous);
    problem_index_init(&current_index, &current);
    for (uint32_t i = 0; i < current.count; i++) {
        struct problem *p = &current.at[i];
        const struct problem *old = problem_index_find(&previous_index, p);
        p->age_us = old != NULL ? old->age_us + silence_sample_us(n) : 0;
        bool is_new = old == NULL || !is_announced(n, old) || old->severity != p->severity;
        if (is_new && is_announced(n, p)) {
            announce(n, p, false);
        }
    }
    for (uint32_t i = 0; i < previous->count; i++) {
        const struct problem *old = &previous->at[i];
        const struct problem *p = problem_index_find(&current_index, old);
        if (is_announced(n, old) && (p == NULL || !is_announced(n, p))) {
            announce(n, old, true);
        }
    }
    problem_index_close(&previous_index);
    problem_index_close(&current_index);
    problems_close(previous);
    *previous = current;
}

void health_start(struct node *n)
{
    n->health.sample_us = node_now(n) + silence_sample_us(n);
    n->health.watermark_us = node_now(n) + HEALTH_WATERMARK_INTERVAL_US;
    health_log_vote_delay(n);
}

void health_tick(struct node *n, uint64_t now_us)
{
    if (now_us < health_deadline(n)) {
        return;
    }
    health_advance_watermark(n, now_us);
    if (now_us < n->health.sample_us) {
        return;
    }
    n->health.sample_us = now_us + silence_sample_us(n);
    n->health.samples++;
    /* The measurements come first, because the later steps evaluate them. */
    health_sample_progress(n);
    health_sample_links(n);
    health_compare_clocks(n);
    stalls_sample(n);
    reads_set_stale(n, health_stale_reason(n));
    if (n->shutdown.stage == SHUTDOWN_NONE) {
        announce_changes(n);
    }
}

uint64_t health_deadline(const struct node *n)
{
    if (!n->started || n->failed) {
        return UINT64_MAX;
    }
    return min_u64(n->health.sample_us, n->health.watermark_us);
}
