/* Elections: §5.2, §5.4.1; pre-vote and disruption: thesis §9.6 and §4.2.3. */
#include "base/min.h"
#include "raft/raft_internal.h"

/* ---- Election timer -------------------------------------------------------------------------- */

/* Returns the earliest time at which this node can vote for itself without violating a promise. */
static uint64_t earliest_campaign_us(const struct raft *r)
{
    uint64_t until = r->quiet_until_us;
    if (lease_promise_blocks(r, r->options.self) && r->promise.until_us > until) {
        until = r->promise.until_us;
    }
    return until;
}

static bool is_sole_voter(const struct raft *r)
{
    return r->self_voter && membership_voters(r) == 1;
}

/* Sets the election timer to due_us, or later if a promise requires it. */
static void schedule_campaign(struct raft *r, uint64_t due_us)
{
    uint64_t earliest_us = earliest_campaign_us(r);
    r->election_due_us = due_us > earliest_us ? due_us : earliest_us;
}

void election_reset_timer(struct raft *r)
{
    r->is_due_early = false;
    schedule_campaign(
        r, r->now_us + rng_range(&r->rng, r->options.election_min_us, r->options.election_max_us));
}

void election_start_timer(struct raft *r)
{
    if (is_sole_voter(r)) {
        schedule_campaign(r, r->now_us);
    } else {
        election_reset_timer(r);
    }
}

void election_schedule(struct raft *r, uint64_t wait_us)
{
    schedule_campaign(r, r->now_us + wait_us);
}

/* When the leader is proven to have exited, or the cluster is new, voters skip the election
 * timeout. To avoid split votes, they campaign at this interval in descending ID order. The
 * interval covers a pre-vote and, on a fast disk, a vote. */
enum { STAGGER_US = 3000 };

void election_schedule_staggered(struct raft *r)
{
    uint64_t wait_us = 0;
    for (uint32_t i = 0; i < r->peers_count; i++) {
        const struct peer *peer = &r->peers[i];
        bool has_priority = peer->id > r->options.self && peer->id != r->exit_proof.node_id;
        if (peer->voter && has_priority) {
            wait_us += STAGGER_US;
        }
    }
    r->is_due_early = true;
    schedule_campaign(r, r->now_us + wait_us);
}

/* Returns true if this node has no term, log entries or promise. */
static bool is_fresh_node(const struct raft *r)
{
    return r->term == 0 && r->trail.last == 0 && r->promise.leader == 0;
}

/* Returns true if a write is overdue. Campaigning is then pointless, because the node cannot
 * persist its own vote. */
static bool is_disk_stalled(const struct raft *r)
{
    const struct write *oldest = writes_oldest(&r->writes);
    return oldest != NULL && r->now_us - oldest->requested_us >= raft_stall_timeout_us(&r->options);
}

bool election_below_floor(const struct raft *r)
{
    return raft_pos_before(trail_last(&r->trail), r->vote_floor);
}

void election_set_floor(struct raft *r, struct raft_pos floor)
{
    r->vote_floor = floor;
    if (election_below_floor(r)) {
        raft_become_follower(r, r->term, RAFT_STEP_DOWN_REQUESTED);
    }
}

/* A candidate must be able to store its vote, and must not break a promise by voting for itself.
 * Its log must also be fit to lead: a snapshot is not replacing it, and it has reached the vote
 * floor. */
static bool can_campaign(const struct raft *r)
{
    return membership_can_campaign(r) && !r->disk_failed && !is_disk_stalled(r) &&
           r->now_us >= earliest_campaign_us(r) && !r->installing.done && !election_below_floor(r);
}

void election_restart(struct raft *r)
{
    ASSERT(r->role == RAFT_FOLLOWER);
    ASSERT(r->leader == 0);
    r->transfer_campaign = false;
    if (can_campaign(r)) {
        election_campaign(r, r->options.prevote);
    }
}

void election_timeout(struct raft *r)
{
    ASSERT(r->role != RAFT_LEADER);
    raft_clear_leader(r, RAFT_LOST_TIMEOUT);
    r->transfer_campaign = false;
    if (can_campaign(r)) {
        election_campaign(r, r->options.prevote);
    } else {
        raft_become_follower(r, r->term, RAFT_STEP_DOWN_REQUESTED);
        election_reset_timer(r);
    }
}

/* ---- Candidate ------------------------------------------------------------------------------- */

/* Counts this node's own vote if it is a voter. The caller checks that this vote is durable. */
static bool majority_granted(const struct raft *r)
{
    uint32_t granted = r->self_voter;
    for (uint32_t i = 0; i < r->peers_count; i++) {
        if (r->peers[i].voter && r->peers[i].granted) {
            granted++;
        }
    }
    return granted > membership_voters(r) / 2;
}

/* Returns true if the voters that have neither rejected the request nor exited cannot form a
 * quorum. */
static bool is_election_lost(const struct raft *r)
{
    uint32_t left = r->self_voter;
    for (uint32_t i = 0; i < r->peers_count; i++) {
        const struct peer *peer = &r->peers[i];
        if (peer->voter && !peer->rejected && peer->id != r->exit_proof.node_id) {
            left++;
        }
    }
    return left <= membership_voters(r) / 2;
}

/* Sends a request to each voter that has not granted one in this campaign. */
static void request_votes(struct raft *r, bool prevote)
{
    for (uint32_t i = 0; i < r->peers_count; i++) {
        if (!r->peers[i].voter || r->peers[i].granted) {
            continue;
        }
        struct raft_message *m = outbox_send(r, RAFT_MESSAGE_VOTE, r->peers[i].id);
        /* A pre-vote asks about the next term without entering it. */
        m->term = prevote ? r->term + 1 : r->term;
        m->vote = (struct raft_vote){
            .last = trail_last(&r->trail),
            .prevote = prevote,
            .transfer = r->transfer_campaign,
            .transfer_from = r->transfer_campaign ? r->transfer_from : 0,
            .exit_proof = r->exit_proof,
        };
    }
}

/* Returns true if the duration of the election must not depend on the election timeout: the leader
 * has exited or has just stepped down, the cluster is new, or a link has just come up. */
static bool is_election_urgent(const struct raft *r)
{
    return r->exit_proof.node_id != 0 || r->trail.last == 0 || r->now_us < r->urgent_until_us;
}

/* In an urgent election, requests are repeated with exponential backoff, because a voter may still
 * be starting, connecting or waiting for a promise to expire. */
enum { RESEND_MIN_US = 20000, RESEND_MAX_US = 320000 };

static void schedule_resend(struct raft *r, uint64_t interval_us)
{
    r->resend_interval_us = min_u64(interval_us, RESEND_MAX_US);
    r->resend_due_us = is_election_urgent(r) ? r->now_us + r->resend_interval_us : UINT64_MAX;
}

/* A node that receives votes but cannot replicate would win every election, so it waits for two
 * timeouts. The timers of the others expire within the first, and the second lets them repeat a
 * split vote. */
static void let_others_campaign(struct raft *r)
{
    election_schedule(r, 2 * r->options.election_max_us);
}

void election_after_higher_term(struct raft *r, bool is_unanswered)
{
    /* Two nodes whose appends are lost would depose each other forever, and each of their elections
     * would restart the timers of the other voters. */
    if (is_unanswered && r->was_deposed_unanswered) {
        let_others_campaign(r);
        return;
    }
    r->was_deposed_unanswered = is_unanswered;
    /* No other node can win until the promises expire, so this one campaigns at once. */
    election_schedule(r, 0);
}

void election_after_quorum_loss(struct raft *r)
{
    if (r->commit_index < r->lead.noop_index) {
        let_others_campaign(r);
        return;
    }
    /* The former leader may be the only node that can win when the outage ends. It has the longest
     * log, and its delayed heartbeats can renew the promises to it. A pre-vote changes no term. */
    if (r->options.prevote) {
        r->urgent_until_us = r->now_us + r->options.election_min_us;
        election_schedule(r, 0);
    }
}

void election_peer_reachable(struct raft *r)
{
    if (is_fresh_node(r) && r->role != RAFT_LEARNER) {
        election_schedule_staggered(r);
    } else if (r->role == RAFT_PRE_CANDIDATE) {
        /* The requests were lost while the link was down. One repetition is not enough, because the
         * reply needs the link in the other direction, which may come up a little later. */
        r->urgent_until_us = r->now_us + r->options.election_min_us;
        request_votes(r, true);
        schedule_resend(r, RESEND_MIN_US);
    }
}

uint64_t election_deadline(const struct raft *r)
{
    bool campaigning = r->role == RAFT_PRE_CANDIDATE || r->role == RAFT_CANDIDATE;
    return campaigning ? min_u64(r->election_due_us, r->resend_due_us) : r->election_due_us;
}

void election_tick(struct raft *r)
{
    if (r->now_us < election_deadline(r)) {
        return;
    }
    bool is_vote_pending =
        r->vote != 0 && (r->durable_term != r->term || r->durable_vote != r->vote);
    if (r->now_us < r->election_due_us) {
        /* Only the timer for repeating the requests has expired. */
        request_votes(r, r->role == RAFT_PRE_CANDIDATE);
        schedule_resend(r, 2 * r->resend_interval_us);
    } else if (is_vote_pending && r->leader == 0) {
        election_reset_timer(r); /* A new election would also have to wait for the disk. */
    } else {
        election_timeout(r);
    }
}

/* The other voters' disks may be just as slow, in which case a fixed timeout would end every
 * election before the votes arrive. */
void election_allow_for_disk(struct raft *r, uint64_t took_us)
{
    uint64_t due_us = r->now_us + 2 * min_u64(took_us, r->options.disk_timeout_us);
    /* A vote without a known leader means that this node participates in an election. */
    if (r->leader == 0 && r->vote != 0 && due_us > r->election_due_us) {
        r->election_due_us = due_us;
    }
}

void election_campaign(struct raft *r, bool prevote)
{
    ASSERT(membership_can_campaign(r));
    /* A pre-vote and the election that follows it count as one attempt. */
    bool follows_prevote = r->role == RAFT_PRE_CANDIDATE && !prevote;
    if (!follows_prevote) {
        r->attempt++;
    }
    for (uint32_t i = 0; i < r->peers_count; i++) {
        r->peers[i].granted = false;
        r->peers[i].rejected = false;
    }
    /* Only a reply can conclude a pre-vote, and a sole voter would never receive one. */
    prevote = prevote && !is_sole_voter(r);
    if (prevote) {
        outbox_drop_requests(r);
        raft_set_role(r, RAFT_PRE_CANDIDATE);
    } else {
        raft_become_candidate(r);
    }
    election_reset_timer(r);
    struct raft_note *note = outbox_note(r, RAFT_NOTE_ELECTION_STARTED);
    note->election_started.attempt = r->attempt;
    note->election_started.prevote = prevote;
    note->election_started.votes_needed = membership_voters(r) / 2 + 1;
    request_votes(r, prevote);
    schedule_resend(r, RESEND_MIN_US);
}

static void on_election_won(struct raft *r)
{
    if (r->role == RAFT_PRE_CANDIDATE) {
        election_campaign(r, false);
    } else {
        leader_start(r);
    }
}

/* If this node has lost an urgent election, schedules another attempt with exponential backoff
 * instead of waiting for a full election timeout. */
static void schedule_retry(struct raft *r)
{
    enum { SPREAD_US = 10000, DOUBLINGS_MAX = 4 };
    if (r->role != RAFT_CANDIDATE || !is_election_urgent(r) || !is_election_lost(r)) {
        return;
    }
    uint32_t doublings = r->attempt < DOUBLINGS_MAX ? r->attempt : DOUBLINGS_MAX;
    uint64_t due_us = r->now_us + rng_range(&r->rng, 0, (uint64_t)SPREAD_US << doublings);
    if (due_us < r->election_due_us) {
        schedule_campaign(r, due_us);
    }
}

void election_receive_reply(struct raft *r, const struct raft_message *m)
{
    bool prevote = m->vote_reply.prevote;
    /* A reply to an earlier campaign must not count. A granted pre-vote echoes the requested term.
     * A refused one matters only if the voter's term is higher, which receive_reply() handles. */
    bool waiting = prevote ? r->role == RAFT_PRE_CANDIDATE && m->term == r->term + 1
                           : r->role == RAFT_CANDIDATE && m->term == r->term;
    if (!waiting) {
        return;
    }
    if (!m->vote_reply.granted) {
        raft_peer(r, m->from)->rejected = true;
        schedule_retry(r);
        return;
    }
    raft_peer(r, m->from)->granted = true;
    if (!prevote) {
        cluster_time_on_vote(r, m->cluster_time_us);
    }
    /* The candidate's own vote counts only once it is durable. After a crash, it could otherwise
     * vote for another node in the same term. */
    bool own_vote = prevote || (r->durable_term == r->term && r->durable_vote == r->options.self);
    if (own_vote && majority_granted(r)) {
        on_election_won(r);
    }
}

void election_vote_durable(struct raft *r)
{
    ASSERT(r->role == RAFT_CANDIDATE);
    if (r->durable_term == r->term && r->durable_vote == r->options.self && majority_granted(r)) {
        on_election_won(r);
    }
}

/* ---- Voter ----------------------------------------------------------------------------------- */

/* Returns true if the candidate's log is at least as up to date as the local log (§5.4.1). */
static bool is_log_up_to_date(const struct raft *r, struct raft_pos candidate)
{
    /* This node may have acknowledged entries up to the floor, although its log now lacks them. */
    if (raft_pos_before(candidate, r->vote_floor)) {
        return false;
    }
    struct raft_pos local = trail_last(&r->trail);
    return candidate.term > local.term ||
           (candidate.term == local.term && candidate.index >= local.index);
}

/* Returns true if the leader that holds this node's promise has released its lease in favor of this
 * candidate (thesis §4.2.3). */
static bool is_authorized_transfer(const struct raft *r, const struct raft_message *m)
{
    const struct raft_vote *v = &m->vote;
    return v->transfer && !v->prevote && r->promise.leader != 0 &&
           v->transfer_from == r->promise.leader && m->term == r->promise.term + 1;
}

/* Returns true if promises lost in a restart may still be in effect. */
static bool in_quiet_period(const struct raft *r)
{
    return r->now_us < r->quiet_until_us;
}

/* Returns true if a promise or this node's own leader lease prevents it from granting the vote. */
static bool is_vote_blocked(const struct raft *r, const struct raft_message *m)
{
    return in_quiet_period(r) || lease_promise_blocks(r, m->from) || raft_has_lease(r, r->now_us);
}

/* Returns true if a leader other than the candidate made contact within the minimum election
 * timeout. */
static bool has_active_leader(const struct raft *r, raft_id candidate)
{
    return r->role != RAFT_LEADER && r->leader != 0 && r->leader != candidate &&
           r->now_us - r->follower.last_contact_us < r->options.election_min_us;
}

/* Breaks the tie between concurrent pre-candidates, which would otherwise grant each other's
 * pre-votes and then split the vote. The node with the older log or lower ID yields. Its election
 * timer keeps running in case the other node fails. */
static bool should_yield(const struct raft *r, const struct raft_message *m)
{
    struct raft_pos local = trail_last(&r->trail);
    /* The caller has granted the pre-vote, so a log that differs from the local one is newer. */
    bool same_log = m->vote.last.term == local.term && m->vote.last.index == local.index;
    return r->role == RAFT_PRE_CANDIDATE && (!same_log || m->from > r->options.self);
}

/* Returns true if this node has not campaigned yet in an election whose candidates take turns; see
 * STAGGER_US. */
static bool is_campaign_staggered(const struct raft *r)
{
    return r->role == RAFT_FOLLOWER && r->attempt == 0 &&
           (r->exit_proof.node_id != 0 || is_fresh_node(r));
}

static void receive_prevote(struct raft *r, const struct raft_message *m)
{
    /* Predict the answer to a real request, without changing the term or the vote. A node that
     * hears from a leader also refuses, so that one with a bad link cannot depose that leader. */
    bool can_vote = m->term > r->term ||
                    (m->term == r->term && (r->vote == 0 || r->vote == m->from) && r->leader == 0);
    bool granted = can_vote && is_log_up_to_date(r, m->vote.last) && !is_vote_blocked(r, m) &&
                   !has_active_leader(r, m->from);
    struct raft_message *reply = outbox_send(r, RAFT_MESSAGE_VOTE_REPLY, m->from);
    reply->vote_reply = (struct raft_vote_reply){.granted = granted, .prevote = true};
    if (granted) {
        reply->term = m->term; /* A granted pre-vote echoes the requested term. */
        if (should_yield(r, m)) {
            raft_become_follower(r, r->term, RAFT_STEP_DOWN_REQUESTED);
        } else if (is_campaign_staggered(r) && r->is_due_early) {
            election_reset_timer(r); /* A candidate with a slow disk needs more than STAGGER_US. */
        }
    } else if (is_campaign_staggered(r) && !is_log_up_to_date(r, m->vote.last)) {
        election_schedule(r, 0); /* The candidate's log is stale, so do not wait for it. */
    }
}

static void reject_vote(struct raft *r, raft_id candidate)
{
    struct raft_message *reply = outbox_send(r, RAFT_MESSAGE_VOTE_REPLY, candidate);
    reply->vote_reply = (struct raft_vote_reply){0};
}

/* Answers a request for a real vote, as opposed to a pre-vote. */
static void receive_request(struct raft *r, const struct raft_message *m)
{
    if (m->term < r->term) {
        reject_vote(r, m->from);
        return;
    }
    if (is_authorized_transfer(r, m)) {
        lease_void_promise(r);
    }
    if (is_vote_blocked(r, m)) {
        return; /* Keep the term to avoid disrupting an active leader. */
    }
    if (m->term > r->term) {
        raft_become_follower(r, m->term, RAFT_STEP_DOWN_HIGHER_TERM);
    }
    /* A vote is repeated, because the reply may have been lost. A first vote is pointless once the
     * term has a leader. */
    bool can_vote = r->vote == m->from || (r->vote == 0 && r->leader == 0);
    if (!can_vote || !is_log_up_to_date(r, m->vote.last)) {
        reject_vote(r, m->from);
        return;
    }
    if (r->vote == 0) { /* Repeated requests must not postpone this node's campaign forever. */
        election_reset_timer(r);
    }
    r->vote = m->from;
    struct raft_message *reply = outbox_send_grant(r, m->from);
    reply->vote_reply = (struct raft_vote_reply){.granted = true};
    reply->cluster_time_us = cluster_time_for_candidate(r, m->vote.last);
}

void election_receive_vote(struct raft *r, const struct raft_message *m)
{
    if (m->term == 0) {
        return; /* There is no election in term 0. */
    }
    const struct raft_exit_proof *proof = &m->vote.exit_proof;
    if (proof->node_id == r->options.self && r->leader == 0 && r->exit_proof.node_id == 0) {
        /* This node has restarted and may be the only node whose log is recent enough to win an
         * election. It cannot verify the proof, so it accepts a proof from a member but not from an
         * unauthenticated exit notice. */
        r->exit_proof = *proof;
    } else if (proof->node_id != 0) {
        lease_on_exit_proof(r, proof);
    }
    if (m->vote.prevote) {
        receive_prevote(r, m);
    } else {
        receive_request(r, m);
    }
}
