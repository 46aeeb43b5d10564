/* Leader side of AppendEntries (Figure 2, §5.3, §5.4.2), with pipelining (thesis §10.2.1). */
#include <stddef.h>

#include "base/min.h"
#include "raft/raft_internal.h"

/* ---- sending ------------------------------------------------------------------------------- */

static struct progress_limits get_progress_limits(const struct raft_options *o)
{
    return (struct progress_limits){
        .window_entries = o->window_entries,
        .window_bytes = o->window_bytes,
        .append_entries_max = o->append_entries_max,
        .append_bytes_max = o->append_bytes_max,
    };
}

/* Sends the entries [next, end). For a peer in snapshot mode, prev is {0, 0}, which matches every
 * log. */
static void send_append(struct raft *r, struct peer *peer, raft_index end)
{
    struct progress *p = &peer->progress;
    bool has_prev = p->mode != RAFT_SNAPSHOT;
    struct raft_pos prev = {0};
    if (has_prev) {
        prev.index = p->next - 1;
        prev.term = trail_term(&r->trail, prev.index);
    }
    struct raft_message *m = outbox_send(r, RAFT_MESSAGE_APPEND, peer->id);
    m->append = (struct raft_append){
        .prev = prev,
        .commit_index = r->commit_index,
        .count = (uint32_t)(end - p->next),
        .lease_us = r->options.lease_us,
        .round = r->lead.round,
        .sent_us = r->now_us,
    };
    if (has_prev) {
        /* The follower commits no further than the last entry that this message verifies. */
        peer->commit_sent = r->commit_index < end ? r->commit_index : end - 1;
        peer->commit_due_us = 0;
    }
    if (end > p->next) {
        progress_sent(p, end);
    }
}

/* Returns the exclusive end of the entries that can be sent to peer now. */
static raft_index sendable_end(struct raft *r, struct peer *peer)
{
    struct progress *p = &peer->progress;
    if (p->mode != RAFT_SNAPSHOT && p->next <= r->trail.base.index) {
        snapshot_mark_needed(r, peer);
    }
    struct progress_limits limits = get_progress_limits(&r->options);
    return progress_sendable(p, &r->trail, &limits);
}

void leader_replicate(struct raft *r, struct peer *peer)
{
    raft_index end;
    while ((end = sendable_end(r, peer)) > peer->progress.next) {
        send_append(r, peer, end);
    }
}

void leader_broadcast(struct raft *r)
{
    r->lead.round++;
    r->lead.heartbeat_due_us = r->now_us + r->options.heartbeat_us;
    for (uint32_t i = 0; i < r->peers_count; i++) {
        struct peer *peer = &r->peers[i];
        send_append(r, peer, sendable_end(r, peer));
        leader_replicate(r, peer);
    }
}

/* Notifies a follower of the commit index before the next heartbeat. The index usually piggybacks
 * on the next append, so a separate message is sent only after commit_delay_us or if the follower
 * is waiting for the entry. */
static void notify_commit(struct raft *r, struct peer *peer)
{
    /* If entries are unsent or in flight, another append or another call of this function
     * follows. */
    bool piggybacks = !progress_idle(&peer->progress) || peer->progress.next <= r->trail.last;
    if (piggybacks || peer->commit_sent >= r->commit_index) {
        return;
    }
    if (peer->commit_due_us == 0) {
        peer->commit_due_us = r->now_us + r->options.commit_delay_us;
    }
    if (r->now_us >= peer->commit_due_us || peer->awaited > peer->commit_sent) {
        send_append(r, peer, peer->progress.next);
    }
}

/* Sends commit notifications whose delay has expired. */
static void flush_commit_notifications(struct raft *r)
{
    for (uint32_t i = 0; i < r->peers_count; i++) {
        struct peer *peer = &r->peers[i];
        if (peer->commit_due_us != 0 && r->now_us >= peer->commit_due_us) {
            notify_commit(r, peer);
            peer->commit_due_us = 0; /* Heartbeats update an unreachable peer later. */
        }
    }
}

static uint64_t commit_due_us(const struct raft *r)
{
    uint64_t first_us = UINT64_MAX;
    for (uint32_t i = 0; i < r->peers_count; i++) {
        uint64_t due_us = r->peers[i].commit_due_us;
        first_us = due_us != 0 && due_us < first_us ? due_us : first_us;
    }
    return first_us;
}

/* ---- commit -------------------------------------------------------------------------------- */

void leader_advance_commit(struct raft *r)
{
    ASSERT(r->role == RAFT_LEADER);
    /* Only the durable part of the leader's log counts (thesis §10.2.1). */
    raft_index index = raft_majority(r, r->durable_index, offsetof(struct peer, progress.match));
    /* Only entries from the current term are committed by counting replicas (§5.4.2, Figure 8). */
    if (index <= r->commit_index || trail_term(&r->trail, index) != r->term) {
        return;
    }
    raft_commit_to(r, index);
    /* A leader that removes or demotes itself leads until that change is committed (thesis
     * §4.2.2). */
    bool removed = !r->self_voter && r->configs_count == 1;
    for (uint32_t i = 0; i < r->peers_count; i++) {
        struct peer *peer = &r->peers[i];
        peer->awaited = removed ? index : peer->awaited; /* Notify before stepping down. */
        notify_commit(r, peer);
    }
    read_advance(r);
    if (removed) {
        raft_become_follower(r, r->term, RAFT_STEP_DOWN_REMOVED);
    }
}

/* ---- replies ------------------------------------------------------------------------------- */

static void smooth_round_trip(struct peer *peer, uint64_t sample_us)
{
    uint64_t before_us = peer->round_trip_us;
    peer->round_trip_us = before_us == 0 ? sample_us : (7 * before_us + sample_us) / 8;
}

void leader_record_contact(struct raft *r, struct peer *peer, uint64_t round, uint64_t sent_us)
{
    peer->last_contact_us = r->now_us;
    /* Replies can be reordered, so both values only advance. A value that this leader has not sent
     * yet is ignored, because it would extend the lease or confirm a read without proof. */
    if (sent_us > peer->echoed_sent_us && sent_us <= r->now_us) {
        peer->echoed_sent_us = sent_us;
        smooth_round_trip(peer, r->now_us - sent_us);
    }
    if (round > peer->echoed_round && round <= r->lead.round) {
        peer->echoed_round = round;
    }
    cluster_time_advance(r); /* The acknowledgment may extend the cluster time limit. */
    if (r->lead.quorum_lost) {
        r->lead.quorum_due_us = r->now_us; /* The quorum may have recovered. */
    }
}

static void on_append_rejected(struct raft *r, struct peer *peer,
                               const struct raft_append_reply *reply)
{
    /* Use the follower's hint to skip entire terms (end of §5.3). */
    raft_index agree = trail_find_match(&r->trail, reply->match, reply->hint_term);
    struct progress_rejection rejection = {
        .prev_index = reply->prev_index,
        .sent_us = reply->sent_us,
        .match_hint = agree < reply->match ? agree : reply->match,
    };
    if (progress_rejected(&peer->progress, rejection, r->now_us)) {
        leader_replicate(r, peer);
    }
}

static void on_append_accepted(struct raft *r, struct peer *peer, raft_index match)
{
    struct progress *p = &peer->progress;
    raft_index match_before = p->match;
    if (!progress_accepted(p, match, r->trail.last)) {
        return;
    }
    /* The follower no longer needs compacted entries, even if its reply to the snapshot was
     * lost. */
    if (p->mode == RAFT_SNAPSHOT && p->match >= r->trail.base.index) {
        progress_snapshot_installed(p, p->match);
    }
    leader_replicate(r, peer);
    if (p->match > match_before) {
        leader_advance_commit(r);
    }
    /* The commit may have removed this node, which has then stepped down. */
    if (r->role == RAFT_LEADER) {
        notify_commit(r, peer);
        transfer_advance(r);
    }
}

void leader_receive_reply(struct raft *r, const struct raft_message *m)
{
    if (r->role != RAFT_LEADER || m->term != r->term) {
        return;
    }
    const struct raft_append_reply *reply = &m->append_reply;
    struct peer *peer = raft_peer(r, m->from);
    leader_record_contact(r, peer, reply->round, reply->sent_us);
    if (reply->rejected) {
        on_append_rejected(r, peer, reply);
    } else {
        on_append_accepted(r, peer, reply->match);
    }
    if (r->role == RAFT_LEADER) {
        read_advance(r);
    }
}

void leader_peer_unreachable(struct raft *r, raft_id id)
{
    struct peer *peer = raft_peer(r, id);
    if (r->role == RAFT_LEADER && peer != NULL) {
        progress_lost(&peer->progress, r->now_us);
    }
}

/* ---- proposals ----------------------------------------------------------------------------- */

static enum err check_proposal(const struct raft *r, uint64_t size_bytes)
{
    if (r->role != RAFT_LEADER) {
        return ERR_NOT_LEADER;
    }
    if (size_bytes > r->options.uncommitted_bytes_max) {
        return ERR_TOO_LARGE;
    }
    /* Entries can be committed before this node has stored them, so the limit on uncommitted
     * entries also applies to the write queue. */
    raft_index settled = min_u64(r->commit_index, r->durable_index);
    uint64_t uncommitted_bytes = trail_bytes(&r->trail, settled + 1, r->trail.last + 1);
    /* During a transfer, the log must stop growing so that the target can catch up (thesis
     * §3.10). */
    if (r->lead.transfer_target != 0 ||
        uncommitted_bytes + size_bytes > r->options.uncommitted_bytes_max) {
        return ERR_BUSY;
    }
    return ERR_OK;
}

enum err leader_propose(struct raft *r, const struct raft_event *event)
{
    const uint32_t count = event->propose.count;
    const struct raft_members *config = event->propose.config;
    ASSERT(count > 0);
    ASSERT(config == NULL || count == 1);
    uint64_t size_bytes = 0;
    for (uint32_t i = 0; i < count; i++) {
        size_bytes += event->propose.sizes_bytes[i];
    }
    enum err e = check_proposal(r, size_bytes);
    if (e == ERR_OK && config != NULL) {
        e = membership_check(r, config);
    }
    if (e != ERR_OK) {
        return e;
    }
    r->out.propose_first = r->trail.last + 1;
    for (uint32_t i = 0; i < count; i++) {
        raft_append_entry(r, r->term, event->propose.sizes_bytes[i]);
    }
    if (config != NULL) {
        membership_append(r, r->trail.last, config);
    }
    for (uint32_t i = 0; i < event->propose.awaited_by_count; i++) {
        struct peer *peer = raft_peer(r, event->propose.awaited_by[i]);
        if (peer != NULL) {
            peer->awaited = r->trail.last;
        }
    }
    for (uint32_t i = 0; i < r->peers_count; i++) {
        leader_replicate(r, &r->peers[i]);
    }
    return ERR_OK;
}

/* ---- Timers ---------------------------------------------------------------------------------- */

uint64_t leader_quorum_ack_us(const struct raft *r)
{
    return raft_majority(r, r->now_us, offsetof(struct peer, echoed_sent_us));
}

static uint32_t count_reachable(const struct raft *r)
{
    uint32_t reachable = r->self_voter;
    for (uint32_t i = 0; i < r->peers_count; i++) {
        const struct peer *peer = &r->peers[i];
        reachable +=
            peer->voter && r->now_us - peer->last_contact_us < raft_stall_timeout_us(&r->options);
    }
    return reachable;
}

static void emit_quorum_note(struct raft *r, enum raft_note_type type)
{
    struct raft_note *note = outbox_note(r, type);
    note->quorum.reachable = count_reachable(r);
    note->quorum.needed = membership_voters(r) / 2 + 1;
}

/* Steps down if a quorum has stopped responding (thesis §6.2), so that clients try another node.
 * Returns false if the node stepped down. */
static bool check_quorum(struct raft *r)
{
    uint64_t contact_us = raft_majority(r, r->now_us, offsetof(struct peer, last_contact_us));
    uint64_t deadline_us = contact_us + raft_stall_timeout_us(&r->options);
    if (r->now_us < deadline_us) {
        r->lead.quorum_due_us = deadline_us;
        if (r->lead.quorum_lost) {
            r->lead.quorum_lost = false;
            emit_quorum_note(r, RAFT_NOTE_QUORUM_REGAINED);
        }
        return true;
    }
    if (!r->lead.quorum_lost) {
        r->lead.quorum_lost = true;
        emit_quorum_note(r, RAFT_NOTE_QUORUM_LOST);
    }
    r->lead.quorum_due_us = UINT64_MAX;
    if (r->options.check_quorum) {
        raft_become_follower(r, r->term, RAFT_STEP_DOWN_QUORUM_LOST);
        election_after_quorum_loss(r);
        return false;
    }
    return true;
}

/* Returns the deadline of the oldest pending write. Stepping down is the last resort, after the
 * node has failed to transfer leadership. */
static uint64_t disk_due_us(const struct raft *r)
{
    const struct write *oldest = writes_oldest(&r->writes);
    uint64_t limit_us = 2 * r->options.disk_timeout_us;
    return oldest == NULL || limit_us == 0 ? UINT64_MAX : oldest->requested_us + limit_us;
}

void leader_timeout(struct raft *r)
{
    if (r->now_us >= disk_due_us(r)) {
        raft_become_follower(r, r->term, RAFT_STEP_DOWN_DISK);
        return;
    }
    if (r->now_us >= r->lead.quorum_due_us && !check_quorum(r)) {
        return;
    }
    if (r->lead.transfer_target != 0 && r->now_us >= r->lead.transfer_due_us) {
        transfer_abort(r);
        if (r->role != RAFT_LEADER) {
            return;
        }
    }
    if (r->now_us >= r->lead.heartbeat_due_us) {
        leader_broadcast(r);
        snapshot_request_next(r);
        transfer_resend(r);
    }
    flush_commit_notifications(r);
}

uint64_t leader_deadline(const struct raft *r)
{
    uint64_t due_us = commit_due_us(r);
    if (r->lead.heartbeat_due_us < due_us) {
        due_us = r->lead.heartbeat_due_us;
    }
    if (r->lead.quorum_due_us < due_us) {
        due_us = r->lead.quorum_due_us;
    }
    if (disk_due_us(r) < due_us) {
        due_us = disk_due_us(r);
    }
    if (r->lead.transfer_target != 0 && r->lead.transfer_due_us < due_us) {
        due_us = r->lead.transfer_due_us;
    }
    return due_us;
}

/* ---- Leadership changes ---------------------------------------------------------------------- */

void leader_start(struct raft *r)
{
    ASSERT(r->role == RAFT_CANDIDATE);
    ASSERT(r->durable_term == r->term);
    raft_set_role(r, RAFT_LEADER);
    raft_set_leader(r, r->options.self);
    lease_on_leader(r, r->options.lease_us);
    cluster_time_start(r);
    r->lead.round = 0;
    r->lead.quorum_due_us = r->now_us + raft_stall_timeout_us(&r->options);
    r->lead.quorum_lost = false;
    r->lead.lease_released = false;
    r->lead.transfer_target = 0;
    r->lead.reads_round = 0;
    ASSERT(r->lead.reads_count == 0);
    for (uint32_t i = 0; i < r->peers_count; i++) {
        struct peer *peer = &r->peers[i];
        /* The election counts as contact, which gives each peer a full timeout for its first
         * reply. */
        *peer = (struct peer){.id = peer->id, .voter = peer->voter, .last_contact_us = r->now_us};
        progress_init(&peer->progress, r->trail.last + 1);
    }
    /* The no-op commits any entries left from earlier terms (§5.4.2, §8). */
    raft_append_entry(r, r->term, 0);
    r->lead.noop_index = r->trail.last;
    leader_broadcast(r);
}

void leader_stop(struct raft *r)
{
    ASSERT(r->role == RAFT_LEADER);
    lease_convert_to_promise(r);
    read_fail_all(r);
    r->lead.transfer_target = 0;
}
