#include "node/kv/kv_history_copy.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    LAST_BYTES_MAX = 4 << 20, /* Limit on changes stored in a snapshot. */
    REPLY_BYTES = 256 << 10,  /* A reply ends with the change that reaches this size. */
};

/* ---- Export ---------------------------------------------------------------------------------- */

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

static void write_head(const struct kv_history *h, struct buffer *out)
{
    write_array(out, 4);
    write_u64(out, h->floor);
    write_u64(out, h->summarized);
    write_u64(out, h->first);
    kv_summary_write(&h->evicted, out);
}

void kv_history_export(const struct kv_history *h, struct store_changes *out)
{
    struct buffer head = {0};
    write_head(h, &head);
    out->pieces = alloc_resize(out->pieces, out->count + 1 + h->blocks_count, sizeof *out->pieces);
    out->pieces[out->count++] = slice_copy(buffer_bytes(&head));
    buffer_close(&head);
    const struct history_block *block;
    TAILQ_FOREACH (block, &h->blocks, link) {
        out->pieces[out->count++] = slice_of(block->data, 0, block->used);
    }
}

void kv_history_export_close(struct store_changes *changes)
{
    for (size_t i = 0; i < changes->count; i++) {
        slice_close(&changes->pieces[i]);
    }
    free(changes->pieces);
    *changes = (struct store_changes){0};
}

/* ---- Import ---------------------------------------------------------------------------------- */

void kv_history_import_discard(struct node *n)
{
    struct kv_history_import *in = &n->history_import;
    if (in->copy != NULL) {
        kv_history_close(in->copy);
        free(in->copy);
    }
    in->copy = NULL;
    in->index = 0;
    in->count = 0;
}

void kv_history_import_close(struct node *n)
{
    kv_history_import_discard(n);
    buffer_close(&n->history_import.last_changes);
    n->history_import.last = 0;
}

void kv_history_import_begin(struct node *n, raft_index last, struct bytes last_changes)
{
    kv_history_import_close(n);
    n->history_import.last = last;
    buffer_add_bytes(&n->history_import.last_changes, last_changes);
}

/* Replaces the copy with a history that begins after the snapshot and knows nothing before it. */
static struct kv_history *start_empty_copy(struct node *n)
{
    struct kv_history_import *in = &n->history_import;
    kv_history_import_discard(n);
    in->copy = NEW(struct kv_history);
    kv_history_init(in->copy, n->options.history_bytes_max);
    in->copy->floor = in->copy->summarized = in->copy->first = in->last + 1;
    return in->copy;
}

void kv_history_import_give_up(struct node *n)
{
    const struct kv_history_import *in = &n->history_import;
    raft_index floor = in->copy != NULL ? in->copy->floor : in->last + 1;
    /* The node's own floor still holds, unless its log is empty: a new member has only the initial
     * value, and does not know whether the cluster was restored from a backup. */
    if (node_last_pos(n).index > 0) {
        floor = min_u64(floor, n->history.floor);
    }
    start_empty_copy(n)->floor = floor;
}

static enum err import_head(struct node *n, struct bytes head)
{
    struct kv_history *copy = start_empty_copy(n);
    struct reader r = reader_of(head);
    read_array_of(&r, 4);
    const raft_index floor = read_u64(&r), summarized = read_u64(&r), first = read_u64(&r);
    kv_summary_read(&r, &copy->evicted);
    if (reader_end(&r) != ERR_OK || floor == 0 || floor > summarized || summarized > first) {
        return ERR_INVALID;
    }
    /* The head may be newer than the snapshot, but no bound may lie beyond the entry after the
     * snapshot, which is where the empty copy begins. */
    copy->first = min_u64(first, copy->first);
    copy->summarized = min_u64(summarized, copy->first);
    copy->floor = min_u64(floor, copy->first);
    n->history_import.index = copy->first;
    return ERR_OK;
}

static enum err import_changes(struct node *n, struct bytes piece)
{
    struct kv_history_import *in = &n->history_import;
    struct kv_change change;
    while (piece.size > 0) {
        if (!kv_change_decode(&piece, &change) || change.key.size <= in->copy->prefix.size) {
            return ERR_INVALID;
        }
        /* The oldest block can begin with the remainder of an evicted entry. */
        const bool is_remainder = in->count == 0 && change.index < in->index;
        if (is_remainder || change.index > in->last) {
            continue;
        }
        if (change.index < in->index) {
            return ERR_INVALID;
        }
        in->count = change.index == in->index ? in->count + 1 : 1;
        in->index = change.index;
        kv_history_record(in->copy, &change);
    }
    return ERR_OK;
}

enum err kv_history_import_piece(struct node *n, struct bytes piece)
{
    return n->history_import.copy == NULL ? import_head(n, piece) : import_changes(n, piece);
}

/* Adds the changes of the snapshot's last entry to a copy that begins after that entry. */
static void import_last_changes(struct kv_history_import *in)
{
    struct reader r = reader_of(buffer_bytes(&in->last_changes));
    if (reader_peek(&r) != WIRE_ARRAY) {
        return; /* The snapshot does not include these changes. */
    }
    const uint32_t count = read_array(&r);
    in->copy->first = in->last;
    in->copy->summarized = min_u64(in->copy->summarized, in->last);
    in->copy->floor = min_u64(in->copy->floor, in->last);
    for (uint32_t i = 0; i + 2 < count && r.err == ERR_OK; i += 3) {
        struct kv_change change = {.index = in->last};
        change.key = read_bin(&r, SIZE_MAX);
        change.before = read_bin(&r, SIZE_MAX);
        change.after = read_bin(&r, SIZE_MAX);
        if (r.err == ERR_OK && change.key.size > in->copy->prefix.size) {
            kv_history_record(in->copy, &change);
        }
    }
}

void kv_history_import_end(struct node *n)
{
    struct kv_history_import *in = &n->history_import;
    struct kv_history *copy = in->copy != NULL ? in->copy : start_empty_copy(n);
    if (copy->first > in->last && copy->blocks_count == 0) {
        import_last_changes(in);
    }
    kv_history_replace(&n->history, copy);
    kv_history_import_close(n);
}

/* ---- Transfer between nodes ------------------------------------------------------------------ */

void kv_history_write_request(const struct node *n, struct buffer *out)
{
    write_array(out, 3);
    write_u64(out, n->history_import.last);
    write_u64(out, n->history_import.index);
    write_u64(out, n->history_import.count);
}

enum err kv_history_serve_request(struct node *n, struct bytes params, struct buffer *out)
{
    const struct kv_history *h = &n->history;
    struct reader r = reader_of(params);
    read_array_of(&r, 3);
    const raft_index last = read_u64(&r), index = read_u64(&r);
    uint64_t skipped = read_u64(&r); /* changes of entry `index` that the peer already has */
    if (reader_end(&r) != ERR_OK) {
        return ERR_INVALID;
    }
    if (last > n->apply.last_applied) {
        return ERR_NOT_FOUND;
    }
    write_array(out, 3);
    if (index < h->first) { /* This includes the first request, whose index is 0. */
        write_head(h, out);
        skipped = 0;
    } else {
        write_nil(out);
    }
    struct kv_history_position at = kv_history_seek(h, max_u64(index, h->first));
    struct kv_change change;
    struct buffer piece = {0};
    while (piece.size < REPLY_BYTES && kv_history_next(&at, &change) && change.index <= last) {
        if (skipped > 0) {
            skipped--;
        } else {
            const size_t size = kv_change_size(&change);
            kv_change_encode(&change, buffer_reserve(&piece, size));
            piece.size += size;
        }
    }
    write_bin(out, buffer_bytes(&piece));
    write_bool(out, piece.size < REPLY_BYTES); /* is_end */
    buffer_close(&piece);
    return ERR_OK;
}

enum err kv_history_import_reply(struct node *n, struct bytes reply, bool *is_end)
{
    struct reader r = reader_of(reply);
    read_array_of(&r, 3);
    const bool has_head = reader_peek(&r) != WIRE_NIL;
    const struct bytes head = read_raw(&r), piece = read_bin(&r, SIZE_MAX);
    *is_end = read_bool(&r);
    enum err e = reader_end(&r);
    if (e != ERR_OK) {
        return e;
    }
    if (has_head) {
        e = import_head(n, head);
        if (e != ERR_OK) {
            return e;
        }
    }
    return n->history_import.copy != NULL ? import_changes(n, piece) : ERR_INVALID;
}
