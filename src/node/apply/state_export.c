#include "node/apply/state_export.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "store/snapshot/encoder.h"
#include "wire/writer.h"

enum { CHUNK_BYTES = 512 << 10, IDLE_US = 10000000 };

struct state_export {
    struct state_snapshot *root;
    struct snapshot_encoder encoder;
    uint64_t next_bytes; /* Offset that the reader will request next. */
    uint64_t expires_us;
};

static void end_export(struct node *n, struct state_export **slot)
{
    snapshot_encoder_close(&(*slot)->encoder);
    state_snapshot_release(n->state, (*slot)->root);
    free(*slot);
    *slot = NULL;
}

static struct state_export **find_export(struct node *n, const struct snapshot_chunk_request *q)
{
    for (size_t i = 0; i < STATE_EXPORTS_MAX; i++) {
        const struct state_export *x = n->state_exports.at[i];
        if (x != NULL && x->encoder.header.last.index == q->last.index &&
            x->encoder.header.last.term == q->last.term && x->next_bytes == q->offset_bytes) {
            return &n->state_exports.at[i];
        }
    }
    return NULL;
}

static struct state_export **find_free_slot(struct node *n)
{
    for (size_t i = 0; i < STATE_EXPORTS_MAX; i++) {
        if (n->state_exports.at[i] == NULL) {
            return &n->state_exports.at[i];
        }
    }
    return NULL;
}

/* Returns true if the node can apply more of its recovered log without a leader. A node that cannot
 * must still allow a backup of what it has. */
static bool is_recovery_advancing(const struct node *n)
{
    return catch_up_is_recovering(n) && n->stuck.at == 0 &&
           skip_lookup(n, n->apply.last_applied + 1) != SKIP_WAIT;
}

/* Checks that the current state can serve the request, and gets its position. */
static enum err locate_state(struct node *n, const struct snapshot_chunk_request *q,
                             struct store_pos *last, struct errmsg *errmsg)
{
    last->index = n->apply.last_applied;
    if (!snapshot_is_state_complete(n) || is_recovery_advancing(n) ||
        last->index < max_u64(q->min, 1)) {
        return err_format(errmsg, ERR_BUSY, "cannot read the state: this node is catching up");
    }
    last->term = raft_term_at(n->raft, last->index);
    /* A reader from another node can continue here if no entry has been applied since. */
    if (q->last.index != 0 && (q->last.index != last->index || q->last.term != last->term)) {
        return err_format(errmsg, ERR_EXPIRED, "the requested state is no longer available");
    }
    return ERR_OK;
}

static struct state_export *begin_export(struct node *n, struct store_pos last,
                                         uint64_t offset_bytes)
{
    struct state_export *x = NEW(struct state_export);
    struct buffer meta = {0};
    snapshot_encode_current_meta(n, &meta);
    x->root = state_snapshot_take(n->state);
    x->next_bytes = offset_bytes;
    snapshot_encoder_init(&x->encoder, n->cluster_id, last, buffer_bytes(&meta), x->root);
    buffer_close(&meta);
    return x;
}

/* Returns the bytes at next_bytes. Encodes at most one piece, to bound the time that a request
 * takes. An export that began at a later offset therefore returns nothing until the encoder gets
 * there. */
static struct bytes next_chunk(struct state_export *x)
{
    struct snapshot_encoder *e = &x->encoder;
    if (x->next_bytes >= e->end_bytes) {
        snapshot_encoder_next(e);
    }
    if (x->next_bytes >= e->end_bytes) {
        return (struct bytes){0};
    }
    /* The piece ends at the file offset end_bytes, so its unread part is its last `left` bytes. */
    size_t left = (size_t)(e->end_bytes - x->next_bytes);
    return bytes_of(e->piece.data + e->piece.size - left, (size_t)min_u64(left, CHUNK_BYTES));
}

enum err state_export_read(struct node *n, const struct snapshot_chunk_request *request,
                           struct buffer *out, struct errmsg *errmsg)
{
    struct state_export **slot = find_export(n, request);
    if (slot == NULL) {
        struct store_pos last = {0};
        const enum err err = locate_state(n, request, &last, errmsg);
        if (err != ERR_OK) {
            return err;
        }
        slot = find_free_slot(n);
        if (slot == NULL) {
            return err_format(errmsg, ERR_BUSY,
                              "cannot read the state: too many backups are running");
        }
        *slot = begin_export(n, last, request->offset_bytes);
    }
    struct state_export *x = *slot;
    struct bytes chunk = next_chunk(x);
    x->next_bytes += chunk.size;
    x->expires_us = node_now(n) + IDLE_US;
    bool is_end = x->encoder.is_complete && x->next_bytes >= x->encoder.end_bytes;
    write_array(out, 4);
    write_u64(out, x->encoder.header.last.index);
    write_u64(out, x->encoder.header.last.term);
    write_bool(out, is_end);
    write_bin(out, chunk);
    if (is_end) {
        end_export(n, slot);
    }
    return ERR_OK;
}

void state_export_tick(struct node *n, uint64_t now_us)
{
    for (size_t i = 0; i < STATE_EXPORTS_MAX; i++) {
        struct state_export **slot = &n->state_exports.at[i];
        if (*slot != NULL && now_us >= (*slot)->expires_us) {
            end_export(n, slot);
        }
    }
}

uint64_t state_export_deadline(const struct node *n)
{
    uint64_t at = UINT64_MAX;
    for (size_t i = 0; i < STATE_EXPORTS_MAX; i++) {
        const struct state_export *x = n->state_exports.at[i];
        if (x != NULL) {
            at = min_u64(at, x->expires_us);
        }
    }
    return at;
}

void state_export_close(struct node *n)
{
    state_export_tick(n, UINT64_MAX); /* Expires all exports. */
}
