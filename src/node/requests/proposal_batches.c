/* Batches queued commands and either appends them to the log or forwards them to the leader. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "wire/writer.h"

enum {
    BATCH_ENTRIES_MAX = 4096,
    BATCH_BYTES_MAX = 1 << 20,
};

/* ---- Appending on the leader ----------------------------------------------------------------- */

static void record_first_send(struct pending *x, int64_t cluster_time_ms)
{
    if (x->sends == 0) {
        x->first_sent_ms = cluster_time_ms;
    }
}

/* Returns the entry of a pending command, with the timestamps from times. */
static struct entry make_entry(const struct pending *x, const struct entry *times)
{
    struct entry e = {
        .kind = x->kind,
        .machine = pending_machine(x),
        .seq = x->seq,
        .first_sent_ms = x->keyed ? x->first_sent_ms : 0,
        .cluster_time_ms = times->cluster_time_ms,
        .wall_ms = times->wall_ms,
        .payload = pending_payload(x),
    };
    memcpy(e.session, x->session, sizeof e.session);
    return e;
}

/* Adds the entry just encoded into n->bodies at offset start. */
static void batch_add_encoded(struct node *n, size_t start)
{
    struct batch *b = &n->proposals.batch;
    ARRAY_MAKE_ROOM(b->sizes_bytes, b->count, b->capacity, 64);
    b->sizes_bytes[b->count++] = (uint32_t)(n->bodies.size - start);
}

static void batch_add_entry(struct node *n, const struct entry *e)
{
    size_t start = n->bodies.size;
    entry_encode(e, &n->bodies);
    batch_add_encoded(n, start);
}

/* Adds a local or forwarded proposal. Rewrites e->payload if its fence must be resolved. */
static void batch_add_proposal(struct node *n, struct entry *e)
{
    if (e->kind == ENTRY_COMMAND && entry_has_fence(e->payload)) {
        e->payload = tenures_resolve_fence(n, e->payload);
    }
    batch_add_entry(n, e);
}

/* A batch is accepted atomically, so it must stay well below the core's limit on uncommitted
 * bytes. */
static bool is_batch_full(const struct node *n)
{
    uint32_t limit = n->options.raft.uncommitted_bytes_max / 2;
    return n->proposals.batch.count >= BATCH_ENTRIES_MAX ||
           n->bodies.size >= min_u64(limit, BATCH_BYTES_MAX);
}

static void batch_record_sender(struct batch *b, raft_id from)
{
    for (uint32_t i = 0; i < b->forwarders_count; i++) {
        if (b->forwarders[i] == from) {
            return;
        }
    }
    if (b->forwarders_count < RAFT_MEMBERS_MAX) {
        b->forwarders[b->forwarders_count++] = from;
    }
}

/* Empties the batch, but keeps its memory. */
static void batch_reset(struct node *n)
{
    struct batch *b = &n->proposals.batch;
    *b = (struct batch){.sizes_bytes = b->sizes_bytes, .capacity = b->capacity};
    buffer_clear(&n->bodies);
}

/* Adds as many forwarded commands as fit. */
static void batch_add_forwarded(struct node *n, const struct entry *times)
{
    struct proposals *p = &n->proposals;
    struct batch *b = &p->batch;
    const struct forwarded *f;
    STAILQ_FOREACH (f, &p->forwarded, link) {
        if (is_batch_full(n)) {
            break;
        }
        struct entry e;
        enum err err = entry_decode(slice_bytes(f->body), &e);
        ASSERT(err == ERR_OK); /* Validated on receipt. */
        e.cluster_time_ms = times->cluster_time_ms;
        e.wall_ms = times->wall_ms;
        batch_add_proposal(n, &e);
        b->forwarded_count++;
        batch_record_sender(b, f->from);
    }
}

/* Adds as many local commands as fit. */
static void batch_add_queued(struct node *n, const struct entry *times)
{
    struct proposals *p = &n->proposals;
    struct batch *b = &p->batch;
    struct pending *x;
    TAILQ_FOREACH (x, &p->queued, link) {
        if (is_batch_full(n)) {
            break;
        }
        record_first_send(x, times->cluster_time_ms);
        struct entry e = make_entry(x, times);
        batch_add_proposal(n, &e);
        b->pending_count++;
    }
}

/* Encodes the next batch into n->bodies. The installation of kv and the opening of the session come
 * first, because commands depend on them. The commands stay queued until batch_accepted(). */
static void batch_build(struct node *n)
{
    struct proposals *p = &n->proposals;
    struct batch *b = &p->batch;
    batch_reset(n);
    struct entry times = {0};
    node_stamp_entry(n, node_now(n), &times);

    if (proposals_is_kv_due(n)) {
        struct entry e = times;
        e.kind = ENTRY_MACHINE;
        e.payload = bytes_of(n->options.kv_source, n->options.kv_source_size);
        batch_add_entry(n, &e);
        b->has_machine = true;
    }
    if (local_session_needs_opening(n)) {
        size_t start = n->bodies.size;
        local_session_encode_opening(n, &times, &n->bodies);
        batch_add_encoded(n, start);
        b->has_opening = true;
    }
    batch_add_forwarded(n, &times);
    batch_add_queued(n, &times);
}

void batch_append_to_log(struct node *n, raft_term term, raft_index lo, raft_index hi)
{
    const struct batch *b = &n->proposals.batch;
    ASSERT(hi - lo == b->count);
    struct blob *bodies = blob_copy(buffer_bytes(&n->bodies));
    size_t offset = 0;
    for (uint32_t i = 0; i < b->count; i++) {
        struct slice body = slice_of(bodies, offset, b->sizes_bytes[i]);
        log_cache_add_take(&n->log, term, body);
        offset += b->sizes_bytes[i];
        if (b->is_config) {
            members_append_received(n, lo + i, slice_bytes(body));
        }
    }
    blob_unref(bodies);
}

enum err batch_propose_entry(struct node *n, const struct entry *e,
                             const struct raft_members *config, struct raft_pos *at)
{
    if (refusal_is_disk_full(n)) {
        return ERR_NO_SPACE;
    }
    struct batch *b = &n->proposals.batch;
    batch_reset(n);
    b->is_config = config != NULL;
    struct entry stamped = *e;
    node_stamp_entry(n, node_now(n), &stamped);
    batch_add_entry(n, &stamped);
    struct raft_event event = {
        .type = RAFT_EVENT_PROPOSE,
        .now_us = node_now(n),
        .propose = {.sizes_bytes = b->sizes_bytes, .count = 1, .config = config},
    };
    node_turn(n, &event);
    b->is_config = false;
    if (n->turn_result == ERR_OK) {
        at->index = raft_last_index(n->raft);
        at->term = raft_current_term(n->raft);
    }
    return n->turn_result;
}

enum err batch_propose_config(struct node *n, const struct membership *members, struct raft_pos *at)
{
    struct buffer payload = {0};
    membership_encode(members, &payload);
    const struct entry e = {.kind = ENTRY_CONFIG, .payload = buffer_bytes(&payload)};
    struct raft_members to;
    membership_to_raft(members, &to);
    enum err err = batch_propose_entry(n, &e, &to, at);
    buffer_close(&payload);
    return err;
}

enum err batch_propose_time(struct node *n, struct raft_pos *at)
{
    const struct entry e = {.kind = ENTRY_TIME};
    return batch_propose_entry(n, &e, NULL, at);
}

/* Moves the oldest `count` queued commands to the sent list. */
static void mark_sent(struct node *n, uint32_t count)
{
    struct proposals *p = &n->proposals;
    uint64_t now = node_now(n);
    for (uint32_t i = 0; i < count; i++) {
        struct pending *x = TAILQ_FIRST(&p->queued);
        TAILQ_REMOVE(&p->queued, x, link);
        TAILQ_INSERT_TAIL(&p->sent, x, link);
        x->sent = true;
        x->sends++;
        x->sent_us = now;
    }
}

void batch_drop_forwarded(struct proposals *p, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++) {
        struct forwarded *f = STAILQ_FIRST(&p->forwarded);
        STAILQ_REMOVE_HEAD(&p->forwarded, link);
        p->forwarded_count--;
        p->forwarded_bytes -= f->body.size;
        slice_close(&f->body);
        free(f);
    }
}

/* Takes the contents of the batch off the queues, now that the core has appended it. */
static void batch_accepted(struct node *n)
{
    struct proposals *p = &n->proposals;
    if (p->batch.has_machine) { /* It is the first entry of the batch, which ends the log. */
        proposals_on_kv_appended(n, raft_last_index(n->raft) + 1 - p->batch.count);
    }
    if (p->batch.has_opening) {
        p->opening_sent = true;
    }
    batch_drop_forwarded(p, p->batch.forwarded_count);
    mark_sent(n, p->batch.pending_count);
}

/* Rejects all forwarded commands and notifies their senders. */
static void reject_forwarded(struct node *n, enum err err)
{
    struct proposals *p = &n->proposals;
    struct forwarded *f;
    STAILQ_FOREACH (f, &p->forwarded, link) {
        struct entry e;
        if (peers_find(n, f->from) == NULL || entry_decode(slice_bytes(f->body), &e) != ERR_OK ||
            e.kind == ENTRY_SESSION) {
            continue; /* There is no sender or no call to notify. */
        }
        struct buffer params = {0};
        write_array(&params, 3);
        write_bin(&params, bytes_of(e.session, sizeof e.session));
        write_u64(&params, e.seq);
        write_text(&params, err_name(err));
        peer_rpc_notify(n, f->from, "refused", buffer_bytes(&params));
        buffer_close(&params);
    }
    batch_drop_forwarded(p, p->forwarded_count);
}

/* Rejects only commands that were never sent, because the others may still commit. */
static void reject_no_space(struct node *n, const char *message)
{
    struct proposals *p = &n->proposals;
    struct pending *x = TAILQ_FIRST(&p->queued);
    while (x != NULL) {
        struct pending *next = TAILQ_NEXT(x, link);
        if (x->sends == 0) {
            pending_reply(n, x, &(struct node_reply){.err = ERR_NO_SPACE, .message = message});
        }
        x = next;
    }
    reject_forwarded(n, ERR_NO_SPACE);
}

static void propose_batches(struct node *n)
{
    struct proposals *p = &n->proposals;
    /* Commands must not overtake an installation of kv, so they wait until it is known whether one
     * is needed. */
    while (!p->blocked && p->kv != KV_UNDECIDED && node_is_leader(n)) {
        batch_build(n);
        if (p->batch.count == 0) {
            return;
        }
        struct raft_event event = {
            .type = RAFT_EVENT_PROPOSE,
            .now_us = node_now(n),
            .propose = {.sizes_bytes = p->batch.sizes_bytes,
                        .count = p->batch.count,
                        .awaited_by = p->batch.forwarders,
                        .awaited_by_count = p->batch.forwarders_count},
        };
        node_turn(n, &event);
        if (n->turn_result != ERR_OK) {
            p->blocked = n->turn_result == ERR_BUSY;
            return;
        }
        batch_accepted(n);
    }
}

/* ---- Forwarding to the leader ---------------------------------------------------------------- */

static const struct entry no_times; /* The leader assigns the timestamps. */

/* Forwards one frame of queued commands. */
static void forward_batch(struct node *n, raft_id leader)
{
    struct proposals *p = &n->proposals;
    struct buffer entries = {0};
    struct buffer entry = {0};
    int64_t cluster_time_ms = node_cluster_time_ms(n);
    uint32_t count = 0;
    uint32_t pending_count = 0;
    if (local_session_needs_opening(n)) {
        local_session_encode_opening(n, &no_times, &entry);
        write_bin(&entries, buffer_bytes(&entry));
        p->opening_sent = true;
        count++;
    }
    struct pending *x;
    TAILQ_FOREACH (x, &p->queued, link) {
        if (entries.size >= BATCH_BYTES_MAX || count >= BATCH_ENTRIES_MAX) {
            break;
        }
        buffer_clear(&entry);
        record_first_send(x, cluster_time_ms);
        const struct entry e = make_entry(x, &no_times);
        entry_encode(&e, &entry);
        write_bin(&entries, buffer_bytes(&entry));
        count++;
        pending_count++;
    }
    struct buffer params = {0};
    write_array(&params, count);
    write_raw(&params, buffer_bytes(&entries));
    peer_rpc_notify(n, leader, "append", buffer_bytes(&params));
    mark_sent(n, pending_count);
    buffer_close(&params);
    buffer_close(&entry);
    buffer_close(&entries);
}

/* Returns true if all queued commands are batchable and their delay has not expired. */
static bool should_delay_batch(const struct node *n)
{
    const struct proposals *p = &n->proposals;
    if (p->delay_until_us <= node_now(n) || !STAILQ_EMPTY(&p->forwarded)) {
        return false;
    }
    const struct pending *x;
    TAILQ_FOREACH (x, &p->queued, link) {
        if (!x->batchable) {
            return false;
        }
    }
    return true;
}

void batch_round(struct node *n)
{
    if (n->failed || should_delay_batch(n)) {
        return;
    }
    n->proposals.delay_until_us = 0;
    const char *full_reason = refusal_disk_reason(n);
    if (full_reason != NULL) {
        reject_no_space(n, full_reason);
    }
    if (node_is_leader(n)) {
        if (full_reason == NULL) {
            propose_batches(n);
        }
        return;
    }
    /* Even with a full disk, a follower resends the commands that reject_no_space() has kept. */
    const struct peer_link *link = peers_find(n, n->leader);
    if (link != NULL && link->up) {
        while (!TAILQ_EMPTY(&n->proposals.queued)) {
            forward_batch(n, n->leader);
        }
    }
}
