#include "node/history.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "machine/kv.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    HISTORY_BYTES_MAX = 16 << 20,
    PART_BYTES = 64 << 10,
    /* Of one answer; the changes of one entry stay together. */
    ANSWER_CHANGES_MAX = 1000,
    ANSWER_BYTES_MAX = 256 << 10,
    LAST_BYTES_MAX = 4 << 20, /* of a snapshot's last entry */
};

struct kv_change {
    raft_index index;
    struct bytes key, before, after; /* the key in the state; records, empty: there is none */
};

/* How one is kept. */
struct change_header {
    raft_index index;
    uint32_t key_bytes, before_bytes, after_bytes; /* they follow, in this order */
};

/* Changes one after the other, each behind its header. */
struct history_part {
    TAILQ_ENTRY(history_part) link;
    raft_index last; /* index of its last change */
    size_t used, size;
    uint8_t bytes[];
};

/* ---- keeping them --------------------------------------------------------------------------- */

static void drop_first(struct history *h)
{
    struct history_part *part = TAILQ_FIRST(&h->parts);
    TAILQ_REMOVE(&h->parts, part, link);
    h->first = part->last + 1;
    h->bytes -= part->size;
    free(part);
}

static struct history_part *part_for(struct history *h, size_t size)
{
    struct history_part *last = TAILQ_LAST(&h->parts, history_parts);
    if (last != NULL && last->size - last->used >= size) {
        return last;
    }
    size_t room = size > PART_BYTES ? size : PART_BYTES;
    struct history_part *part = alloc_bytes(sizeof *part + room);
    *part = (struct history_part){.size = room};
    TAILQ_INSERT_TAIL(&h->parts, part, link);
    h->bytes += room;
    while (h->bytes > HISTORY_BYTES_MAX && TAILQ_FIRST(&h->parts) != part) {
        drop_first(h);
    }
    return part;
}

static void add(struct history_part *part, const void *data, size_t size)
{
    if (size > 0) {
        memcpy(part->bytes + part->used, data, size);
        part->used += size;
    }
}

static void keep(struct history *h, const struct kv_change *change)
{
    const struct change_header header = {.index = change->index,
                                         .key_bytes = (uint32_t)change->key.size,
                                         .before_bytes = (uint32_t)change->before.size,
                                         .after_bytes = (uint32_t)change->after.size};
    struct history_part *part =
        part_for(h, sizeof header + change->key.size + change->before.size + change->after.size);
    part->last = change->index;
    add(part, &header, sizeof header);
    add(part, change->key.data, change->key.size);
    add(part, change->before.data, change->before.size);
    add(part, change->after.data, change->after.size);
}

static void on_change(void *ctx, struct bytes key, struct bytes before, struct bytes after)
{
    struct node *n = ctx;
    if (key.size == n->history.prefix.size) {
        return; /* the table of all records, when there was none yet */
    }
    keep(&n->history, &(struct kv_change){.index = n->apply.last_applied + 1, /* being applied */
                                          .key = key,
                                          .before = before,
                                          .after = after});
}

/* Takes the next change of a part. False: there are no more. */
static bool next_change(const struct history_part *part, size_t *at, struct kv_change *out)
{
    struct change_header header;
    if (*at >= part->used) {
        return false;
    }
    memcpy(&header, part->bytes + *at, sizeof header);
    const uint8_t *from = part->bytes + *at + sizeof header;
    out->index = header.index;
    out->key = bytes_of(from, header.key_bytes);
    out->before = bytes_of(from + header.key_bytes, header.before_bytes);
    out->after = bytes_of(out->before.data + header.before_bytes, header.after_bytes);
    *at += sizeof header + header.key_bytes + header.before_bytes + header.after_bytes;
    return true;
}

/* ---- the last entry of a snapshot ------------------------------------------------------------ */

void history_write_last(const struct node *n, struct buffer *out)
{
    const struct history *h = &n->history;
    const struct history_part *part;
    struct buffer fields = {0};
    uint32_t count = 0;
    TAILQ_FOREACH (part, &h->parts, link) {
        struct kv_change change;
        size_t at = part->last == n->apply.last_applied ? 0 : part->used;
        while (fields.size <= LAST_BYTES_MAX && next_change(part, &at, &change)) {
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

void history_note_last(struct node *n, struct bytes last_changes)
{
    buffer_clear(&n->history.last);
    buffer_add_bytes(&n->history.last, last_changes);
}

static void begin(struct node *n)
{
    struct history *h = &n->history;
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
            keep(h, &change);
        }
    }
    buffer_close(&h->last);
}

void history_open(struct node *n)
{
    struct history *h = &n->history;
    TAILQ_INIT(&h->parts);
    machine_kv_prefix(&h->prefix);
    begin(n);
    state_follow(n->state, &(struct state_follower){
                               .prefix = buffer_bytes(&h->prefix), .changed = on_change, .ctx = n});
}

static void drop_all(struct history *h)
{
    while (!TAILQ_EMPTY(&h->parts)) {
        drop_first(h);
    }
}

void history_replaced(struct node *n)
{
    drop_all(&n->history);
    begin(n);
}

void history_close(struct node *n)
{
    struct history *h = &n->history;
    if (h->prefix.size > 0) {
        drop_all(h);
    }
    buffer_close(&h->last);
    buffer_close(&h->prefix);
    buffer_close(&h->scratch);
}

/* ---- reading them --------------------------------------------------------------------------- */

struct reading {
    const struct history_question *q;
    struct history *history;
    struct buffer changes; /* encoded */
    uint32_t count;
    raft_index last; /* of these */
    raft_index next; /* where it is full; 0: it is not */
};

static void write_record(struct buffer *out, const char *name, struct bytes record)
{
    if (record.size > 0) {
        write_text(out, name);
        machine_kv_write_record(record, out);
    }
}

static bool begins_with(struct bytes key, struct bytes prefix)
{
    return prefix.size == 0 ||
           (key.size >= prefix.size && memcmp(key.data, prefix.data, prefix.size) == 0);
}

/* False: the answer is full. */
static bool take(struct reading *r, const struct kv_change *change)
{
    if (change->index < r->q->from) {
        return true;
    }
    struct bytes key = machine_kv_key(change->key, r->history->prefix.size, &r->history->scratch);
    if (!begins_with(key, r->q->prefix)) {
        return true;
    }
    if ((r->count >= ANSWER_CHANGES_MAX || r->changes.size >= ANSWER_BYTES_MAX) &&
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

static bool take_part(struct reading *r, const struct history_part *part)
{
    struct kv_change change;
    size_t at = 0;
    while (next_change(part, &at, &change)) {
        if (!take(r, &change)) {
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

void history_write_none(raft_index next, struct buffer *out)
{
    write_changes(out, 0, (struct bytes){0}, next);
}

bool history_read(struct node *n, const struct history_question *q, struct buffer *out)
{
    struct history *h = &n->history;
    struct reading r = {.q = q, .history = h};
    if (q->from < h->first) {
        write_map(out, 1);
        write_u64_field(out, "compacted", h->first);
        return true;
    }
    const struct history_part *part;
    TAILQ_FOREACH (part, &h->parts, link) {
        if (part->last >= q->from && !take_part(&r, part)) {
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
