/* Cluster time: the replicated clock used for expiration.
 *
 * Only a leader advances cluster time, using its monotonic clock, and at most one election timeout
 * past the last round acknowledged by a quorum.
 *
 * A lease must not expire early, so between any two entries of a log, cluster time must not advance
 * faster than real time. A value is therefore meaningful only together with a log. For example, a
 * restarted majority resumes from its last entry, while a partitioned node may remember a much later
 * value. Adopting that value would expire the leases granted since the restart. Each node keeps in
 * resume_us the latest value that is valid for its own log, and a leader never adopts a value. */
#include "base/min.h"
#include "raft/raft_internal.h"

/* About 35 years. A peer that is further ahead is faulty or malicious. */
#define AHEAD_MAX_US ((UINT64_C(1) << 40) * 1000)

uint64_t raft_cluster_time_us(const struct raft *r, uint64_t now_us)
{
    const struct cluster_time *ct = &r->cluster_time;
    if (r->role != RAFT_LEADER) {
        return ct->known_us;
    }
    uint64_t to_us = min_u64(now_us, ct->until_us);
    return to_us > ct->counted_us ? ct->known_us + (to_us - ct->counted_us) : ct->known_us;
}

bool cluster_time_is_plausible(const struct raft *r, uint64_t cluster_time_us)
{
    return cluster_time_us <= RAFT_PLAUSIBLE_MAX &&
           (cluster_time_us <= r->cluster_time.known_us ||
            cluster_time_us - r->cluster_time.known_us <= AHEAD_MAX_US);
}

void cluster_time_follow(struct raft *r, uint64_t leader_time_us)
{
    struct cluster_time *ct = &r->cluster_time;
    /* Within a term, a lower value comes from a reordered message. A new leader's value replaces
     * the known one even if it is lower. */
    ct->known_us = ct->term == r->term ? max_u64(ct->known_us, leader_time_us) : leader_time_us;
    ct->term = r->term;
    if (trail_last(&r->trail).term == r->term) { /* The log is a prefix of the leader's log. */
        ct->resume_us = max_u64(ct->resume_us, ct->known_us);
    }
}

void cluster_time_on_replicated(struct raft *r)
{
    r->cluster_time.resume_us = r->cluster_time.known_us;
}

uint64_t cluster_time_for_candidate(const struct raft *r, struct raft_pos candidate_last)
{
    struct raft_pos last = trail_last(&r->trail);
    bool same_log = last.index == candidate_last.index && last.term == candidate_last.term;
    return same_log ? r->cluster_time.resume_us : 0;
}

void cluster_time_on_vote(struct raft *r, uint64_t voter_time_us)
{
    r->cluster_time.resume_us = max_u64(r->cluster_time.resume_us, voter_time_us);
}

void cluster_time_start(struct raft *r)
{
    r->cluster_time.term = r->term;
    r->cluster_time.known_us = r->cluster_time.resume_us;
    r->cluster_time.counted_us = r->now_us;
    r->cluster_time.until_us = r->now_us + r->options.election_min_us;
}

void cluster_time_advance(struct raft *r)
{
    struct cluster_time *ct = &r->cluster_time;
    if (r->role != RAFT_LEADER) {
        return;
    }
    ct->known_us = raft_cluster_time_us(r, r->now_us);
    ct->resume_us = ct->known_us;
    uint64_t to_us = min_u64(r->now_us, ct->until_us);
    ct->counted_us = max_u64(ct->counted_us, to_us);
    if (r->now_us + r->options.election_min_us / 2 < ct->until_us) {
        return; /* The limit is more than half a timeout away, so it need not be extended yet. */
    }
    uint64_t until_us = leader_quorum_ack_us(r) + r->options.election_min_us;
    if (until_us > ct->until_us) {
        /* If the clock was paused, resume without a jump, because entries may carry the paused
         * value. */
        ct->counted_us = r->now_us;
        ct->until_us = until_us;
    }
}
