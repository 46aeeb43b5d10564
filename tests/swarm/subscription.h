/* Checks that a subscription neither reorders nor loses changes without reporting a gap.
 *
 * The swarm script subscribes to the clients' keys and writes each batch that it receives to the key
 * "delivered", as a list of [log index, value] for changes and [log index, count] for gaps. The
 * checker compares these receipts with the writes that it has seen in the log. */
#ifndef MK_SWARM_SUBSCRIPTION_H
#define MK_SWARM_SUBSCRIPTION_H

#include "base/pair_map.h"
#include "sim/cluster.h"

/* Zero-initialize this structure, and set cluster before the simulation starts. */
struct swarm_subscription {
    struct cluster *cluster;
    raft_index applied; /* highest index applied by any node */
    bool exists, may_drop;
    struct pair_map numbers; /* (log index, 0) -> number of the change, starting at 1 */
    uint64_t written;        /* number of the latest change */
    uint64_t delivered;      /* highest change number covered by a receipt */
    uint64_t acknowledged;
    uint64_t gaps;
};

/* Must be called like cluster_options.applied. */
void swarm_subscription_on_applied(struct swarm_subscription *s, uint32_t host, struct raft_pos pos,
                                   const struct entry *entry, enum err outcome, bool duplicate);
/* Checks that the leader's backlog accounts for every unacknowledged change. Also sets the
 * coverage counters (knobs.h). */
void swarm_subscription_finish(const struct swarm_subscription *s, uint64_t *knobs);
void swarm_subscription_close(struct swarm_subscription *s);

#endif
