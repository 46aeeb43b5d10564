/* Leadership transfer: thesis §3.10. */
#include "raft/raft_internal.h"

/* Prefers the higher match index and, in a tie, the peer that was heard from most recently. */
static bool is_better_target(const struct peer *peer, const struct peer *other)
{
    if (peer->progress.match != other->progress.match) {
        return peer->progress.match > other->progress.match;
    }
    return peer->last_contact_us > other->last_contact_us;
}

/* Returns the best voter other than this node, or 0. */
static raft_id pick_transfer_target(const struct raft *r)
{
    const struct peer *best = NULL;
    for (uint32_t i = 0; i < r->peers_count; i++) {
        const struct peer *peer = &r->peers[i];
        if (peer->voter && (best == NULL || is_better_target(peer, best))) {
            best = peer;
        }
    }
    return best == NULL ? 0 : best->id;
}

enum err transfer_start(struct raft *r, raft_id target)
{
    if (r->role != RAFT_LEADER) {
        return ERR_NOT_LEADER;
    }
    if (target == 0) {
        target = pick_transfer_target(r);
    }
    if (target == r->options.self) {
        return ERR_OK; /* Already the leader. */
    }
    const struct peer *peer = raft_peer(r, target);
    if (peer == NULL || !peer->voter) {
        return ERR_NOT_FOUND;
    }
    if (r->lead.transfer_target != 0) {
        return r->lead.transfer_target == target ? ERR_OK : ERR_BUSY;
    }
    r->lead.transfer_target = target;
    r->lead.transfer_sent = false;
    r->lead.transfer_due_us = r->now_us + r->options.transfer_timeout_us;
    transfer_advance(r);
    return ERR_OK;
}

void transfer_advance(struct raft *r)
{
    if (r->lead.transfer_target == 0) {
        return;
    }
    const struct peer *target = raft_peer(r, r->lead.transfer_target);
    ASSERT(target != NULL); /* check_proposal() blocks membership changes during a transfer. */
    /* Do not release the lease for a target that cannot win because it is unresponsive or lacks
     * entries. */
    bool unresponsive = r->now_us - target->last_contact_us >= r->options.election_min_us;
    if (r->lead.transfer_sent || unresponsive || target->progress.match != r->trail.last) {
        return;
    }
    r->lead.transfer_sent = true;
    /* The target can now win at any time, so the lease is invalid even if the transfer fails. */
    r->lead.lease_released = true;
    struct raft_message *m = outbox_send(r, RAFT_MESSAGE_TIMEOUT_NOW, target->id);
    m->timeout_now.last = trail_last(&r->trail);
}

void transfer_resend(struct raft *r)
{
    r->lead.transfer_sent = false;
    transfer_advance(r);
}

/* Starts a new term, because work that requires a lease cannot run again in this one. The
 * followers' promises allow them to vote for this node immediately. The transfer target may still
 * win if it received TimeoutNow. */
static void renew_lease(struct raft *r)
{
    raft_become_follower(r, r->term, RAFT_STEP_DOWN_TRANSFER);
    election_restart(r);
}

void transfer_abort(struct raft *r)
{
    outbox_note(r, RAFT_NOTE_TRANSFER_ABORTED)->transfer.target = r->lead.transfer_target;
    r->lead.transfer_target = 0;
    if (r->lead.lease_released) {
        renew_lease(r);
    }
}

void transfer_receive_timeout_now(struct raft *r, const struct raft_message *m)
{
    if (election_below_floor(r)) {
        return;
    }
    struct raft_pos last = trail_last(&r->trail);
    bool current = r->role == RAFT_FOLLOWER && m->term == r->term && m->from == r->leader;
    /* Ignore a delayed message from an aborted transfer if the log has grown since. */
    bool caught_up =
        last.index == m->timeout_now.last.index && last.term == m->timeout_now.last.term;
    /* Only a voter that can store its vote, and whose log is not being replaced, may campaign. */
    if (!current || !caught_up || !r->self_voter || r->disk_failed || r->installing.done) {
        return;
    }
    cluster_time_follow(r, m->cluster_time_us);
    if (r->promise.leader == m->from) {
        lease_void_promise(r);
    }
    raft_clear_leader(r, RAFT_LOST_STEPPED_DOWN);
    r->transfer_campaign = true;
    r->transfer_from = m->from;
    election_campaign(r, false); /* The voters still hear the leader and would refuse a pre-vote. */
}
