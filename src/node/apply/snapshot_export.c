#include "node/apply/snapshot_export.h"

#include "node/node_internal.h"
#include "wire/writer.h"

enum { CHUNK_BYTES = 128 << 10, PIN_US = 10000000 };

/* ---- Pinned snapshots ------------------------------------------------------------------------ */

static bool snapshot_matches(const struct store_snapshot *snapshot, struct raft_pos last)
{
    return snapshot != NULL && snapshot->last.index == last.index &&
           snapshot->last.term == last.term;
}

/* Returns the slot that pins this snapshot, or else a free one, or NULL. */
static struct export_slot *find_slot(struct snapshot_exports *exports, struct raft_pos last)
{
    struct export_slot *unused = NULL;
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        struct export_slot *slot = &exports->slots[i];
        if (snapshot_matches(slot->held, last)) {
            return slot;
        }
        if (slot->held == NULL) {
            unused = slot;
        }
    }
    return unused;
}

/* Finds and pins the requested snapshot. Returns NULL if it is unavailable. If the reader asks for
 * the newest snapshot and that is too old, also requests a new one. */
static const struct store_snapshot *pin_snapshot(struct node *n,
                                                 const struct snapshot_chunk_request *request)
{
    const struct store_snapshot *newest = store_snapshot(n->store);
    struct raft_pos last = request->last;
    if (last.index == 0) {
        if (newest->last.index < request->min) {
            if (n->apply.last_applied >= request->min) {
                snapshot_take_renew(n, request->min); /* The reader will ask again. */
            }
            return NULL;
        }
        if (newest->last.index == 0) {
            return NULL; /* This node has no snapshot. */
        }
        last = (struct raft_pos){.index = newest->last.index, .term = newest->last.term};
    }
    struct export_slot *slot = find_slot(&n->exports, last);
    if (slot == NULL) {
        return NULL;
    }
    /* Only the newest snapshot can be pinned. For an older one, a free slot stays free. */
    if (slot->held == NULL && snapshot_matches(newest, last)) {
        slot->held = store_pin(n->store);
    }
    slot->until_us = node_now(n) + PIN_US;
    return slot->held;
}

/* Returns true if no read is using the slot's snapshot. */
static bool is_idle(const struct snapshot_exports *exports, const struct export_slot *slot)
{
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        if (exports->reads[i].n != NULL && exports->reads[i].chunk.held == slot->held) {
            return false;
        }
    }
    return true;
}

void snapshot_export_tick(struct node *n, uint64_t now_us)
{
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        struct export_slot *slot = &n->exports.slots[i];
        if (slot->held != NULL && now_us >= slot->until_us && is_idle(&n->exports, slot)) {
            store_unpin(n->store, slot->held);
            slot->held = NULL;
        }
    }
}

uint64_t snapshot_export_deadline(const struct node *n)
{
    uint64_t at_us = UINT64_MAX;
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        const struct export_slot *slot = &n->exports.slots[i];
        if (slot->held != NULL && slot->until_us < at_us && is_idle(&n->exports, slot)) {
            at_us = slot->until_us;
        }
    }
    return at_us;
}

/* ---- Reads ----------------------------------------------------------------------------------- */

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

static struct export_read *find_free_read(struct snapshot_exports *exports)
{
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        if (exports->reads[i].n == NULL) {
            return &exports->reads[i];
        }
    }
    return NULL;
}

void snapshot_export_read(struct node *n, const struct snapshot_chunk_request *request,
                          node_reply_fn reply, void *ctx)
{
    static const struct node_reply busy = {.err = ERR_BUSY};
    static const struct node_reply unavailable = {
        .err = ERR_NOT_FOUND, .message = "the requested snapshot is not available on this node"};
    struct export_read *read = find_free_read(&n->exports);
    if (read == NULL) {
        node_reply_later(n, reply, ctx, &busy);
        return;
    }
    const struct store_snapshot *snapshot =
        divergence_affects_snapshot(n) ? NULL : pin_snapshot(n, request);
    if (snapshot == NULL || request->offset_bytes > snapshot->bytes) {
        node_reply_later(n, reply, ctx, &unavailable);
        return;
    }
    *read = (struct export_read){.n = n, .reply = reply, .ctx = ctx};
    read->chunk = (struct store_read_chunk){.held = snapshot,
                                            .offset_bytes = request->offset_bytes,
                                            .bytes_max = CHUNK_BYTES,
                                            .done = on_read_done,
                                            .ctx = read};
    store_read_chunk(n->store, &read->chunk);
}

void snapshot_export_close(struct node *n)
{
    for (size_t i = 0; i < EXPORTS_MAX; i++) {
        struct export_read *read = &n->exports.reads[i];
        if (read->n != NULL) {
            slice_close(&read->chunk.bytes);
            read->chunk.err = ERR_SHUTDOWN;
            on_read_done(&read->chunk);
        }
    }
    snapshot_export_tick(n, UINT64_MAX); /* Expires all pins. */
}
