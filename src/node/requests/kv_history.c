#include "node/requests/kv_history.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "machine/kv.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    HISTORY_BYTES_MAX = 16 << 20,
    BLOCK_BYTES = 64 << 10,
    /* Reply limits. An entry's changes are never split across replies. */
    REPLY_CHANGES_MAX = 1000,
    REPLY_BYTES_MAX = 256 << 10,
    LAST_BYTES_MAX = 4 << 20, /* Limit on changes stored in a snapshot. */
};

struct kv_change {
    raft_index index;
    struct bytes key, before, after; /* State key and records; an absent record is empty. */
};

/* Header of a stored change. */
struct change_header {
    raft_index index;
    uint32_t key_bytes, before_bytes, after_bytes; /* The data follows in this order. */
};

/* Block of consecutive changes, each preceded by its header. */
struct history_block {
    TAILQ_ENTRY(history_block) link;
    raft_index last; /* index of its last change */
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
    while (h->bytes > HISTORY_BYTES_MAX && TAILQ_FIRST(&h->blocks) != block) {
        evict_oldest(h);
    }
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
    struct history_block *block = reserve_block(h, sizeof header + change->key.size +
                                                       change->before.size + change->after.size);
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
    record_change(&n->history,
                  &(struct kv_change){.index = n->apply.last_applied + 1, /* being applied */
                                      .key = key,
                                      .before = before,
                                      .after = after});
}

/* Reads the next change in a block. Returns false at the end. */
static bool next_change(const struct history_block *block, size_t *at, struct kv_change *out)
{
    struct change_header header;
    if (*at >= block->used) {
        return false;
    }
    memcpy(&header, block->bytes + *at, sizeof header);
    const uint8_t *from = block->bytes + *at + sizeof header;
    out->index = header.index;
    out->key = bytes_of(from, header.key_bytes);
    out->before = bytes_of(from + header.key_bytes, header.before_bytes);
    out->after = bytes_of(out->before.data + header.before_bytes, header.after_bytes);
    *at += sizeof header + header.key_bytes + header.before_bytes + header.after_bytes;
    return true;
}

/* ---- Snapshot support ------------------------------------------------------------------------ */

void kv_history_write_last(const struct node *n, struct buffer *out)
{
    const struct kv_history *h = &n->history;
    const struct history_block *block;
    struct buffer fields = {0};
    uint32_t count = 0;
    TAILQ_FOREACH (block, &h->blocks, link) {
        struct kv_change change;
        size_t at = block->last == n->apply.last_applied ? 0 : block->used;
        while (fields.size <= LAST_BYTES_MAX && next_change(block, &at, &change)) {
            if (change.index == n->apply.last_applied) {
                write_bin(&fields, change.key);
                write_bin(&fields, change.before);
                write_bin(&fields, change.after);
                count += 3;
            }
        }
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
    raft_index last; /* Index of the last change added. */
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

/* Adds a change if it matches the query. Returns false if the reply is full. */
static bool scan_change(struct history_scan *r, const struct kv_change *change)
{
    if (change->index < r->q->from) {
        return true;
    }
    struct bytes key = machine_kv_key(change->key, r->history->prefix.size, &r->history->scratch);
    if (!has_prefix(key, r->q->prefix)) {
        return true;
    }
    if ((r->count >= REPLY_CHANGES_MAX || r->changes.size >= REPLY_BYTES_MAX) &&
        r->last != change->index) {
        r->next = change->index;
        return false;
    }
    r->last = change->index;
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

static bool scan_block(struct history_scan *r, const struct history_block *block)
{
    struct kv_change change;
    size_t at = 0;
    while (next_change(block, &at, &change)) {
        if (!scan_change(r, &change)) {
            return false;
        }
    }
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

void kv_history_write_empty(raft_index next, struct buffer *out)
{
    write_changes(out, 0, (struct bytes){0}, next);
}

bool kv_history_read(struct node *n, const struct kv_history_query *q, struct buffer *out)
{
    struct kv_history *h = &n->history;
    struct history_scan r = {.q = q, .history = h};
    if (q->from < h->first) {
        write_map(out, 1);
        write_u64_field(out, "compacted", h->first);
        return true;
    }
    const struct history_block *block;
    TAILQ_FOREACH (block, &h->blocks, link) {
        if (block->last >= q->from && !scan_block(&r, block)) {
            break;
        }
    }
    if (r.count > 0) {
        write_changes(out, r.count, buffer_bytes(&r.changes),
                      r.next != 0 ? r.next : n->apply.last_applied + 1);
    }
    buffer_close(&r.changes);
    return r.count > 0;
}
