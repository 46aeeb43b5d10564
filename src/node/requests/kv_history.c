#include "node/requests/kv_history.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "machine/kv.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    BLOCK_BYTES = 64 << 10,
    EVICT_BYTES_MAX = 4 << 20, /* Limit per eviction step, which takes about 1 ms. */
    /* Reply limits. An entry's changes are never split across replies. */
    REPLY_CHANGES_MAX = 1000,
    REPLY_BYTES_MAX = 256 << 10,
    VISITED_MAX = 50000,        /* Includes changes that do not match the query. */
    LAST_BYTES_MAX = 4 << 20,   /* Limit on changes stored in a snapshot. */
    ENTRY_BYTES_MAX = 16 << 20, /* Limit on one entry's changes, unless the history is larger. */
    /* A long poll reports its progress after this many bytes of changes have been recorded. */
    PROGRESS_BYTES_MAX = 1 << 20,
};

/* Header of a stored change. */
struct change_header {
    raft_index index;
    uint32_t key_bytes, before_bytes, after_bytes; /* The data follows in this order. */
};

/* Block of consecutive changes, each preceded by its header. */
struct history_block {
    TAILQ_ENTRY(history_block) link;
    raft_index last; /* log index of the last change in this block */
    size_t used, size;
    uint8_t bytes[];
};

/* ---- Recording ------------------------------------------------------------------------------- */

static void evict_oldest(struct kv_history *h)
{
    struct history_block *block = TAILQ_FIRST(&h->blocks);
    TAILQ_REMOVE(&h->blocks, block, link);
    h->first = block->last + 1;
    h->bytes -= block->size;
    free(block);
}

bool kv_history_blocks_eviction(const struct kv_history *h, raft_index from)
{
    return !TAILQ_EMPTY(&h->blocks) && TAILQ_FIRST(&h->blocks)->last >= from;
}

static bool can_evict(const struct kv_history *h)
{
    return h->bytes > h->bytes_max && !kv_history_blocks_eviction(h, h->pinned) &&
           TAILQ_FIRST(&h->blocks) != TAILQ_LAST(&h->blocks, history_blocks);
}

static void evict_excess(struct kv_history *h)
{
    size_t initial_bytes = h->bytes;
    while (can_evict(h) && initial_bytes - h->bytes < EVICT_BYTES_MAX) {
        evict_oldest(h);
    }
}

bool kv_history_pin(struct kv_history *h, raft_index from)
{
    h->pinned = from;
    evict_excess(h);
    return can_evict(h);
}

static struct history_block *reserve_block(struct kv_history *h, size_t size)
{
    struct history_block *last = TAILQ_LAST(&h->blocks, history_blocks);
    if (last != NULL && last->size - last->used >= size) {
        return last;
    }
    size_t capacity = size > BLOCK_BYTES ? size : BLOCK_BYTES;
    struct history_block *block = alloc_bytes(sizeof *block + capacity);
    *block = (struct history_block){.size = capacity};
    TAILQ_INSERT_TAIL(&h->blocks, block, link);
    h->bytes += capacity;
    evict_excess(h);
    return block;
}

static void block_append(struct history_block *block, const void *data, size_t size)
{
    if (size > 0) {
        memcpy(block->bytes + block->used, data, size);
        block->used += size;
    }
}

static void record_change(struct kv_history *h, const struct kv_change *change)
{
    const struct change_header header = {.index = change->index,
                                         .key_bytes = (uint32_t)change->key.size,
                                         .before_bytes = (uint32_t)change->before.size,
                                         .after_bytes = (uint32_t)change->after.size};
    size_t size = sizeof header + change->key.size + change->before.size + change->after.size;
    struct history_block *block = reserve_block(h, size);
    h->recorded_bytes += size;
    block->last = change->index;
    block_append(block, &header, sizeof header);
    block_append(block, change->key.data, change->key.size);
    block_append(block, change->before.data, change->before.size);
    block_append(block, change->after.data, change->after.size);
}

static void on_change(void *ctx, struct bytes key, struct bytes before, struct bytes after)
{
    struct node *n = ctx;
    if (key.size == n->history.prefix.size) {
        return; /* Ignore creation of the table that holds the records. */
    }
    struct kv_history *h = &n->history;
    const raft_index index = n->apply.last_applied + 1; /* being applied */
    record_change(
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
    struct change_header header;
    memcpy(&header, at->block->bytes + at->offset, sizeof header);
    const uint8_t *from = at->block->bytes + at->offset + sizeof header;
    out->index = header.index;
    out->key = bytes_of(from, header.key_bytes);
    out->before = bytes_of(from + header.key_bytes, header.before_bytes);
    out->after = bytes_of(out->before.data + header.before_bytes, header.after_bytes);
    at->offset += sizeof header + header.key_bytes + header.before_bytes + header.after_bytes;
    return true;
}

struct kv_history_position kv_history_seek(const struct kv_history *h, raft_index from)
{
    struct kv_history_position at = {0};
    const struct history_block *block = TAILQ_LAST(&h->blocks, history_blocks);
    for (; block != NULL && block->last >= from; block = TAILQ_PREV(block, history_blocks, link)) {
        at.block = block;
    }
    struct kv_history_position next = at;
    struct kv_change change;
    while (kv_history_next(&next, &change) && change.index < from) {
        at = next;
    }
    return at;
}

/* ---- Snapshot support ------------------------------------------------------------------------ */

void kv_history_write_last(const struct node *n, struct buffer *out)
{
    const struct kv_history *h = &n->history;
    struct kv_history_position at = kv_history_seek(h, n->apply.last_applied);
    struct kv_change change;
    struct buffer fields = {0};
    uint32_t count = 0;
    while (fields.size <= LAST_BYTES_MAX && kv_history_next(&at, &change) &&
           change.index == n->apply.last_applied) {
        write_bin(&fields, change.key);
        write_bin(&fields, change.before);
        write_bin(&fields, change.after);
        count += 3;
    }
    if (h->first <= n->apply.last_applied && fields.size <= LAST_BYTES_MAX) {
        write_array(out, count);
        buffer_add_bytes(out, buffer_bytes(&fields));
    } else {
        write_nil(out);
    }
    buffer_close(&fields);
}

void kv_history_load_last(struct node *n, struct bytes last_changes)
{
    buffer_clear(&n->history.last);
    buffer_add_bytes(&n->history.last, last_changes);
}

static void init_from_snapshot(struct node *n)
{
    struct kv_history *h = &n->history;
    struct reader r = reader_of(buffer_bytes(&h->last));
    bool is_known = reader_peek(&r) == WIRE_ARRAY;
    uint32_t count = is_known ? read_array(&r) : 0;
    h->first = n->apply.last_applied + !is_known;
    for (uint32_t i = 0; i + 2 < count && r.err == ERR_OK; i += 3) {
        struct kv_change change = {.index = n->apply.last_applied};
        change.key = read_bin(&r, SIZE_MAX);
        change.before = read_bin(&r, SIZE_MAX);
        change.after = read_bin(&r, SIZE_MAX);
        if (r.err == ERR_OK && change.key.size > h->prefix.size) {
            record_change(h, &change);
        }
    }
    buffer_close(&h->last);
}

void kv_history_open(struct node *n)
{
    struct kv_history *h = &n->history;
    TAILQ_INIT(&h->blocks);
    waiters_init(&h->polls);
    h->bytes_max = n->options.history_bytes_max;
    h->pinned = KV_HISTORY_UNPINNED;
    machine_kv_prefix(&h->prefix);
    init_from_snapshot(n);
    state_set_listener(n->state, &(struct state_listener){.prefix = buffer_bytes(&h->prefix),
                                                          .changed = on_change,
                                                          .ctx = n});
}

static void drop_all(struct kv_history *h)
{
    while (!TAILQ_EMPTY(&h->blocks)) {
        evict_oldest(h);
    }
}

void kv_history_reset(struct node *n)
{
    drop_all(&n->history);
    init_from_snapshot(n);
    waiters_wake_all(&n->history.polls, 0);
}

void kv_history_close(struct node *n)
{
    struct kv_history *h = &n->history;
    if (h->prefix.size > 0) {
        drop_all(h);
    }
    buffer_close(&h->last);
    buffer_close(&h->prefix);
    buffer_close(&h->scratch);
}

/* ---- Queries --------------------------------------------------------------------------------- */

struct history_scan {
    const struct kv_history_query *q;
    struct kv_history *history;
    struct buffer changes; /* encoded */
    uint32_t count;
    uint32_t visited;
    raft_index last; /* Index of the last change visited. */
    raft_index next; /* Resume index if the reply is full, otherwise 0. */
};

static void write_record(struct buffer *out, const char *name, struct bytes record)
{
    if (record.size > 0) {
        write_text(out, name);
        machine_kv_write_record(record, out);
    }
}

static bool has_prefix(struct bytes key, struct bytes prefix)
{
    return prefix.size == 0 ||
           (key.size >= prefix.size && memcmp(key.data, prefix.data, prefix.size) == 0);
}

/* Returns true if an entry would have been evicted at once had no cursor pinned it, as after the
 * deletion of many large values. Copying it into a reply would stall the node. `change` is the
 * entry's first change, and `rest` is the position after it. */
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

/* Adds a change if it matches the query. Returns false if the reply must end before it. */
static bool scan_change(struct history_scan *r, const struct kv_change *change,
                        struct kv_history_position rest)
{
    bool is_full = r->count >= REPLY_CHANGES_MAX || r->changes.size >= REPLY_BYTES_MAX ||
                   ++r->visited > VISITED_MAX;
    if (r->last != change->index && (is_full || is_oversized(r->history, *change, rest))) {
        r->next = change->index;
        return false;
    }
    r->last = change->index;
    struct bytes key = machine_kv_key(change->key, r->history->prefix.size, &r->history->scratch);
    if (!has_prefix(key, r->q->prefix) ||
        (r->q->watcher != NULL && !script_host_wants_change(r->q->watcher, change->index, key))) {
        return true;
    }
    r->count++;
    write_map(&r->changes,
              2 + (uint32_t)(change->after.size > 0) + (uint32_t)(change->before.size > 0));
    write_u64_field(&r->changes, "index", change->index);
    write_text(&r->changes, "key");
    machine_kv_write_key(key, &r->changes);
    write_record(&r->changes, "after", change->after);
    write_record(&r->changes, "before", change->before);
    return true;
}

static void write_changes(struct buffer *out, uint32_t count, struct bytes changes, raft_index next)
{
    write_map(out, 2);
    write_text(out, "changes");
    write_array(out, count);
    buffer_add_bytes(out, changes);
    write_u64_field(out, "next", next);
}

bool kv_history_is_progress_due(const struct kv_history *h, uint64_t since_bytes)
{
    uint64_t bytes = h->recorded_bytes - since_bytes;
    return bytes > PROGRESS_BYTES_MAX || bytes > h->bytes_max / 4;
}

void kv_history_write_empty(raft_index next, struct buffer *out)
{
    write_changes(out, 0, (struct bytes){0}, next);
}

static void write_compacted(raft_index first, struct buffer *out)
{
    write_map(out, 1);
    write_u64_field(out, "compacted", first);
}

bool kv_history_read(struct node *n, const struct kv_history_query *q, struct buffer *out)
{
    struct kv_history *h = &n->history;
    struct history_scan r = {.q = q, .history = h};
    if (q->from < h->first) {
        write_compacted(h->first, out);
        return true;
    }
    struct kv_history_position at = kv_history_seek(h, q->from);
    struct kv_change change;
    bool has_room = true;
    while (has_room && r.changes.size <= q->bytes_max && kv_history_next(&at, &change)) {
        has_room = scan_change(&r, &change, at);
    }
    bool has_reply = r.count > 0 || !has_room;
    if (!has_room && r.last == 0) { /* The first entry is oversized. */
        write_compacted(r.next + 1, out);
    } else if (has_reply) {
        write_changes(out, r.count, buffer_bytes(&r.changes),
                      r.next != 0 ? r.next : n->apply.last_applied + 1);
    }
    buffer_close(&r.changes);
    return has_reply;
}
