/* Checks that a key with a TTL neither disappears early nor stays long.
 *
 * The swarm script writes and deletes the keys "ttl/1" to "ttl/4", and adds to "ttl/5", with and
 * without a TTL. The checker derives their deadlines from the log, and compares them with the state
 * after each entry. */
#ifndef MK_SWARM_EXPIRY_H
#define MK_SWARM_EXPIRY_H

#include "sim/cluster.h"

enum { SWARM_EXPIRY_KEYS = 5 };

struct swarm_expiring_key {
    bool exists;
    int64_t deadline_ms; /* in cluster time; INT64_MAX without a TTL */
};

/* Zero-initialize this structure, and set cluster before the simulation starts. */
struct swarm_expiry {
    struct cluster *cluster;
    raft_index applied; /* highest index applied by any node */
    struct swarm_expiring_key keys[SWARM_EXPIRY_KEYS];
    uint64_t expired; /* number of keys that have expired */
};

/* Must be called like cluster_options.applied. */
void swarm_expiry_on_applied(struct swarm_expiry *e, uint32_t host, struct raft_pos pos,
                             const struct entry *entry, enum err outcome, bool duplicate);
/* Returns the earliest deadline of an existing key, or INT64_MAX. */
int64_t swarm_expiry_next_deadline_ms(const struct swarm_expiry *e);

#endif
