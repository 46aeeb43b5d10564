/* Cluster time: the replicated clock used for expiration.
 *
 * Only a leader advances cluster time, using its monotonic clock, and at most one election timeout
 * past the last round acknowledged by a quorum. Every message carries the sender's value, and
 * receivers keep the maximum. A new leader therefore resumes from the highest value known to its
 * voters, and overlapping leaders cannot advance cluster time faster than a single clock. */
#include "base/min.h"
#include "raft/raft_internal.h"

/* About 35 years. A peer that is further ahead is faulty or malicious. */
#define AHEAD_MAX_US ((UINT64_C(1) << 40) * 1000)

uint64_t raft_cluster_time_us(const struct raft *r, uint64_t now_us)
{
    const struct cluster_time *e = &r->cluster_time;
    if (r->role != RAFT_LEADER) {
        return e->known_us;
    }
    uint64_t to_us = min_u64(now_us, e->until_us);
    return to_us > e->counted_us ? e->known_us + (to_us - e->counted_us) : e->known_us;
}

bool cluster_time_is_plausible(const struct raft *r, uint64_t cluster_time_us)
{
    return cluster_time_us <= RAFT_PLAUSIBLE_MAX &&
           (cluster_time_us <= r->cluster_time.known_us ||
            cluster_time_us - r->cluster_time.known_us <= AHEAD_MAX_US);
}

void cluster_time_observe(struct raft *r, uint64_t cluster_time_us)
{
    if (cluster_time_us > r->cluster_time.known_us) {
        r->cluster_time.known_us = cluster_time_us;
    }
}

void cluster_time_start(struct raft *r)
{
    r->cluster_time.counted_us = r->now_us;
    r->cluster_time.until_us = r->now_us + r->options.election_min_us;
}

void cluster_time_advance(struct raft *r)
{
    struct cluster_time *e = &r->cluster_time;
    if (r->role != RAFT_LEADER) {
        return;
    }
    e->known_us = raft_cluster_time_us(r, r->now_us);
    uint64_t to_us = min_u64(r->now_us, e->until_us);
    e->counted_us = to_us > e->counted_us ? to_us : e->counted_us;
    if (r->now_us + r->options.election_min_us / 2 < e->until_us) {
        return; /* Fast path: the limit does not need extending yet. */
    }
    uint64_t until_us = leader_quorum_ack_us(r) + r->options.election_min_us;
    if (until_us > e->until_us) {
        /* If the clock was paused, resume without a jump, because entries may carry the paused
         * value. */
        e->counted_us = r->now_us;
        e->until_us = until_us;
    }
}
