#include "node/kv/kv_history.h"

#include <endian.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "machine/kv.h"
#include "node/node_internal.h"
#include "store/little_endian.h"
#include "wire/writer.h"

enum {
    BLOCK_BYTES = 64 << 10,
    HEADER_BYTES = 8 + 3 * 4, /* The index and three sizes; see kv_change_encode(). */
    /* Limits per eviction step, which takes about 1 ms. */
    EVICT_BYTES_MAX = 4 << 20,
    EVICT_CHANGES_MAX = 4096,
    RECENT_BLOCKS = 64, /* Blocks that are searched for an earlier version of a key. */
    /* Reply limits. An entry's changes are never split across replies. */
    REPLY_CHANGES_MAX = 1000,
    REPLY_BYTES_MAX = 256 << 10,
    /* The watches of an app share one reply at a time, which must hold more than a round can write. */
    WATCHER_REPLY_BYTES_MAX = 1 << 20,
    VISITED_MAX = 50000,        /* Includes changes that do not match the query. */
    ENTRY_BYTES_MAX = 16 << 20, /* Limit on one entry's changes, unless the history is larger. */
    /* A long poll reports its progress after this many bytes of changes have been recorded. */
    PROGRESS_BYTES_MAX = 1 << 20,
};

/* ---- Encoding -------------------------------------------------------------------------------- */

size_t kv_change_size(const struct kv_change *change)
{
    return HEADER_BYTES + change->key.size + change->before.size + change->after.size;
}

static uint8_t *put_bytes(uint8_t *to, struct bytes from)
{
    if (from.size > 0) {
        memcpy(to, from.data, from.size);
    }
    return to + from.size;
}

void kv_change_encode(const struct kv_change *change, uint8_t *out)
{
    out = put_u64(out, change->index);
    out = put_u32(out, (uint32_t)change->key.size);
    out = put_u32(out, (uint32_t)change->before.size);
    out = put_u32(out, (uint32_t)change->after.size);
    out = put_bytes(out, change->key);
    out = put_bytes(out, change->before);
    put_bytes(out, change->after);
}

bool kv_change_decode(struct bytes *encoded, struct kv_change *out)
{
    if (encoded->size < HEADER_BYTES) {
        return false;
    }
    uint32_t key_bytes, before_bytes, after_bytes;
    const uint8_t *from = get_u64(encoded->data, &out->index);
    from = get_u32(from, &key_bytes);
    from = get_u32(from, &before_bytes);
    from = get_u32(from, &after_bytes);
    const uint64_t size = (uint64_t)HEADER_BYTES + key_bytes + before_bytes + after_bytes;
    if (size > encoded->size) {
        return false;
    }
    out->key = bytes_of(from, key_bytes);
    out->before = bytes_of(from + key_bytes, before_bytes);
    out->after = bytes_of(out->before.data + before_bytes, after_bytes);
    *encoded = bytes_of(encoded->data + size, encoded->size - size);
    return true;
}

/* ---- Recording ------------------------------------------------------------------------------- */

/* Returns the kv key of a change, which is valid until the next call. */
static struct bytes key_of(struct kv_history *h, const struct kv_change *change)
{
    return machine_kv_key(change->key, h->prefix.size, &h->scratch);
}

static void free_oldest(struct kv_history *h)
{
    struct history_block *block = TAILQ_FIRST(&h->blocks);
    TAILQ_REMOVE(&h->blocks, block, link);
    h->blocks_count--;
    h->bytes -= block->data->size;
    blob_unref(block->data);
    free(block);
}

/* Frees the oldest block. Returns the number of changes that were added to the summary. */
static size_t evict_oldest(struct kv_history *h)
{
    const struct history_block *block = TAILQ_FIRST(&h->blocks);
    struct kv_history_position at = {.block = block};
    struct kv_change change;
    size_t count = 0;
    /* The block's last entry can continue in later blocks. All of it is summarized at once, so a
     * block can begin with, or consist of, changes below h->first that need no further work. */
    while (block->last >= h->first && kv_history_next(&at, &change) &&
           change.index <= block->last) {
        if (change.index >= h->first) {
            kv_summary_add(&h->evicted, key_of(h, &change), change.index);
            count++;
        }
    }
    h->first = max_u64(h->first, block->last + 1);
    free_oldest(h);
    return count;
}

bool kv_history_blocks_eviction(const struct kv_history *h, raft_index from)
{
    return !TAILQ_EMPTY(&h->blocks) && TAILQ_FIRST(&h->blocks)->last >= from;
}

/* The newest block always stays, because it receives the next changes. */
static bool can_evict(const struct kv_history *h)
{
    return h->bytes > h->bytes_max && !kv_history_blocks_eviction(h, h->pinned) &&
           TAILQ_FIRST(&h->blocks) != TAILQ_LAST(&h->blocks, history_blocks);
}

static void evict_excess(struct kv_history *h)
{
    size_t initial_bytes = h->bytes, changes = 0;
    while (can_evict(h) && initial_bytes - h->bytes < EVICT_BYTES_MAX &&
           changes < EVICT_CHANGES_MAX) {
        changes += evict_oldest(h);
    }
}

bool kv_history_pin(struct kv_history *h, raft_index from)
{
    h->pinned = from;
    evict_excess(h);
    return can_evict(h);
}

static struct history_block *add_block(struct kv_history *h, size_t size)
{
    struct history_block *block = NEW(struct history_block);
    block->data = blob_new(size > BLOCK_BYTES ? size : BLOCK_BYTES);
    TAILQ_INSERT_TAIL(&h->blocks, block, link);
    h->blocks_count++;
    h->bytes += block->data->size;
    return block;
}

/* Marks the change that is about to be appended if it is the first in its part of the block. */
static void mark_next_change(struct history_block *block)
{
    const size_t part = block->used / (BLOCK_BYTES / HISTORY_BLOCK_PARTS);
    if (part > 0 && part < HISTORY_BLOCK_PARTS && block->marks[part] == 0) {
        block->marks[part] = (uint32_t)block->used;
    }
}

void kv_history_record(struct kv_history *h, const struct kv_change *change)
{
    const size_t size = kv_change_size(change);
    h->recorded_bytes += size;
    if (change->index < h->first) { /* The beginning of this entry has already been evicted. */
        kv_summary_add(&h->evicted, key_of(h, change), change->index);
        return;
    }
    struct history_block *block = TAILQ_LAST(&h->blocks, history_blocks);
    const bool is_full = block == NULL || block->data->size - block->used < size;
    if (is_full) {
        block = add_block(h, size);
    }
    mark_next_change(block);
    kv_change_encode(change, block->data->data + block->used);
    block->used += size;
    block->last = change->index;
    if (is_full) { /* Only a new block increases h->bytes. */
        evict_excess(h);
    }
}

static void on_change(void *ctx, struct bytes key, struct bytes before, struct bytes after)
{
    struct node *n = ctx;
    if (key.size == n->history.prefix.size) {
        return; /* Ignore creation of the table that holds the records. */
    }
    struct kv_history *h = &n->history;
    const raft_index index = n->apply.last_applied + 1; /* being applied */
    kv_history_record(
        h, &(struct kv_change){.index = index, .key = key, .before = before, .after = after});
    if (waiters_are_waiting(&h->polls)) {
        waiters_wake(&h->polls, machine_kv_key(key, h->prefix.size, &h->scratch), index);
    }
}

/* ---- Iteration ------------------------------------------------------------------------------- */

bool kv_history_next(struct kv_history_position *at, struct kv_change *out)
{
    if (at->block != NULL && at->offset == at->block->used) {
        *at = (struct kv_history_position){.block = TAILQ_NEXT(at->block, link)};
    }
    if (at->block == NULL) {
        return false;
    }
    struct bytes rest = bytes_of(at->block->data->data + at->offset, at->block->used - at->offset);
    const bool is_valid = kv_change_decode(&rest, out);
    at->offset = at->block->used - rest.size;
    return is_valid;
}

/* Returns the oldest block that has a change at or after `from`, or NULL. */
static const struct history_block *find_block(const struct kv_history *h, raft_index from)
{
    const struct history_block *found = NULL;
    const struct history_block *block = TAILQ_LAST(&h->blocks, history_blocks);
    for (; block != NULL && block->last >= from; block = TAILQ_PREV(block, history_blocks, link)) {
        found = block;
    }
    return found;
}

/* Returns the offset of the block's last marked change before `from`, or 0. */
static size_t find_mark(const struct history_block *block, raft_index from)
{
    for (size_t part = HISTORY_BLOCK_PARTS - 1; part > 0; part--) {
        struct kv_history_position mark = {.block = block, .offset = block->marks[part]};
        struct kv_change change;
        if (mark.offset != 0 && kv_history_next(&mark, &change) && change.index < from) {
            return block->marks[part];
        }
    }
    return 0;
}

struct kv_history_position kv_history_seek(const struct kv_history *h, raft_index from)
{
    struct kv_history_position at = {.block = find_block(h, from)};
    if (at.block != NULL) {
        at.offset = find_mark(at.block, from);
    }
    struct kv_change change;
    struct kv_history_position next = at;
    while (kv_history_next(&next, &change) && change.index < from) {
        at = next;
    }
    return at;
}

/* ---- Lifetime -------------------------------------------------------------------------------- */

void kv_history_init(struct kv_history *h, uint64_t bytes_max)
{
    *h = (struct kv_history){.bytes_max = bytes_max,
                             .pinned = KV_HISTORY_UNPINNED,
                             .first = 1,
                             .summarized = 1,
                             .floor = 1};
    TAILQ_INIT(&h->blocks);
    waiters_init(&h->polls);
    machine_kv_prefix(&h->prefix);
}

void kv_history_listen(struct node *n)
{
    const struct state_listener listener = {
        .prefix = buffer_bytes(&n->history.prefix), .changed = on_change, .ctx = n};
    state_set_listener(n->state, &listener);
}

static void drop_all(struct kv_history *h)
{
    while (!TAILQ_EMPTY(&h->blocks)) {
        free_oldest(h);
    }
    kv_summary_close(&h->evicted);
}

void kv_history_replace(struct kv_history *h, struct kv_history *from)
{
    drop_all(h);
    TAILQ_CONCAT(&h->blocks, &from->blocks, link);
    h->blocks_count = from->blocks_count;
    h->bytes = from->bytes;
    h->first = from->first;
    h->summarized = from->summarized;
    h->floor = from->floor;
    h->evicted = from->evicted;
    from->evicted = (struct kv_summary){0};
    waiters_wake_all(&h->polls, 0);
}

void kv_history_close(struct kv_history *h)
{
    drop_all(h);
    buffer_close(&h->prefix);
    buffer_close(&h->scratch);
}

/* ---- Resuming from before the history -------------------------------------------------------- */

/* Returns true if the record exists and was written before index. */
static bool is_older(struct bytes stored, raft_index index)
{
    struct kv_record record;
    return stored.size > 0 && machine_kv_read_record(stored, &record) && record.version < index;
}

/* Returns the first index from `from` on at which the key may have changed. A record that is older
 * than `from` proves that the key did not change for as long as that record existed, however
 * imprecise the summary is. This is the case of a client that waits for a lock. */
static raft_index skip_unchanged_key(struct node *n, struct bytes key, raft_index from)
{
    struct kv_history *h = &n->history;
    struct buffer *path = &h->scratch;
    buffer_clear(path);
    buffer_add_bytes(path, buffer_bytes(&h->prefix));
    machine_kv_add_key(key, path);
    struct bytes stored;
    if (state_get(n->state, buffer_bytes(path), &stored) && is_older(stored, from)) {
        return max_u64(from, n->apply.last_applied + 1);
    }
    if (from >= h->first) {
        return from; /* The history itself can answer the query. */
    }
    /* The key has changed or is absent. A recent change may have replaced an old enough record. */
    struct kv_history_position at = {.block = TAILQ_LAST(&h->blocks, history_blocks)};
    for (size_t i = 1; i < min_u64(h->blocks_count, RECENT_BLOCKS); i++) {
        at.block = TAILQ_PREV(at.block, history_blocks, link);
    }
    struct kv_change change;
    while (kv_history_next(&at, &change)) {
        if (change.index >= from && bytes_equal(change.key, buffer_bytes(path))) {
            return is_older(change.before, from) ? change.index : from;
        }
    }
    return from;
}

/* Returns an index such that the keys did not change from q->from until just before it. */
static raft_index skip_unchanged(struct node *n, const struct kv_history_query *q)
{
    const struct kv_history *h = &n->history;
    /* Not even an old record proves anything below the floor: the cluster may have been restored
     * from a backup, which reverts keys without recording a change. */
    if (q->from < h->floor) {
        return q->from;
    }
    raft_index from = q->from;
    if (kv_keys_are_single(&q->keys)) {
        from = skip_unchanged_key(n, q->keys.lo, from);
    }
    const bool is_summarized = from >= h->summarized && from < h->first;
    if (is_summarized && kv_summary_last_change(&h->evicted, &q->keys) < from) {
        return h->first;
    }
    return from;
}

/* ---- Queries --------------------------------------------------------------------------------- */

/* Whether a scan continues after a change, or else why the reply ends before that change. */
enum scan_verdict { SCAN_CONTINUE, SCAN_LIMIT_REACHED, SCAN_OVERSIZED_ENTRY };

struct history_scan {
    const struct kv_history_query *q;
    struct kv_history *history;
    struct buffer *out;
    size_t changes_offset;   /* Start of the encoded changes in `out`. */
    uint32_t matched;        /* Changes that matched. */
    uint32_t visited;        /* Changes that were examined. */
    raft_index last_visited; /* Index of the last change that was examined. */
    raft_index last_matched; /* Index of the last change that matched. */
};

static void write_record(struct buffer *out, const char *name, struct bytes record)
{
    if (record.size > 0) {
        write_text(out, name);
        machine_kv_write_record(record, out);
    }
}

/* Returns true if an entry would have been evicted at once had no cursor pinned it, as after the
 * deletion of many large values. Copying it into a reply would stall the node. `change` is the
 * entry's first matching change, and `rest` is the position after it. */
static bool is_oversized(const struct kv_history *h, struct kv_change change,
                         struct kv_history_position rest)
{
    if (h->bytes <= h->bytes_max) {
        return false;
    }
    const raft_index index = change.index;
    uint64_t bytes = 0;
    do {
        bytes += change.key.size + change.before.size + change.after.size;
    } while (kv_history_next(&rest, &change) && change.index == index);
    return bytes > h->bytes_max && bytes > ENTRY_BYTES_MAX;
}

static size_t count_reply_bytes(const struct history_scan *scan)
{
    return scan->out->size - scan->changes_offset;
}

static bool has_reached_limit(const struct history_scan *scan, const struct kv_change *next)
{
    const struct kv_history_query *q = scan->q;
    const size_t bytes_max = q->watcher != nullptr ? WATCHER_REPLY_BYTES_MAX : REPLY_BYTES_MAX;
    if (scan->matched >= REPLY_CHANGES_MAX || count_reply_bytes(scan) >= bytes_max ||
        scan->visited > VISITED_MAX) {
        return true;
    }
    return (q->last != 0 && next->index > q->last) ||
           (q->batch_bytes != 0 && count_reply_bytes(scan) >= q->batch_bytes);
}

static bool is_wanted(const struct kv_history_query *q, raft_index index, struct bytes key)
{
    return kv_keys_contain(&q->keys, key) &&
           (q->watcher == NULL || script_host_wants_change(q->watcher, index, key));
}

static void write_change(const struct kv_change *change, struct bytes key, struct buffer *out)
{
    write_map(out, 2 + (uint32_t)(change->after.size > 0) + (uint32_t)(change->before.size > 0));
    write_u64_field(out, "index", change->index);
    write_text(out, "key");
    machine_kv_write_key(key, out);
    write_record(out, "after", change->after);
    write_record(out, "before", change->before);
}

/* Adds a change to the reply if it matches the query. `rest` is the position after the change. */
static enum scan_verdict scan_change(struct history_scan *scan, const struct kv_change *change,
                                     struct kv_history_position rest)
{
    scan->visited++;
    const bool begins_entry = scan->last_visited != change->index;
    if (begins_entry && has_reached_limit(scan, change)) {
        return SCAN_LIMIT_REACHED;
    }
    scan->last_visited = change->index;
    struct bytes key = key_of(scan->history, change);
    if (!is_wanted(scan->q, change->index, key)) {
        return SCAN_CONTINUE;
    }
    if (scan->last_matched != change->index && is_oversized(scan->history, *change, rest)) {
        return SCAN_OVERSIZED_ENTRY;
    }
    scan->last_matched = change->index;
    scan->matched++;
    write_change(change, key, scan->out);
    return SCAN_CONTINUE;
}

/* Writes the part of a reply that precedes the changes. Its numbers have a fixed size, so that it
 * can be replaced after a scan without moving the changes. */
static void write_header(uint32_t count, raft_index next, struct buffer *out)
{
    const uint8_t uint64_code = 0xcf, array32_code = 0xdd;
    const uint64_t encoded_next = htobe64(next);
    const uint32_t encoded_count = htobe32(count);
    write_map(out, 2);
    write_text(out, "next"); /* A reader finds it without skipping the changes. */
    buffer_add(out, &uint64_code, 1);
    buffer_add(out, &encoded_next, sizeof encoded_next);
    write_text(out, "changes");
    buffer_add(out, &array32_code, 1);
    buffer_add(out, &encoded_count, sizeof encoded_count);
}

bool kv_history_is_progress_due(const struct kv_history *h, uint64_t since_bytes)
{
    uint64_t bytes = h->recorded_bytes - since_bytes;
    return bytes > PROGRESS_BYTES_MAX || bytes > h->bytes_max / 4;
}

void kv_history_write_empty(raft_index next, struct buffer *out)
{
    write_header(0, next, out);
}

static void write_compacted(raft_index first, struct buffer *out)
{
    write_map(out, 1);
    write_u64_field(out, "compacted", first);
}

bool kv_history_read(struct node *n, const struct kv_history_query *q, struct buffer *out)
{
    struct kv_history *h = &n->history;
    const raft_index from = skip_unchanged(n, q);
    if (from < h->first) {
        write_compacted(h->first, out);
        return true;
    }
    const size_t reply_offset = out->size;
    write_header(0, 0, out);
    struct history_scan scan = {.q = q, .history = h, .out = out, .changes_offset = out->size};
    struct kv_history_position at = kv_history_seek(h, from);
    struct kv_change change;
    enum scan_verdict verdict = SCAN_CONTINUE;
    raft_index next = n->apply.last_applied + 1; /* Where the caller resumes. */
    while (count_reply_bytes(&scan) <= q->bytes_max && kv_history_next(&at, &change)) {
        verdict = scan_change(&scan, &change, at);
        if (verdict != SCAN_CONTINUE) {
            next = change.index;
            break;
        }
    }
    const bool has_reply = scan.matched > 0 || verdict != SCAN_CONTINUE;
    const size_t end_offset = out->size;
    out->size = reply_offset;
    if (verdict == SCAN_OVERSIZED_ENTRY && scan.matched == 0) {
        write_compacted(next + 1, out); /* The caller can resume after the oversized entry. */
    } else if (has_reply) {
        write_header(scan.matched, next, out);
        out->size = end_offset;
    }
    return has_reply;
}
