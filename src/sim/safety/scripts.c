/* Invariants on the delivery of commits and elections, leader-only tasks and script queues. */
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "sim/safety/internal.h"
#include "wire/view.h"

enum { INTERNAL_REQUESTS_MAX = 64 }; /* allowance for the script host's internal requests */

enum { TERM_CHANGE, LEADER_ELECTED, LEADER_READY };
static const char *const election_events[] = {"term_change", "leader_elected", "leader_ready"};

static struct timeline_at timeline_position(const struct safety *s, uint32_t host)
{
    return (struct timeline_at){.time_us = world_now_us(s->world), .host = host};
}

void safety_scripts_started(struct safety *s, uint32_t host)
{
    s->hosts[host].cursors_count = 0;
    memset(s->hosts[host].election, 0, sizeof s->hosts[host].election);
    raft_term term = s->hosts[host].term;
    s->hosts[host].election[TERM_CHANGE] =
        (struct election_model){.term = term, .count = 1, .applies = term != 0};
    s->delegator = s->delegator == host + 1 ? 0 : s->delegator;
}

static void on_script_log(void *ctx, uint32_t host, const char *line)
{
    struct safety *s = ctx;
    timeline_note(s->timeline, timeline_position(s, host), "script: %s", line);
    node_marks_add_log(s->options.marks, safety_mark_position(s, host), line);
}

static void on_script_load_failed(void *ctx, uint32_t host, const char *errmsg)
{
    safety_fail(ctx, host, "scripts can be loaded", "%s", errmsg);
}

/* ---- delegated leases ------------------------------------------------------------------------ */

static void check_delegation_expired(struct safety *s, uint32_t host, const char *action)
{
    uint64_t now_us = world_now_us(s->world);
    if (s->options.leases && s->delegator != host + 1 && now_us < s->delegated_until_us) {
        safety_fail(s, host, "delegated leases are exclusive",
                    "%s %llu us before the lease delegated by an earlier leader expired", action,
                    (unsigned long long)(s->delegated_until_us - now_us));
    }
}

void safety_record_delegation(struct safety *s, uint32_t host, uint64_t sent_us,
                              uint64_t duration_us)
{
    check_delegation_expired(s, host, "delegated a lease");
    /* The holder has the slowest permitted clock. */
    uint64_t until_us = sent_us + duration_us * 1000 / (1000 - s->options.drift_permille);
    s->delegated_until_us = max_u64(s->delegated_until_us, until_us);
    s->delegator = host + 1;
}

/* ---- commits --------------------------------------------------------------------------------- */

static struct commit_cursor *get_cursor(struct host_model *h, uint64_t cursor)
{
    for (size_t i = 0; i < h->cursors_count; i++) {
        if (h->cursors[i].cursor == cursor) {
            return &h->cursors[i];
        }
    }
    ARRAY_MAKE_ROOM(h->cursors, h->cursors_count, h->cursors_capacity, 4);
    h->cursors[h->cursors_count] = (struct commit_cursor){.cursor = cursor};
    return &h->cursors[h->cursors_count++];
}

static void on_commit_delivered(void *ctx, uint32_t host, const struct script_delivery *delivery)
{
    struct safety *s = ctx;
    struct host_model *h = &s->hosts[host];
    struct commit_cursor *position = get_cursor(h, delivery->cursor);
    s->stats.commits_delivered += !delivery->is_gap;
    s->stats.gaps_reported += delivery->is_gap;
    if (!delivery->is_gap && delivery->last > h->applied_max) {
        safety_fail(s, host, "commit hooks: applied first",
                    "hook received index %llu, but the applied index is %llu",
                    (unsigned long long)delivery->last, (unsigned long long)h->applied_max);
    } else if (position->last != 0 && delivery->first != position->last + 1) {
        safety_fail(s, host, "commit hooks receive each entry once, in order",
                    "hook received index %llu after %llu", (unsigned long long)delivery->first,
                    (unsigned long long)position->last);
    }
    position->last = delivery->last;
}

/* ---- elections ------------------------------------------------------------------------------- */

static void record_election_event(struct host_model *h, const char *name, raft_term term)
{
    for (int i = 0; i < ELECTION_EVENTS; i++) {
        struct election_model *e = &h->election[i];
        if (strcmp(name, election_events[i]) == 0) {
            e->count = e->term == term ? e->count + 1 : 1;
            e->term = term;
            e->applies = true;
        } else if (i != TERM_CHANGE && strcmp(name, "leader_lost") == 0) {
            e->applies = false;
        }
    }
}

static void check_election_call(struct safety *s, uint32_t host, struct bytes fields)
{
    struct bytes call = view_get(fields, "payload");
    uint64_t app = view_u64(call, "app"), event = view_u64(call, "event");
    raft_term term = view_u64(call, "term");
    if (app >= SAFETY_APPS || event >= ELECTION_EVENTS) {
        return;
    }
    struct election_model *e = &s->hosts[host].election[event];
    bool is_older = term < e->calls[app].term;
    e->calls[app].count = e->calls[app].term == term ? e->calls[app].count + 1 : 1;
    e->calls[app].term = term;
    /* A node that loses a leader and finds it again announces it twice in the same term. */
    if (is_older || term > e->term || (term == e->term && e->calls[app].count > e->count)) {
        safety_fail(s, host, "hooks receive each election event once, in order",
                    "unexpected call %u of the %s hook for term %llu", e->calls[app].count,
                    election_events[event], (unsigned long long)term);
    }
}

bool safety_knows_election(const struct safety *s, uint32_t host, enum safety_app app)
{
    for (int i = 0; i < ELECTION_EVENTS; i++) {
        const struct election_model *e = &s->hosts[host].election[i];
        if (e->applies && e->calls[app].term != e->term) {
            return false;
        }
    }
    return true;
}

static void on_event(void *ctx, uint32_t host, const char *name, raft_term term,
                     struct bytes fields)
{
    struct safety *s = ctx;
    node_marks_add_event(s->options.marks, safety_mark_position(s, host), name, term, fields);
    record_election_event(&s->hosts[host], name, term);
    if (strcmp(name, SAFETY_ELECTION_EVENT) == 0) {
        check_election_call(s, host, fields);
    } else if (strcmp(name, SAFETY_SINGLETON_EVENT) == 0) {
        safety_singleton_on_event(s, host, fields);
    } else if (strcmp(name, "leader_ready") == 0) {
        check_delegation_expired(s, host, "became ready");
    }
}

/* ---- work and queues ------------------------------------------------------------------------- */

static void on_leader_work(void *ctx, uint32_t host, uint64_t token)
{
    struct safety *s = ctx;
    s->stats.leader_slices++;
    check_delegation_expired(s, host, "ran a leader-only task");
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
    const uint64_t pending_max =
        limits.requests_max + SCRIPT_URGENT_REQUESTS_MAX + INTERNAL_REQUESTS_MAX;
    /* Each request may follow the cancellation of another. */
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
    watch->commit_delivered = on_commit_delivered;
    watch->scripts_ran = on_scripts_ran;
}
