/* Checks that a node's queues stay bounded regardless of peer, disk and client behavior. The bounds
 * are derived independently from the node options. */
#include "sim/safety/internal.h"

enum {
    PENDING_BYTES_MAX = 64 << 20,
    FORWARDED_MAX = 65536,
    FORWARDED_BYTES_MAX = 32 << 20,
    HELD_APPENDS_MAX = 64,
    SLACK_BYTES = 64 << 10, /* the last item admitted may overshoot the limit */
};

static void check_bound(struct safety *s, uint32_t host, const char *name, uint64_t actual,
                        uint64_t max)
{
    if (actual > max) {
        safety_fail(s, host, "memory is bounded", "%s: %llu exceeds the limit of %llu", name,
                    (unsigned long long)actual, (unsigned long long)max);
    }
}

/* Only entries that are not yet durable may exceed the cache limit. They are bounded by the
 * uncommitted limit on a leader and by the replication window on a follower. */
static uint64_t cache_bytes_max(const struct safety *s)
{
    const struct safety_limits *l = &s->options.limits;
    return l->cache_bytes + l->uncommitted_bytes + l->window_bytes + l->append_bytes + SLACK_BYTES;
}

/* node_check_requests() visits every request. It runs only after more events than there are
 * requests, which keeps its average cost per event constant. */
static void check_requests(struct host_model *h, const struct node_load *load)
{
    const uint64_t requests = load->pending + load->renewals + load->forwarded + load->reads;
    h->unchecked_events++;
    if (h->unchecked_events > requests) {
        h->unchecked_events = 0;
        node_check_requests(h->node);
    }
}

void safety_load_check(struct safety *s, uint32_t host)
{
    const struct safety_limits *l = &s->options.limits;
    const struct node_load load = node_load(s->hosts[host].node);
    check_bound(s, host, "pending commands", load.pending, l->pending);
    check_bound(s, host, "bytes of pending commands", load.pending_bytes, PENDING_BYTES_MAX);
    check_bound(s, host, "forwarded commands", load.forwarded, FORWARDED_MAX);
    check_bound(s, host, "bytes of forwarded commands", load.forwarded_bytes, FORWARDED_BYTES_MAX);
    check_bound(s, host, "reads", load.reads, l->pending);
    check_bound(s, host, "bytes of reads", load.reads_bytes, PENDING_BYTES_MAX);
    check_bound(s, host, "appends waiting for log reads", load.held_appends, HELD_APPENDS_MAX);
    check_bound(s, host, "bytes of entries in memory", load.cache_bytes, cache_bytes_max(s));
    check_requests(&s->hosts[host], &load);
}
