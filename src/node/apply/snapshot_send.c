/* Streams the current snapshot to followers; see struct snapshot_stream.
 *
 * Each reply carries the offset that the follower has stored. A higher offset than before advances
 * the window. Any other offset, or a timeout, rewinds the stream. If the follower discards stored
 * data more than once, the stream backs off exponentially. */
#include "base/assert.h"
#include "base/lifecycle.h"
#include "base/min.h"
#include "node/node_internal.h"

enum {
    CHUNK_BYTES_DEFAULT = 256 << 10,
    WINDOW_CHUNKS = 4,
    RESTART_WAIT_MAX_US = 10000000,
};

static size_t chunk_bytes(const struct node *n)
{
    uint32_t bytes = n->options.snapshot.chunk_bytes;
    return bytes != 0 ? bytes : CHUNK_BYTES_DEFAULT;
}

/* Returns the chunk retransmission timeout. A spurious timeout costs one chunk. */
static uint64_t reply_timeout_us(const struct node *n)
{
    return raft_stall_timeout_us(&n->options.raft);
}

/* Returns the exponential backoff before restarting a transfer. */
static uint64_t backoff_us(const struct node *n, const struct snapshot_stream *s)
{
    uint64_t us = reply_timeout_us(n);
    for (uint32_t i = 0; i < s->restarts && us < RESTART_WAIT_MAX_US; i++) {
        us *= 2;
    }
    return min_u64(us, RESTART_WAIT_MAX_US);
}

static struct peer_link *stream_link(struct snapshot_stream *s)
{
    return (struct peer_link *)((char *)s - offsetof(struct peer_link, stream));
}

/* Returns true if unacknowledged chunks may still be waiting for bandwidth. Retransmitting them
 * would only lengthen the queue. */
static bool has_queued_chunks(const struct node *n, struct snapshot_stream *s)
{
    return s->next_bytes > s->stored_bytes &&
           transport_is_congested(n->ports.transport, stream_link(s)->id);
}

/* ---- States ---------------------------------------------------------------------------------- */

static void set_state(struct snapshot_stream *s, enum snapshot_stream_state state)
{
    /* A transfer can be stopped or restarted at any time. */
    enum {
        TO_RELEASE =
            TO(STREAM_IDLE) | TO(STREAM_SCHEDULED) | TO(STREAM_STOPPING) | TO(STREAM_RESTARTING)
    };
    static const uint32_t successors[] = {
        [STREAM_IDLE] = TO(STREAM_SCHEDULED),
        [STREAM_SCHEDULED] = TO(STREAM_PROBING) | TO(STREAM_IDLE),
        [STREAM_PROBING] = TO(STREAM_SENDING) | TO(STREAM_BACKING_OFF) | TO_RELEASE,
        [STREAM_SENDING] = TO(STREAM_PROBING) | TO_RELEASE,
        [STREAM_BACKING_OFF] = TO(STREAM_PROBING) | TO(STREAM_SENDING) | TO_RELEASE,
        [STREAM_RESTARTING] = TO(STREAM_SCHEDULED) | TO(STREAM_STOPPING),
        [STREAM_STOPPING] = TO(STREAM_IDLE) | TO(STREAM_RESTARTING),
    };
    ASSERT(lifecycle_allows(successors, s->state, state));
    s->state = state;
}

/* Returns true if the peer needs a snapshot. */
static bool is_needed(const struct snapshot_stream *s)
{
    return s->state != STREAM_IDLE && s->state != STREAM_STOPPING;
}

/* Returns true if the stream may send chunks now. */
static bool can_send(const struct snapshot_stream *s)
{
    return s->state == STREAM_PROBING || s->state == STREAM_SENDING;
}

static void release_snapshot(struct node *n, struct snapshot_stream *s)
{
    ASSERT(!s->reading);
    slice_close(&s->chunk.bytes);
    if (s->held != NULL) {
        store_unpin(n->store, s->held);
        s->held = NULL;
    }
    s->stored_bytes = 0;
    s->next_bytes = 0;
}

/* Abandons the transfer, if any, and starts one with the newest snapshot at restart_us. */
static void schedule_transfer(struct node *n, struct snapshot_stream *s, uint64_t restart_us)
{
    s->due_us = restart_us;
    if (s->reading) {
        s->restart_us = restart_us;
        set_state(s, STREAM_RESTARTING);
    } else {
        release_snapshot(n, s);
        set_state(s, STREAM_SCHEDULED);
    }
}

void snapshot_send_stop(struct node *n, struct snapshot_stream *s)
{
    if (s->reading) {
        set_state(s, STREAM_STOPPING);
    } else {
        release_snapshot(n, s);
        set_state(s, STREAM_IDLE);
    }
}

/* ---- chunks --------------------------------------------------------------------------------- */

static void fill_window(struct node *n, struct snapshot_stream *s);

static void send_chunk(struct node *n, struct snapshot_stream *s)
{
    struct peer_link *link = stream_link(s);
    uint64_t now_us = node_now(n);
    struct raft_event event = {
        .type = RAFT_EVENT_SNAPSHOT_SEND,
        .now_us = now_us,
        .snapshot_send = {.to = link->id,
                          .last = {.index = s->held->last.index, .term = s->held->last.term},
                          .offset_bytes = s->next_bytes,
                          .size_bytes = (uint32_t)s->chunk.bytes.size,
                          .done = s->chunk.end},
    };
    /* The timeout applies to the oldest unacknowledged chunk. */
    if (s->next_bytes == s->stored_bytes) {
        s->due_us = now_us + reply_timeout_us(n);
    }
    s->next_bytes += s->chunk.bytes.size;
    s->sent_last = s->sent_last || s->chunk.end;
    n->peers.chunk = slice_bytes(s->chunk.bytes);
    node_turn(n, &event);
    n->peers.chunk = (struct bytes){0};
    slice_close(&s->chunk.bytes);
    if (n->turn_result != ERR_OK) {
        snapshot_send_stop(n, s); /* Leadership was lost, or the peer has caught up. */
    }
}

static void on_read_done(struct store_read_chunk *chunk)
{
    struct snapshot_stream *s =
        (struct snapshot_stream *)((char *)chunk - offsetof(struct snapshot_stream, chunk));
    struct node *n = chunk->ctx;
    s->reading = false;
    if (s->state == STREAM_STOPPING) {
        snapshot_send_stop(n, s);
        return;
    }
    if (s->state == STREAM_RESTARTING) {
        schedule_transfer(n, s, s->restart_us);
        return;
    }
    if (chunk->err != ERR_OK) {
        log_warn(n->ports.log, "cannot read snapshot for follower",
                 log_text("peer", members_name(n, stream_link(s)->id)),
                 log_text("reason", chunk->errmsg.text));
        schedule_transfer(n, s, node_now(n) + backoff_us(n, s));
        s->restarts++;
        return;
    }
    if (chunk->offset_bytes == s->next_bytes && can_send(s)) {
        send_chunk(n, s);
    } else {
        slice_close(&chunk->bytes); /* The stream position changed during the read. */
    }
    fill_window(n, s);
}

/* Starts reading the next chunk if the window has room. on_read_done() sends it and continues. */
static void fill_window(struct node *n, struct snapshot_stream *s)
{
    if (!can_send(s) || s->reading || !stream_link(s)->up) {
        return;
    }
    const uint64_t window_chunks = s->state == STREAM_PROBING ? 1 : WINDOW_CHUNKS;
    const uint64_t window_bytes = window_chunks * chunk_bytes(n);
    if (s->next_bytes == s->held->bytes || s->next_bytes - s->stored_bytes >= window_bytes) {
        return;
    }
    s->reading = true;
    s->chunk = (struct store_read_chunk){.held = s->held,
                                         .offset_bytes = s->next_bytes,
                                         .bytes_max = chunk_bytes(n),
                                         .done = on_read_done,
                                         .ctx = n};
    store_read_chunk(n->store, &s->chunk);
}

/* Resumes at the given offset, treating later chunks as lost. */
static void resume_at(struct node *n, struct snapshot_stream *s, uint64_t offset_bytes)
{
    s->stored_bytes = offset_bytes;
    s->next_bytes = offset_bytes;
    set_state(s, STREAM_PROBING);
    s->moved_us = node_now(n);
    s->due_us = s->moved_us + reply_timeout_us(n);
}

static void start_transfer(struct node *n, struct snapshot_stream *s)
{
    s->held = store_pin(n->store);
    if (s->held == NULL) { /* Unexpected: compaction requires a snapshot. */
        s->due_us = node_now(n) + reply_timeout_us(n);
        return;
    }
    s->start_us = node_now(n);
    s->sent_last = false;
    log_info(n->ports.log, "sending a snapshot",
             log_text("peer", members_name(n, stream_link(s)->id)),
             log_u64("index", s->held->last.index), log_u64("bytes", s->held->bytes));
    resume_at(n, s, 0);
    fill_window(n, s);
}

/* ---- Requests and replies -------------------------------------------------------------------- */

void snapshot_send_needed(struct node *n, raft_id peer)
{
    struct peer_link *link = peers_find(n, peer);
    if (link == NULL) {
        return;
    }
    struct snapshot_stream *s = &link->stream;
    if (is_needed(s) && s->held != NULL && s->held == store_snapshot(n->store)) {
        return; /* Already being sent. */
    }
    s->restarts = 0;
    schedule_transfer(n, s, node_now(n)); /* Start on the next tick, outside this turn. */
    node_request_round(n);
}

static void on_installed(struct node *n, struct peer_link *link)
{
    struct snapshot_stream *s = &link->stream;
    log_info(n->ports.log, "follower installed snapshot",
             log_text("peer", members_name(n, link->id)), log_u64("index", s->held->last.index),
             log_u64("took_ms", (node_now(n) - s->start_us) / 1000));
    hook_events_snapshot(n, "sent", s->held, link->id);
    snapshot_send_stop(n, s);
}

/* Records the peer's progress, which may exceed the bytes sent if it resumed an earlier
 * transfer. */
static void advance_stream(struct node *n, struct snapshot_stream *s, uint64_t offset_bytes)
{
    s->stored_bytes = offset_bytes;
    if (s->next_bytes < offset_bytes) {
        s->next_bytes = offset_bytes;
    }
    set_state(s, STREAM_SENDING);
    s->moved_us = node_now(n);
    s->due_us = s->moved_us + reply_timeout_us(n);
}

/* Handles a peer that discarded the transfer. Chunks are sent without verification, so the
 * rejection of the complete file may mean that it is damaged. */
static void restart_transfer(struct node *n, struct snapshot_stream *s, uint64_t restart_us)
{
    bool is_current = s->held == store_snapshot(n->store);
    if (is_current && s->sent_last) {
        repair_request_scrub(n);
    }
    /* Without its snapshot, the stream starts again at restart_us with the newest one. */
    if (!is_current || s->state == STREAM_BACKING_OFF) {
        schedule_transfer(n, s, restart_us);
    }
    s->sent_last = false;
}

/* Rewinds to the peer's offset. A lost chunk is resent immediately, but the stream backs off if the
 * peer repeatedly discards data. */
static void rewind_stream(struct node *n, struct snapshot_stream *s, uint64_t offset_bytes)
{
    /* The peer has discarded data if its offset has moved back, or if it asks for the beginning
     * after the last chunk. A snapshot of one chunk has no acknowledged offset to move back
     * from. */
    bool dropped = offset_bytes < s->stored_bytes || (offset_bytes == 0 && s->sent_last);
    resume_at(n, s, offset_bytes);
    if (!dropped) {
        return;
    }
    uint64_t retry_us = s->moved_us + backoff_us(n, s);
    s->restarts++;
    if (s->restarts > 1) {
        set_state(s, STREAM_BACKING_OFF);
        s->due_us = retry_us;
    }
    if (offset_bytes == 0) {
        restart_transfer(n, s, retry_us);
    }
}

/* Returns true if a reply about this snapshot concerns the current transfer. */
static bool is_transferring(const struct snapshot_stream *s, struct raft_pos last)
{
    const bool is_under_way = can_send(s) || s->state == STREAM_BACKING_OFF;
    return is_under_way && s->held->last.index == last.index && s->held->last.term == last.term;
}

void snapshot_send_on_message(struct node *n, const struct raft_message *m)
{
    if (m->type != RAFT_MESSAGE_INSTALL_SNAPSHOT_REPLY || !node_is_leader(n) ||
        m->term != raft_current_term(n->raft)) {
        return;
    }
    struct peer_link *link = peers_find(n, m->from);
    const struct raft_install_snapshot_reply *reply = &m->install_snapshot_reply;
    if (link == NULL || !is_transferring(&link->stream, reply->last)) {
        return;
    }
    struct snapshot_stream *s = &link->stream;
    if (reply->installed) {
        on_installed(n, link);
        return;
    }
    if (reply->offset_bytes >= s->held->bytes) {
        return; /* Invalid: a reply to the final chunk must have the installed flag set. */
    }
    /* sent_us is the send time of the newest chunk or append that the peer had received. If that
     * was sent before the stream last moved, the reply is outdated. */
    const bool is_recent = reply->sent_us >= s->moved_us;
    const bool has_unacknowledged = s->next_bytes > s->stored_bytes;
    if (reply->offset_bytes > s->stored_bytes) {
        advance_stream(n, s, reply->offset_bytes);
    } else if (is_recent && has_unacknowledged && !has_queued_chunks(n, s)) {
        rewind_stream(n, s, reply->offset_bytes);
    }
    fill_window(n, s);
}

/* ---- Timers ---------------------------------------------------------------------------------- */

/* Handles due_us: starts a transfer, or retransmits after a reply timeout or a backoff. */
static void on_timeout(struct node *n, struct snapshot_stream *s)
{
    struct peer_link *link = stream_link(s);
    const bool must_wait = !link->up || s->state == STREAM_RESTARTING || has_queued_chunks(n, s) ||
                           divergence_affects_snapshot(n);
    if (must_wait) {
        s->due_us = node_now(n) + reply_timeout_us(n);
    } else if (s->state == STREAM_SCHEDULED) {
        start_transfer(n, s);
    } else {
        resume_at(n, s, s->stored_bytes);
        fill_window(n, s);
    }
}

void snapshot_send_link_up(struct node *n, raft_id peer)
{
    struct peer_link *link = peers_find(n, peer);
    if (link != NULL && is_needed(&link->stream)) {
        link->stream.due_us = node_now(n);
        node_request_round(n);
    }
}

void snapshot_send_leader_changed(struct node *n)
{
    if (node_is_leader(n)) {
        return; /* Keep transfers started in this term. */
    }
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        snapshot_send_stop(n, &n->peers.links[i]->stream);
    }
}

void snapshot_send_newer(struct node *n)
{
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        struct peer_link *link = n->peers.links[i];
        if (is_needed(&link->stream) && !link->up) {
            schedule_transfer(n, &link->stream, node_now(n));
        }
    }
}

void snapshot_send_tick(struct node *n, uint64_t now_us)
{
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        struct snapshot_stream *s = &n->peers.links[i]->stream;
        if (is_needed(s) && now_us >= s->due_us) {
            on_timeout(n, s);
        }
    }
}

uint64_t snapshot_send_deadline(const struct node *n)
{
    uint64_t at = UINT64_MAX;
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        const struct snapshot_stream *s = &n->peers.links[i]->stream;
        if (is_needed(s) && s->due_us < at) {
            at = s->due_us;
        }
    }
    return at;
}
