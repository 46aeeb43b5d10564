#include "forget.h"

#include "raft/raft_internal.h"

/* Afterward, no timer is due until an action makes it so. */
static void forget_timers(struct raft *r)
{
    r->election_due_us = UINT64_MAX;
    r->resend_due_us = UINT64_MAX;
    r->lead.heartbeat_due_us = UINT64_MAX;
    r->lead.quorum_due_us = UINT64_MAX;
    r->lead.transfer_due_us = UINT64_MAX;
    r->is_due_early = false;
    r->attempt = 0;
    r->resend_interval_us = 0;
    r->urgent_until_us = 0;
    for (struct peer *peer = r->peers; peer < r->peers + r->peers_count; peer++) {
        peer->rejected = false;
        /* A heartbeat has the same contents as a notification of the commit index. */
        peer->commit_sent = 0;
        peer->commit_due_us = 0;
        /* Every peer counts as responsive, so a transfer is always possible. */
        peer->last_contact_us = r->now_us;
    }
}

/* These fields only appear in notes and in the status. */
static void forget_reports(struct raft *r)
{
    r->leader_announced = false;
    for (struct peer *peer = r->peers; peer < r->peers + r->peers_count; peer++) {
        peer->round_trip_us = 0;
    }
}

/* Only the order of the pending writes matters. None of them ever counts as stalled. */
static void renumber_writes(struct raft *r)
{
    struct writes *w = &r->writes;
    for (uint32_t i = 0; i < w->count; i++) {
        struct write *write = &w->ring[(w->head + i) % w->capacity];
        write->seq = i + 1;
        write->requested_us = r->now_us;
    }
    w->last_seq = w->count;
}

void forget_details(struct raft *r)
{
    forget_timers(r);
    forget_reports(r);
    renumber_writes(r);
    if (!r->options.prevote || r->leader == 0) {
        r->follower.last_contact_us = 0; /* Only the answer to a pre-vote depends on it. */
    }
}
