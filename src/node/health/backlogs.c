#include "node/health/backlogs.h"

#include <inttypes.h>
#include <string.h>

#include "machine/subscriptions/subscriptions.h"
#include "node/node_internal.h"
#include "wire/problem.h"
#include "wire/reader.h"
#include "wire/view.h"

enum { NEARLY_FULL_PERCENT = 80, LAG_MAX_MS = 60000, REFUSAL_SHOWN_MS = 60000 };

/* Information that the checks need about one subscription. */
struct backlog_status {
    const char *name;
    struct subscription_activity activity;
    /* See subscriptions_write_status(). */
    uint64_t bytes, max_bytes, lag_ms;
    bool has_gap;
};

void backlogs_write_status(struct node *n, struct buffer *out)
{
    subscriptions_write_status(machines_subscriptions(n->machines), node_cluster_time_ms(n), out);
}

/* Returns true if the backlog has refused a write because it is full. */
static bool is_refusing_writes(const struct backlog_status *s, int64_t now_ms)
{
    if (s->bytes < s->max_bytes / 2) {
        return false; /* The backlog has room, so a refusal means that one write was too large. */
    }
    /* A refusal counts until the next acknowledgment, but at least for REFUSAL_SHOWN_MS. Otherwise,
     * each acknowledgment of a subscriber that is too slow would briefly resolve the problem. */
    const int64_t refused_ms = s->activity.refused_ms;
    const bool is_recent = refused_ms != 0 && now_ms - refused_ms < REFUSAL_SHOWN_MS;
    return refused_ms > s->activity.acknowledged_ms || is_recent;
}

static bool is_nearly_full(const struct backlog_status *s)
{
    /* max_bytes can be as large as INT64_MAX, so it cannot be multiplied by the percentage. */
    return s->bytes * 100 / NEARLY_FULL_PERCENT >= s->max_bytes;
}

static void check_space(const struct backlog_status *s, int64_t now_ms, struct problems *out)
{
    const char *name = s->name;
    if (s->has_gap) {
        struct problem *problem =
            problems_add(out, PROBLEM_SUBSCRIPTION_FULL, name,
                         "subscription %s has dropped changes for lack of space", name);
        problem->severity = SEVERITY_ERROR;
    } else if (is_refusing_writes(s, now_ms)) {
        struct problem *problem =
            problems_add(out, PROBLEM_SUBSCRIPTION_FULL, name,
                         "the backlog of subscription %s is full, and writes are refused", name);
        problem->severity = SEVERITY_ERROR;
    } else if (is_nearly_full(s)) {
        problems_add(out, PROBLEM_SUBSCRIPTION_FULL, name,
                     "the backlog of subscription %s uses %" PRIu64 " of %" PRIu64 " bytes", name,
                     s->bytes, s->max_bytes);
    }
}

/* Returns true if the list has the problem hook_failing for the handler of this subscription. */
static bool is_handler_failing(const char *name, const struct problems *problems)
{
    static const char infix[] = "/subscription:";
    for (uint32_t i = 0; i < problems->count; i++) {
        const struct problem *problem = &problems->at[i];
        const char *found = strstr(problem->subject, infix);
        if (problem->code == PROBLEM_HOOK_FAILING && found != NULL &&
            strcmp(found + strlen(infix), name) == 0) {
            return true;
        }
    }
    return false;
}

/* The subscriber cannot report this itself: it may hang, be absent, or keep being restarted. */
static void check_lag(const struct backlog_status *s, int64_t now_ms, struct problems *out)
{
    if (s->lag_ms < LAG_MAX_MS || is_handler_failing(s->name, out)) {
        return;
    }
    const bool is_stalled = now_ms - s->activity.acknowledged_ms >= LAG_MAX_MS;
    struct problem *problem = problems_add(
        out, PROBLEM_SUBSCRIPTION_LAG, s->name, "subscription %s is %" PRIu64 " s behind%s",
        s->name, s->lag_ms / 1000, is_stalled ? ", and delivers nothing" : "");
    if (is_stalled) {
        problem->severity = SEVERITY_ERROR;
    }
}

/* Combines a subscription's entry in the in-memory index with its item in the status list. */
static struct backlog_status decode_status(const struct subscribed_prefix *entry, struct bytes item)
{
    return (struct backlog_status){
        .name = entry->name,
        .activity = entry->activity,
        .bytes = view_u64(item, "bytes"),
        .max_bytes = view_u64(item, "max_bytes"),
        .lag_ms = view_u64(item, "lag_ms"),
        .has_gap = view_bool(item, "has_gap"),
    };
}

void backlogs_check_health(struct node *n, struct problems *out)
{
    if (!node_is_leader(n)) {
        return;
    }
    /* The stored subscriptions are private to machine/subscriptions, which exposes their sizes only
     * in the status list. That list has one item for each element of all->at, in the same order. */
    struct buffer list = {0};
    backlogs_write_status(n, &list);
    struct reader r = reader_of(buffer_bytes(&list));
    const struct subscriptions *all = machines_subscriptions(n->machines);
    read_array_of(&r, all->count);
    for (uint32_t i = 0; i < all->count; i++) {
        const struct backlog_status status = decode_status(&all->at[i], read_raw(&r));
        check_space(&status, node_cluster_time_ms(n), out);
        check_lag(&status, node_cluster_time_ms(n), out);
    }
    buffer_close(&list);
}
