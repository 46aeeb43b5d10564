#include "node/health/backlogs.h"

#include <inttypes.h>

#include "machine/subscriptions/subscriptions.h"
#include "node/node_internal.h"
#include "wire/problem.h"
#include "wire/reader.h"
#include "wire/view.h"

enum { FULL_PERCENT = 80, LAG_WARNING_MS = 60000 };

void backlogs_write_status(struct node *n, struct buffer *out)
{
    subscriptions_write_status(machines_subscriptions(n->machines), node_cluster_time_ms(n), out);
}

static void check_backlog(struct bytes status, struct problems *out)
{
    char name[SUBSCRIPTION_NAME_BYTES_MAX + 1];
    view_text(status, "name", name, sizeof name);
    uint64_t bytes = view_u64(status, "bytes"), max_bytes = view_u64(status, "max_bytes");
    if (view_bool(status, "has_gap")) {
        problems_add(out, PROBLEM_SUBSCRIPTION_FULL, name,
                     "subscription %s has dropped changes for lack of space", name);
    } else if (bytes * 100 / FULL_PERCENT >= max_bytes) {
        problems_add(out, PROBLEM_SUBSCRIPTION_FULL, name,
                     "the backlog of subscription %s uses %" PRIu64 " of %" PRIu64 " bytes", name,
                     bytes, max_bytes);
    }
    if (view_u64(status, "lag_ms") >= LAG_WARNING_MS) {
        problems_add(out, PROBLEM_SUBSCRIPTION_LAG, name, "subscription %s is %" PRIu64 " s behind",
                     name, view_u64(status, "lag_ms") / 1000);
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
    for (uint32_t left = read_array(&r); left > 0; left--) {
        check_backlog(read_raw(&r), out);
    }
    buffer_close(&list);
}
