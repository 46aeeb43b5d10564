#include "node/health/backlogs.h"

#include <inttypes.h>

#include "machine/subscriptions/subscriptions.h"
#include "node/node_internal.h"
#include "wire/problem.h"
#include "wire/reader.h"
#include "wire/view.h"

enum { FULL_PERCENT = 80, LAG_MAX_MS = 60000, REFUSAL_SHOWN_MS = 60000 };

void backlogs_write_status(struct node *n, struct buffer *out)
{
    subscriptions_write_status(machines_subscriptions(n->machines), node_cluster_time_ms(n), out);
}

static void check_space(const struct subscribed_prefix *entry, struct bytes status, int64_t now_ms,
                        struct problems *out)
{
    const char *name = entry->name;
    const uint64_t bytes = view_u64(status, "bytes"), max_bytes = view_u64(status, "max_bytes");
    const struct subscription_activity *activity = &entry->activity;
    /* Each acknowledgment makes a little room, which must not end the error of a slow subscriber. */
    const bool has_refused =
        activity->refused_ms > activity->acknowledged_ms ||
        (activity->refused_ms != 0 && now_ms - activity->refused_ms < REFUSAL_SHOWN_MS);
    if (view_bool(status, "has_gap")) {
        struct problem *problem =
            problems_add(out, PROBLEM_SUBSCRIPTION_FULL, name,
                         "subscription %s has dropped changes for lack of space", name);
        problem->severity = SEVERITY_ERROR;
    } else if (has_refused && bytes >= max_bytes / 2) { /* Otherwise, one write was too large. */
        struct problem *problem =
            problems_add(out, PROBLEM_SUBSCRIPTION_FULL, name,
                         "the backlog of subscription %s is full, and writes are refused", name);
        problem->severity = SEVERITY_ERROR;
    } else if (bytes * 100 / FULL_PERCENT >= max_bytes) {
        problems_add(out, PROBLEM_SUBSCRIPTION_FULL, name,
                     "the backlog of subscription %s uses %" PRIu64 " of %" PRIu64 " bytes", name,
                     bytes, max_bytes);
    }
}

/* The subscriber cannot report this itself: it may hang, be absent, or keep being restarted. */
static void check_lag(const struct subscribed_prefix *entry, struct bytes status, int64_t now_ms,
                      struct problems *out)
{
    const uint64_t lag_ms = view_u64(status, "lag_ms");
    if (lag_ms < LAG_MAX_MS) {
        return;
    }
    const bool is_stalled = now_ms - entry->activity.acknowledged_ms >= LAG_MAX_MS;
    struct problem *problem = problems_add(
        out, PROBLEM_SUBSCRIPTION_LAG, entry->name, "subscription %s is %" PRIu64 " s behind%s",
        entry->name, lag_ms / 1000, is_stalled ? ", and delivers nothing" : "");
    if (is_stalled) {
        problem->severity = SEVERITY_ERROR;
    }
}

void backlogs_check_health(struct node *n, struct problems *out)
{
    if (!node_is_leader(n)) {
        return;
    }
    struct buffer list = {0};
    backlogs_write_status(n, &list);
    struct reader r = reader_of(buffer_bytes(&list));
    const struct subscriptions *all = machines_subscriptions(n->machines);
    read_array_of(&r, all->count);
    for (uint32_t i = 0; i < all->count; i++) {
        const struct bytes status = read_raw(&r);
        check_space(&all->at[i], status, node_cluster_time_ms(n), out);
        check_lag(&all->at[i], status, node_cluster_time_ms(n), out);
    }
    buffer_close(&list);
}
