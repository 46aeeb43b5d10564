/* Snapshot protocol (§7). The core tracks transfers and installation; the node streams the data. */
#include "raft/raft_internal.h"

/* Maximum snapshot data received but not yet stored. */
enum { CHUNKS_WAITING_BYTES = 8 << 20 };

void snapshot_taken(struct raft *r, struct raft_pos last)
{
    if (last.index <= r->trail.base.index) {
        return;
    }
    ASSERT(last.index <= r->commit_index);
    ASSERT(trail_has(&r->trail, last));
    trail_compact(&r->trail, last);
    if (r->durable_index < last.index) {
        r->durable_index = last.index; /* The snapshot makes these entries durable. */
    }
}

/* ---- leader --------------------------------------------------------------------------------- */

void snapshot_mark_needed(struct raft *r, struct peer *peer)
{
    progress_need_snapshot(&peer->progress);
    peer->snapshot_requested = false;
    snapshot_request_next(r);
}

void snapshot_request_next(struct raft *r)
{
    for (uint32_t i = 0; i < r->peers_count && r->out.snapshot_needed_by == 0; i++) {
        struct peer *peer = &r->peers[i];
        if (peer->progress.mode == RAFT_SNAPSHOT && !peer->snapshot_requested) {
            peer->snapshot_requested = true;
            r->out.snapshot_needed_by = peer->id;
        }
    }
}

/* A chunk carries the lease request and the round of a heartbeat, because the transfer can delay
 * the real heartbeats on the same link. */
enum err snapshot_send(struct raft *r, const struct raft_event *event)
{
    if (r->role != RAFT_LEADER) {
        return ERR_NOT_LEADER;
    }
    const struct peer *peer = raft_peer(r, event->snapshot_send.to);
    if (peer == NULL || peer->progress.mode != RAFT_SNAPSHOT) {
        return ERR_NOT_FOUND;
    }
    ASSERT(event->snapshot_send.last.index <= r->commit_index);
    struct raft_message *m = outbox_send(r, RAFT_MESSAGE_INSTALL_SNAPSHOT, peer->id);
    m->install_snapshot = (struct raft_install_snapshot){
        .last = event->snapshot_send.last,
        .offset_bytes = event->snapshot_send.offset_bytes,
        .size_bytes = event->snapshot_send.size_bytes,
        .done = event->snapshot_send.done,
        .lease_us = r->options.lease_us,
        .round = r->lead.round,
        .sent_us = r->now_us,
    };
    return ERR_OK;
}

void snapshot_receive_reply(struct raft *r, const struct raft_message *m)
{
    if (r->role != RAFT_LEADER || m->term != r->term) {
        return;
    }
    const struct raft_install_snapshot_reply *reply = &m->install_snapshot_reply;
    struct peer *peer = raft_peer(r, m->from);
    leader_record_contact(r, peer, reply->round, reply->sent_us);
    /* A snapshot has only committed entries, so a reply that claims more must not advance match.
     * Outside snapshot mode, the reply is late or a duplicate. */
    bool known = reply->last.index <= r->trail.last && reply->last.index <= r->commit_index;
    if (reply->installed && known && peer->progress.mode == RAFT_SNAPSHOT) {
        progress_snapshot_installed(&peer->progress, reply->last.index);
        leader_replicate(r, peer);
        leader_advance_commit(r);
    }
    /* The commit may have removed this node, which has then stepped down. */
    if (r->role == RAFT_LEADER) {
        read_advance(r);
    }
}

/* ---- follower ------------------------------------------------------------------------------- */

static void send_reply(struct raft *r, struct raft_install_snapshot_reply reply)
{
    reply.round = r->follower.round;
    reply.sent_us = lease_echo(r, r->follower.sent_us);
    outbox_send(r, RAFT_MESSAGE_INSTALL_SNAPSHOT_REPLY, r->leader)->install_snapshot_reply = reply;
}

/* Returns true if the incoming snapshot ends at last. */
static bool is_receiving(const struct raft *r, struct raft_pos last)
{
    return last.index != 0 && last.index == r->installing.last.index &&
           last.term == r->installing.last.term;
}

/* Tells the leader how much of the incoming snapshot is durable. */
static void reply_stored(struct raft *r)
{
    send_reply(r, (struct raft_install_snapshot_reply){.last = r->installing.last,
                                                       .offset_bytes = r->installing.stored_bytes});
}

/* Accepts the next chunk in sequence. For an out-of-order chunk, replies with the expected offset,
 * unless a reply will be sent when a pending write completes. Drops the chunk if the disk backlog
 * is full; the leader retransmits it. */
static void accept_chunk(struct raft *r, const struct raft_install_snapshot *s)
{
    if (!is_receiving(r, s->last)) {
        r->installing.last = s->last;
        r->installing.received_bytes = 0;
        r->installing.stored_bytes = 0;
    }
    if (s->offset_bytes == r->installing.received_bytes) {
        if (r->installing.received_bytes - r->installing.stored_bytes >= CHUNKS_WAITING_BYTES) {
            return;
        }
        r->installing.received_bytes += s->size_bytes;
        r->installing.done = s->done;
        r->out.snapshot_store = true;
    } else if (r->installing.stored_bytes == r->installing.received_bytes) {
        reply_stored(r);
    }
}

static bool chunk_valid(const struct raft_message *m)
{
    const struct raft_install_snapshot *s = &m->install_snapshot;
    return s->last.index > 0 && s->last.index <= RAFT_PLAUSIBLE_MAX && s->last.term > 0 &&
           s->last.term <= m->term && s->offset_bytes <= RAFT_PLAUSIBLE_MAX;
}

void snapshot_receive(struct raft *r, const struct raft_event *event)
{
    const struct raft_message *m = event->receive.message;
    const struct raft_install_snapshot *s = &m->install_snapshot;
    if (!chunk_valid(m) || !follower_accept_leader(r, event, s->lease_us)) {
        return;
    }
    follower_record_round(r, s->round, s->sent_us);
    if (r->installing.done) {
        return; /* An installation cannot be interrupted. */
    }
    if (follower_detect_conflict(r, s->last)) {
        return;
    }
    /* A committed index needs no comparison of terms, and its entry may have been compacted. */
    bool in_log = s->last.index <= r->commit_index || trail_has(&r->trail, s->last);
    if (!in_log) {
        accept_chunk(r, s);
    } else if (s->last.index <= r->durable_index) {
        /* The log already contains the snapshot's last entry, so keep the log (§7). The reply
         * counts as an acknowledgment, so there is none until that entry is durable. */
        raft_commit_to(r, s->last.index);
        r->installing.last = (struct raft_pos){0};
        send_reply(r, (struct raft_install_snapshot_reply){.last = s->last, .installed = true});
    }
}

void snapshot_chunk_stored(struct raft *r, const struct raft_event *event)
{
    uint64_t offset_bytes = event->chunk_stored.offset_bytes;
    /* The transfer may have been replaced or restarted while the chunk was being written. */
    if (!is_receiving(r, event->chunk_stored.last) || offset_bytes > r->installing.received_bytes) {
        return;
    }
    if (event->chunk_stored.failed) {
        if (!r->installing.done) { /* Otherwise the installation reports the failure. */
            r->installing.last = (struct raft_pos){0}; /* Restart from offset 0. */
        }
        return;
    }
    r->installing.stored_bytes = offset_bytes;
    /* The reply to the last chunk follows the installation. */
    bool complete = r->installing.done && offset_bytes == r->installing.received_bytes;
    if (r->leader != 0 && r->leader != r->options.self && !complete) {
        reply_stored(r);
    }
}

void snapshot_installed(struct raft *r, const struct raft_event *event)
{
    struct raft_pos last = event->snapshot_installed.last;
    const struct raft_members *members = event->snapshot_installed.members;
    ASSERT(r->installing.done);
    ASSERT(is_receiving(r, last));
    /* The transfer is over, whether or not the installation has succeeded. */
    r->installing.last = (struct raft_pos){0};
    r->installing.done = false;
    bool has_leader = r->leader != 0 && r->leader != r->options.self;
    if (!event->snapshot_installed.ok) {
        if (has_leader) { /* Request a new transfer. */
            send_reply(r, (struct raft_install_snapshot_reply){.last = last, .offset_bytes = 0});
        }
        return;
    }
    ASSERT(membership_valid(members));
    ASSERT(last.index > r->commit_index);
    trail_reset(&r->trail, last);
    cluster_time_on_replicated(r);
    /* Pending writes belong to the discarded log, and must not advance durable_index. */
    writes_truncate(&r->writes, last.index + 1);
    r->durable_index = last.index;
    r->commit_index = last.index;
    membership_init(r, members, last.index);
    if (has_leader) {
        r->follower.verified = last.index;
        r->follower.ack_pending = false;
        send_reply(r, (struct raft_install_snapshot_reply){.last = last, .installed = true});
    }
}
