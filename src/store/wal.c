#include "store/wal.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"

enum {
    SEGMENT_BYTES_DEFAULT = 8 << 20,
    SEGMENT_BYTES_MIN = 2 * SEGMENT_HEADER_BYTES,
    /* In larger batches, the added latency outweighs the saved sync. */
    BATCH_BYTES_MAX = 2 << 20,
    /* Copying a small body is cheaper than adding an I/O vector element. */
    BODY_BYTES_COPIED = 4096,
};

void wal_init(struct wal *w, const struct store_options *options,
              const uint8_t uuid[STORE_UUID_BYTES])
{
    uint64_t size = options->segment_bytes > 0 ? options->segment_bytes : SEGMENT_BYTES_DEFAULT;
    size = size < SEGMENT_BYTES_MIN ? SEGMENT_BYTES_MIN : size;
    size = (size + SEGMENT_HEADER_BYTES - 1) / SEGMENT_HEADER_BYTES * SEGMENT_HEADER_BYTES;
    ASSERT(size <= UINT32_MAX / 2); /* Segment offsets are 32 bits. */
    *w = (struct wal){.fs = options->fs,
                      .entropy = options->entropy,
                      .log = options->log,
                      .segment_bytes = size,
                      .first_sequence = 1,
                      .spare_number = 1};
    memcpy(w->uuid, uuid, STORE_UUID_BYTES);
}

void wal_close(struct wal *w)
{
    if (w->file != NULL) {
        w->fs->v->close(w->file);
    }
    for (size_t i = 0; i < w->segments_count; i++) {
        free(w->segments[i].offsets);
    }
    free(w->segments);
    free(w->runs);
    free(w->chunks);
    buffer_close(&w->staging);
    *w = (struct wal){0};
}

static uint64_t encoded_size(const struct wal_write *write)
{
    const struct store_write *content = &write->content;
    uint64_t bytes = content->hard_state ? record_bytes(0) : 0;
    bytes += content->truncate_from > 0 ? record_bytes(0) : 0;
    bytes += write->base.index > 0 ? record_bytes(0) : 0;
    bytes += write->restart.index > 0 ? record_bytes(0) : 0;
    for (uint32_t i = 0; i < content->count; i++) {
        bytes += record_bytes(content->entries[i].body.size);
    }
    return bytes;
}

/* Returns the number of writes in the next batch and sets *bytes to its size. Sets *rotate if it
 * needs a new segment. Writes are never split, and a restart is never combined with other
 * writes. */
static size_t plan_batch(const struct wal *w, const struct wal_write *writes, size_t writes_count,
                         uint64_t free_bytes, uint64_t *bytes, bool *rotate)
{
    uint64_t first = encoded_size(&writes[0]);
    *rotate = first > free_bytes;
    if (*rotate) {
        free_bytes = w->segment_bytes - SEGMENT_HEADER_BYTES;
    }
    uint64_t limit = free_bytes < BATCH_BYTES_MAX ? free_bytes : BATCH_BYTES_MAX;
    size_t count = 1;
    *bytes = first;
    while (count < writes_count && writes[0].restart.index == 0 &&
           writes[count].restart.index == 0) {
        uint64_t next = encoded_size(&writes[count]);
        if (next > limit || *bytes > limit - next) {
            break;
        }
        *bytes += next;
        count++;
    }
    return count;
}

/* ---- encoding ------------------------------------------------------------------------------- */

/* Batch being encoded. The staging buffer is preallocated so that pointers into it stay valid. */
struct batch {
    struct wal *w;
    uint64_t salt;
    uint64_t bytes;
    /* The last record so far, which encode_batch() encodes again with ends_batch set. */
    uint8_t *last_at; /* Its header in the staging buffer. */
    struct segment_record last;
    struct bytes last_body;
};

/* Appends borrowed data to the I/O vector, extending the last element if the two are adjacent. */
static void add_chunk(struct wal *w, const uint8_t *data, size_t size)
{
    if (w->chunks_count > 0) {
        struct bytes *chunk = &w->chunks[w->chunks_count - 1];
        if (chunk->data + chunk->size == data) {
            chunk->size += size;
            return;
        }
    }
    ARRAY_MAKE_ROOM(w->chunks, w->chunks_count, w->chunks_capacity, 16);
    w->chunks[w->chunks_count++] = bytes_of(data, size);
}

/* Like add_chunk(), but first copies the data to the staging buffer. */
static void add_staged(struct wal *w, const void *data, size_t size)
{
    ASSERT(w->staging.capacity - w->staging.size >= size);
    uint8_t *at = w->staging.data + w->staging.size;
    buffer_add(&w->staging, data, size);
    add_chunk(w, at, size);
}

static void add_record(struct batch *b, struct segment_record r, struct bytes body)
{
    static const uint8_t zeroes[RECORD_ALIGNMENT];
    struct wal *w = b->w;
    uint8_t header[RECORD_HEADER_BYTES];
    r.batch = w->batch + 1;
    r.body_bytes = (uint32_t)body.size;
    record_encode(b->salt, &r, body, header);
    b->last_at = w->staging.data + w->staging.size;
    b->last = r;
    b->last_body = body;
    add_staged(w, header, sizeof header);
    if (body.size > BODY_BYTES_COPIED) {
        add_chunk(w, body.data, body.size);
    } else if (body.size > 0) {
        add_staged(w, body.data, body.size);
    }
    size_t padding = (size_t)(record_bytes(body.size) - RECORD_HEADER_BYTES - body.size);
    if (padding > 0) {
        add_staged(w, zeroes, padding);
    }
    b->bytes += record_bytes(body.size);
}

/* A crash can leave any prefix of the records, so every prefix must satisfy Raft's invariants. For
 * example, the term is written before entries from that term. */
static void add_write(struct batch *b, const struct wal_write *write)
{
    const struct store_write *content = &write->content;
    const struct bytes none = {0};
    if (content->hard_state) {
        add_record(b,
                   (struct segment_record){
                       .kind = RECORD_HARD_STATE, .term = content->term, .index = content->vote},
                   none);
    }
    if (content->truncate_from > 0) {
        add_record(
            b, (struct segment_record){.kind = RECORD_TRUNCATE, .index = content->truncate_from},
            none);
    }
    for (uint32_t i = 0; i < content->count; i++) {
        add_record(b,
                   (struct segment_record){.kind = RECORD_ENTRY,
                                           .index = content->lo + i,
                                           .term = content->entries[i].term},
                   slice_bytes(content->entries[i].body));
    }
    if (write->base.index > 0) {
        add_record(b,
                   (struct segment_record){
                       .kind = RECORD_BASE, .index = write->base.index, .term = write->base.term},
                   none);
    }
    if (write->restart.index > 0) {
        add_record(b,
                   (struct segment_record){.kind = RECORD_RESTART,
                                           .index = write->restart.index,
                                           .term = write->restart.term},
                   none);
    }
}

/* Encodes the writes into w->chunks. bytes is the size that plan_batch() has computed. */
static void encode_batch(struct batch *b, const struct wal_write *writes, size_t count,
                         uint64_t bytes)
{
    struct wal *w = b->w;
    buffer_clear(&w->staging);
    buffer_reserve(&w->staging, (size_t)bytes);
    w->chunks_count = 0;
    for (size_t i = 0; i < count; i++) {
        add_write(b, &writes[i]);
    }
    ASSERT(b->bytes == bytes);
    b->last.ends_batch = true;
    record_encode(b->salt, &b->last, b->last_body, b->last_at);
}

/* ---- Updating the index ---------------------------------------------------------------------- */

/* Applies a durable write to the state in memory, and advances *offset past its records. The order
 * of the records must match their order in add_write(). */
static void index_write(struct wal *w, const struct wal_write *write, uint64_t *offset)
{
    const struct store_write *content = &write->content;
    if (content->hard_state) {
        w->term = content->term;
        w->vote = content->vote;
        *offset += record_bytes(0);
    }
    if (content->truncate_from > 0) {
        ASSERT(content->truncate_from <= w->last.index + 1);
        wal_index_truncate(w, content->truncate_from);
        *offset += record_bytes(0);
    }
    ASSERT(content->count == 0 || content->lo == w->last.index + 1);
    for (uint32_t i = 0; i < content->count; i++) {
        wal_index_add(w, content->entries[i].term, *offset);
        *offset += record_bytes(content->entries[i].body.size);
    }
    if (write->base.index > 0) {
        wal_index_base(w, write->base);
        *offset += record_bytes(0);
    }
    if (write->restart.index > 0) {
        wal_index_restart(w, write->restart);
        *offset += record_bytes(0);
    }
}

/* ---- Writing --------------------------------------------------------------------------------- */

/* Writes w->chunks to the active segment and syncs it. */
static enum err write_and_sync(struct wal *w, uint64_t offset, struct errmsg *errmsg)
{
    enum err err = w->fs->v->write(w->file, offset, w->chunks, w->chunks_count);
    /* Copy-on-write file systems can run out of space despite preallocation. A retry is safe
     * because no sync was attempted. A compaction record may be written at this offset before the
     * retry. It then ends a batch with the same number as the failed one, so recovery ignores the
     * remains of the failed write that follow it. */
    bool full = err == ERR_NO_SPACE;
    if (err == ERR_OK && w->fs->v->sync(w->file) != ERR_OK) {
        err = ERR_IO; /* Any sync failure may have lost data. */
    }
    if (err == ERR_OK) {
        return ERR_OK;
    }
    char name[SEGMENT_NAME_BYTES];
    segment_name(wal_active(w)->header.sequence, name);
    return err_format(errmsg, err,
                      full ? "no space to write to %s/%s" : "cannot write to %s/%s; check the disk",
                      w->fs->v->path(w->fs->ctx), name);
}

/* Adds a page to the active segment. */
static enum err extend_segment(struct wal *w, struct errmsg *errmsg)
{
    struct wal_segment *s = wal_active(w);
    enum err err = w->fs->v->allocate(w->file, s->size_bytes + SEGMENT_HEADER_BYTES);
    /* The new size must be durable now, because the watermark may record it even if the write that
     * follows fails. */
    if (err == ERR_OK && w->fs->v->sync(w->file) != ERR_OK) {
        err = ERR_IO;
    }
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot extend the log in %s: %s",
                          w->fs->v->path(w->fs->ctx), err_message(err));
    }
    s->size_bytes += SEGMENT_HEADER_BYTES;
    return ERR_OK;
}

enum err wal_save_watermark(struct wal *w, enum watermark_mode mode, struct errmsg *errmsg)
{
    const struct wal_segment *s = wal_active(w);
    const struct watermark mark = {.sequence = s->header.sequence,
                                   .salt = s->header.salt,
                                   .size_bytes = s->size_bytes,
                                   .end_bytes = s->end_bytes,
                                   .last_index = w->last.index,
                                   .committed = w->committed,
                                   .is_commit_lost = w->is_commit_lost};
    return watermark_write(w->fs, w->uuid, &mark, mode, errmsg);
}

enum err wal_mark_segment(struct wal *w, struct errmsg *errmsg)
{
    const uint64_t sequence = wal_active(w)->header.sequence;
    if (w->marked_sequence == sequence) {
        return ERR_OK;
    }
    enum err err = wal_save_watermark(w, WATERMARK_NEW_SEGMENT, errmsg);
    if (err == ERR_OK) {
        w->marked_sequence = sequence;
    }
    /* A full disk must not block the compaction that frees it. The next batch tries again. */
    return err == ERR_NO_SPACE ? ERR_OK : err;
}

enum err wal_append(struct wal *w, const struct wal_write *writes, size_t writes_count,
                    size_t *done, uint64_t *bytes, struct errmsg *errmsg)
{
    ASSERT(writes_count > 0);
    const struct wal_segment *s = wal_active(w);
    uint64_t free_bytes = s->end_bytes < s->size_bytes ? s->size_bytes - s->end_bytes : 0;
    bool rotate;
    size_t count = plan_batch(w, writes, writes_count, free_bytes, bytes, &rotate);
    *done = 0;
    if (rotate) {
        /* Compaction is what frees a full disk, so it cannot wait for a whole segment. */
        bool extends = writes[0].base.index > 0 && w->spares_count == 0;
        enum err err = extends ? extend_segment(w, errmsg) : wal_rotate(w, *bytes, errmsg);
        if (err != ERR_OK) {
            return err;
        }
        s = wal_active(w);
    }
    enum err err = wal_mark_segment(w, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    struct batch batch = {.w = w, .salt = s->header.salt};
    encode_batch(&batch, writes, count, *bytes);
    uint64_t offset = s->end_bytes;
    err = write_and_sync(w, offset, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    w->batch++;
    w->appended_bytes += *bytes;
    for (size_t i = 0; i < count; i++) {
        index_write(w, &writes[i], &offset);
    }
    ASSERT(offset == s->end_bytes + *bytes);
    wal_active(w)->end_bytes = offset;
    *done = count;
    return ERR_OK;
}
