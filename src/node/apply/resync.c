#include "node/apply/resync.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    CHUNK_BYTES = 128 << 10,
    REPLY_TIMEOUT_US = 5000000,
    BUSY_RETRY_US = 10000,
    RETRY_US = 1000000,    /* The source may still be saving its snapshot. */
    BACKOFF_US = 10000000, /* Leaves time to receive the leader's snapshot. */
    PIN_US = 10000000,     /* Time a snapshot stays pinned after the last read. */
};

/* ---- Downloading a snapshot ------------------------------------------------------------------ */

static void stop_resync(struct node *n, uint64_t backoff_us)
{
    n->resync.active = false;
    n->resync.complete = false;
    n->resync.not_before_us = node_now(n) + backoff_us;
}

static void request_chunk(struct node *n);

static void on_chunk_stored(struct store_receive *receive)
{
    struct node *n = receive->ctx;
    struct resync *a = &n->resync;
    uint64_t end_bytes = receive->offset_bytes + receive->bytes.size;
    slice_close(&receive->bytes);
    if (!a->active) {
        if (receive->err == ERR_OK && receive->end) {
            store_drop_incoming(n->store);
        }
        return;
    }
    if (receive->err != ERR_OK) {
        log_warn(n->ports.log, "cannot store snapshot for resync",
                 log_text("err", err_name(receive->err)), log_text("reason", receive->errmsg.text));
        stop_resync(n, BACKOFF_US);
    } else if (receive->end) {
        a->complete = true;
        node_request_round(n);
    } else {
        a->next_bytes = end_bytes;
        request_chunk(n);
    }
}

struct chunk_request {
    struct node *n;
    raft_id from;
    uint64_t offset_bytes;
};

static void accept_chunk(struct node *n, struct bytes reply)
{
    struct resync *a = &n->resync;
    struct reader r = reader_of(reply);
    read_array_of(&r, 4);
    struct raft_pos last = {.index = read_u64(&r)};
    last.term = read_u64(&r);
    bool end = read_bool(&r);
    struct bytes bytes = read_bin(&r, SIZE_MAX);
    bool other = a->last.index != 0 && (a->last.index != last.index || a->last.term != last.term);
    if (reader_end(&r) != ERR_OK || other || last.index < stuck_required_index(n)) {
        stop_resync(n, RETRY_US);
        return;
    }
    a->last = last;
    a->due_us = UINT64_MAX; /* Disk writes have no timeout. */
    a->receive = (struct store_receive){.last = {.index = last.index, .term = last.term},
                                        .offset_bytes = a->next_bytes,
                                        .bytes = slice_copy(bytes),
                                        .end = end,
                                        .done = on_chunk_stored,
                                        .ctx = n};
    store_receive(n->store, &a->receive);
}

static void on_chunk_reply(void *ctx, const struct node_reply *reply)
{
    const struct chunk_request q = *(struct chunk_request *)ctx;
    free(ctx);
    struct resync *a = &q.n->resync;
    if (!a->active || a->from != q.from || a->next_bytes != q.offset_bytes ||
        a->due_us == UINT64_MAX) {
        return;
    }
    if (reply->err == ERR_OK) {
        accept_chunk(q.n, reply->result);
    } else if (reply->err == ERR_BUSY) {
        a->retry_pending = true;
        a->due_us = node_now(q.n) + BUSY_RETRY_US;
    } else {
        stop_resync(q.n, RETRY_US);
    }
}

static void request_chunk(struct node *n)
{
    struct resync *a = &n->resync;
    struct buffer params = {0};
    write_array(&params, 4);
    write_u64(&params, stuck_required_index(n));
    write_u64(&params, a->last.index);
    write_u64(&params, a->last.term);
    write_u64(&params, a->next_bytes);
    a->retry_pending = false;
    a->due_us = node_now(n) + REPLY_TIMEOUT_US;
    struct chunk_request *q = NEW(struct chunk_request);
    *q = (struct chunk_request){.n = n, .from = a->from, .offset_bytes = a->next_bytes};
    const struct peer_rpc_call query = {.to = a->from,
                                        .method = "snapshot_read",
                                        .timeout_us = REPLY_TIMEOUT_US,
                                        .reply = on_chunk_reply,
                                        .ctx = q};
    if (peer_rpc_request_low_priority(n, &query, buffer_bytes(&params)) != ERR_OK) {
        free(q);
        stop_resync(n, RETRY_US);
    }
    buffer_close(&params);
}

void resync_begin(struct node *n, raft_id from)
{
    struct resync *a = &n->resync;
    if (a->active || quarantine_isolates(n) || node_is_installing_snapshot(n) ||
        node_now(n) < a->not_before_us || a->receive.bytes.owner != NULL) {
        return;
    }
    a->active = true;
    a->complete = false;
    a->from = from;
    a->last = (struct raft_pos){0};
    a->next_bytes = 0;
    request_chunk(n);
}

void resync_cancel(struct node *n)
{
    if (n->resync.complete) {
        store_drop_incoming(n->store);
    }
    stop_resync(n, BACKOFF_US);
}

/* Installs the snapshot once its last entry is committed locally. A snapshot that includes the
 * effects of a skipped entry is discarded instead. */
void resync_round(struct node *n)
{
    struct resync *a = &n->resync;
    if (!a->complete || a->last.index > n->commit_index) {
        return;
    }
    bool usable = n->stuck.at != 0 && a->last.index >= stuck_required_index(n) &&
                  raft_term_at(n->raft, a->last.index) == a->last.term &&
                  !node_may_diverge_at(n, a->last.index);
    stop_resync(n, RETRY_US);
    if (usable) {
        snapshot_install_state_only(n, true);
    } else {
        store_drop_incoming(n->store);
    }
}

/* ---- Serving snapshots ----------------------------------------------------------------------- */

static void on_read_done(struct store_read_chunk *chunk)
{
    struct export_read *read = chunk->ctx;
    struct node *n = read->n;
    struct node_reply reply = {.err = chunk->err,
                               .message = chunk->errmsg.text[0] != 0 ? chunk->errmsg.text : NULL};
    struct buffer result = {0};
    if (chunk->err == ERR_OK) {
        write_array(&result, 4);
        write_u64(&result, chunk->held->last.index);
        write_u64(&result, chunk->held->last.term);
        write_bool(&result, chunk->end);
        write_bin(&result, slice_bytes(chunk->bytes));
        reply = (struct node_reply){.result = buffer_bytes(&result)};
    }
    slice_close(&chunk->bytes);
    read->n = NULL;
    node_reply_later(n, read->reply, read->ctx, &reply);
    buffer_close(&result);
}

static bool has_pending_read(const struct snapshot_exports *l, const struct store_snapshot *held)
{
    size_t i = 0;
    while (i < EXPORTS_MAX && (l->reads[i].n == NULL || l->reads[i].chunk.held != held)) {
        i++;
    }
    return i < EXPORTS_MAX;
}

/* Unpins snapshots that have not been read recently. */
static void release_idle_exports(struct node *n, uint64_t now_us)
{
    struct snapshot_exports *l = &n->exports;
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        if (l->at[i].held != NULL && now_us >= l->at[i].until_us &&
            !has_pending_read(l, l->at[i].held)) {
            store_unpin(n->store, l->at[i].held);
            l->at[i].held = NULL;
        }
    }
}

static bool snapshot_matches(const struct store_snapshot *s, struct raft_pos last)
{
    return s != NULL && s->last.index == last.index && s->last.term == last.term;
}

/* Finds and pins the requested snapshot. Returns NULL if it is unavailable. */
static const struct store_snapshot *pin_snapshot(struct node *n,
                                                 const struct snapshot_chunk_request *part)
{
    struct snapshot_exports *l = &n->exports;
    const struct store_snapshot *newest = store_snapshot(n->store);
    struct raft_pos last = part->last;
    if (last.index == 0 && newest->last.index < part->min) {
        if (n->apply.last_applied >= part->min) {
            snapshot_take_renew(n);
        }
        return NULL;
    }
    if (last.index == 0) {
        last = (struct raft_pos){.index = newest->last.index, .term = newest->last.term};
    }
    size_t at = EXPORTS_MAX;
    for (size_t i = 0;
         i < EXPORTS_MAX && (at == EXPORTS_MAX || !snapshot_matches(l->at[at].held, last)); i++) {
        at = l->at[i].held == NULL || snapshot_matches(l->at[i].held, last) ? i : at;
    }
    if (at == EXPORTS_MAX || last.index == 0) {
        return NULL;
    }
    if (l->at[at].held == NULL && snapshot_matches(newest, last)) {
        l->at[at].held = store_pin(n->store);
    }
    l->at[at].until_us = node_now(n) + PIN_US;
    return l->at[at].held;
}

void resync_serve_chunk(struct node *n, const struct snapshot_chunk_request *part,
                        node_reply_fn reply, void *ctx)
{
    struct export_read *read = n->exports.reads;
    while (read < n->exports.reads + EXPORTS_MAX && read->n != NULL) {
        read++;
    }
    bool busy = read == n->exports.reads + EXPORTS_MAX;
    const struct store_snapshot *s =
        busy || divergence_affects_snapshot(n) ? NULL : pin_snapshot(n, part);
    if (s == NULL || part->offset_bytes > s->bytes) {
        const struct node_reply rejection = {
            .err = busy ? ERR_BUSY : ERR_NOT_FOUND,
            .message = busy ? NULL : "the requested snapshot is not available on this node",
        };
        node_reply_later(n, reply, ctx, &rejection);
        return;
    }
    *read = (struct export_read){.n = n, .reply = reply, .ctx = ctx};
    read->chunk = (struct store_read_chunk){.held = s,
                                            .offset_bytes = part->offset_bytes,
                                            .bytes_max = CHUNK_BYTES,
                                            .done = on_read_done,
                                            .ctx = read};
    store_read_chunk(n->store, &read->chunk);
}

/* ---- Timers ---------------------------------------------------------------------------------- */

void resync_tick(struct node *n, uint64_t now_us)
{
    struct resync *a = &n->resync;
    if (a->active && !a->complete && now_us >= a->due_us) {
        if (a->retry_pending) {
            request_chunk(n);
        } else {
            stop_resync(n, RETRY_US);
        }
    }
    release_idle_exports(n, now_us);
}

uint64_t resync_deadline(const struct node *n)
{
    const struct resync *a = &n->resync;
    const struct snapshot_exports *l = &n->exports;
    uint64_t at = a->active && !a->complete ? a->due_us : UINT64_MAX;
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        if (l->at[i].held != NULL && l->at[i].until_us < at &&
            !has_pending_read(l, l->at[i].held)) {
            at = l->at[i].until_us;
        }
    }
    return at;
}

void resync_close(struct node *n)
{
    slice_close(&n->resync.receive.bytes);
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        struct export_read *read = &n->exports.reads[i];
        if (read->n != NULL) {
            slice_close(&read->chunk.bytes);
            read->chunk.err = ERR_SHUTDOWN;
            on_read_done(&read->chunk);
        }
    }
    release_idle_exports(n, UINT64_MAX);
}
