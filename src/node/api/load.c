/* Reports queue lengths and memory usage. */
#include "base/min.h"
#include "node/node_internal.h"

static uint64_t max_held_appends(const struct node *n)
{
    uint64_t max = 0;
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        max = max_u64(max, n->peers.links[i]->held_count);
    }
    return max;
}

struct node_load node_load(const struct node *n)
{
    return (struct node_load){
        .pending = n->proposals.count - n->proposals.renewals_count,
        .pending_bytes = n->proposals.bytes,
        .renewals = n->proposals.renewals_count,
        .forwarded = n->proposals.forwarded_count,
        .forwarded_bytes = n->proposals.forwarded_bytes,
        .reads = n->reads.count,
        .reads_bytes = n->reads.query_bytes,
        .held_appends = max_held_appends(n),
        .cache_bytes = n->log.body_bytes,
    };
}
