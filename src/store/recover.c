/* Write-ahead log recovery.
 *
 * Every segment but the last must be valid up to the end offset recorded by its successor. The last
 * segment is read up to the first invalid record. A torn final batch is safe to discard, because it
 * was never acknowledged. If a later batch exists or the watermark lies beyond it, however, the
 * invalid record had already been synced, so recovery fails with a corruption error. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "store/wal.h"
#include "store/window.h"

/* A start marker skips one batch number, because an undetected torn batch may have used it. */
enum { START_AHEAD = 2 };

static enum err read_error(const struct wal *w, enum err err, const char *name,
                           struct errmsg *errmsg)
{
    return err_format(errmsg, err, "cannot read %s/%s; check the disk", w->fs->v->path(w->fs->ctx),
                      name);
}

/* ---- Replaying records ----------------------------------------------------------------------- */

/* Applies a record to the in-memory index. Returns false if it is inconsistent with earlier
 * records. */
static bool apply_record(struct wal *w, const struct segment_record *r, uint64_t at)
{
    switch (r->kind) {
    case RECORD_ENTRY:
        if (r->index != w->last.index + 1 || r->term < w->last.term || r->term == 0) {
            return false;
        }
        wal_index_add(w, r->term, at);
        return true;
    case RECORD_HARD_STATE:
        if (r->term < w->term) {
            return false;
        }
        w->term = r->term;
        w->vote = r->index; /* This kind of record stores the vote in the index field. */
        return true;
    case RECORD_TRUNCATE:
        if (r->index <= w->base.index || r->index > w->last.index + 1) {
            return false;
        }
        wal_index_truncate(w, r->index);
        return true;
    case RECORD_BASE:
        if (r->index < w->base.index || r->index > w->last.index) {
            return false;
        }
        wal_index_base(w, (struct store_pos){.index = r->index, .term = r->term});
        return true;
    case RECORD_RESTART:
        if (r->index <= w->base.index || r->index > SEGMENT_INDEX_MAX || r->term == 0 ||
            r->term > w->term) {
            return false;
        }
        wal_index_restart(w, (struct store_pos){.index = r->index, .term = r->term});
        return true;
    case RECORD_START:
        return true;
    case RECORD_KIND_END:
        break;
    }
    return false;
}

/* Segment scan state. */
struct scan {
    uint64_t at;   /* Offset of the next record; after the scan, the end of the valid records. */
    bool in_batch; /* the batch w->batch is not complete */
    uint64_t last_batch_at; /* Offset of the last batch, which may not have been synced. */
};

/* Returns the batch number of the next record, unless that is a start marker. */
static uint64_t expected_batch(const struct wal *w, const struct scan *scan)
{
    return scan->in_batch ? w->batch : w->batch + 1;
}

static bool in_sequence(const struct wal *w, const struct scan *scan,
                        const struct segment_record *r)
{
    if (r->kind == RECORD_START) {
        return r->batch == w->batch + START_AHEAD && r->ends_batch;
    }
    return r->batch == expected_batch(w, scan);
}

/* Applies the records of the active segment, and sets its end_bytes. Stops without an error at the
 * offset `limit`, or at the first record that is invalid or out of sequence. */
static enum err scan_records(struct wal *w, struct file_window *window, uint64_t limit,
                             struct scan *scan, struct errmsg *errmsg)
{
    struct wal_segment *s = wal_active(w);
    char name[SEGMENT_NAME_BYTES];
    segment_name(s->header.sequence, name);
    *scan = (struct scan){.at = SEGMENT_HEADER_BYTES, .last_batch_at = SEGMENT_HEADER_BYTES};
    while (scan->at < limit) {
        struct segment_record r;
        bool valid;
        enum err err = window_record(window, s->header.salt, scan->at, &r, &valid);
        if (err != ERR_OK) {
            return read_error(w, err, name, errmsg);
        }
        if (!valid || !in_sequence(w, scan, &r)) {
            break;
        }
        if (!apply_record(w, &r, scan->at)) {
            return err_format(errmsg, ERR_CORRUPT,
                              "%s/%s has an inconsistent record at byte %" PRIu64,
                              w->fs->v->path(w->fs->ctx), name, scan->at);
        }
        if (!scan->in_batch || r.kind == RECORD_START) {
            scan->last_batch_at = scan->at;
        }
        w->batch = r.batch;
        scan->in_batch = !r.ends_batch;
        scan->at += record_bytes(r.body_bytes);
    }
    s->end_bytes = scan->at;
    return ERR_OK;
}

/* Searches past the end of the scan for valid record headers. Sets *batch to the highest batch
 * number found, or 0, and *where to its offset. Batches before w->batch are ignored, because they
 * are remnants of torn writes that an earlier recovery has discarded. */
static enum err find_later_batch(const struct wal *w, struct file_window *window,
                                 const struct scan *scan, uint64_t salt, uint64_t *batch,
                                 uint64_t *where)
{
    static const uint8_t zeros[4096];
    *batch = 0;
    for (uint64_t at = scan->at; at + RECORD_HEADER_BYTES <= window->file_bytes;
         at += RECORD_ALIGNMENT) {
        const uint8_t *data;
        struct segment_record r;
        bool is_block = at % sizeof zeros == 0 && at + sizeof zeros <= window->file_bytes;
        enum err err =
            window_peek(window, at, is_block ? sizeof zeros : RECORD_HEADER_BYTES, &data);
        if (err != ERR_OK) {
            return err;
        }
        if (is_block && memcmp(data, zeros, sizeof zeros) == 0) {
            /* Most of a preallocated segment is empty. Continue with the first header that would
             * extend past this block. */
            at += sizeof zeros - RECORD_HEADER_BYTES;
        } else if (record_decode(salt, data, &r) && r.batch > *batch && r.batch >= w->batch) {
            *batch = r.batch;
            *where = at;
        }
    }
    return ERR_OK;
}

/* ---- one segment ---------------------------------------------------------------------------- */

static enum err open_window(const struct wal *w, const char *name, unsigned flags,
                            struct file_window *window, struct errmsg *errmsg)
{
    enum err err = window_open(window, w->fs, name, flags);
    return err == ERR_OK ? ERR_OK : read_error(w, err, name, errmsg);
}

static enum err decode_header(const struct wal *w, const char *name, struct file_window *window,
                              struct segment_header *header, struct errmsg *errmsg)
{
    const char *path = w->fs->v->path(w->fs->ctx);
    const uint8_t *data;
    enum err err = window_peek(window, 0, SEGMENT_HEADER_BYTES, &data);
    if (err != ERR_OK) {
        return read_error(w, err, name, errmsg);
    }
    if (data == NULL) {
        return err_format(errmsg, ERR_CORRUPT, "%s/%s is truncated", path, name);
    }
    err = segment_header_decode(data, header);
    if (err == ERR_VERSION) {
        return err_format(errmsg, err,
                          "%s/%s was written by another version of moonkeeper: start that version",
                          path, name);
    }
    if (err != ERR_OK) {
        return err_format(errmsg, err, "%s/%s has a corrupt header", path, name);
    }
    return ERR_OK;
}

static enum err read_header(const struct wal *w, uint64_t sequence, struct segment_header *header,
                            uint64_t *file_bytes, struct errmsg *errmsg)
{
    char name[SEGMENT_NAME_BYTES];
    const char *path = w->fs->v->path(w->fs->ctx);
    struct file_window window;
    *header = (struct segment_header){0};
    segment_name(sequence, name);
    enum err err = open_window(w, name, FS_READ, &window, errmsg);
    if (err == ERR_OK) {
        err = decode_header(w, name, &window, header, errmsg);
    }
    *file_bytes = window.file_bytes;
    window_close(&window);
    if (err != ERR_OK) {
        return err;
    }
    if (header->sequence != sequence || *file_bytes > UINT32_MAX) {
        return err_format(errmsg, ERR_CORRUPT, "the contents of %s/%s do not match its name", path,
                          name);
    }
    return ERR_OK;
}

static enum err check_owner(const struct wal *w, const struct segment_header *header,
                            struct errmsg *errmsg)
{
    if (memcmp(header->uuid, w->uuid, STORE_UUID_BYTES) == 0) {
        return ERR_OK;
    }
    char name[SEGMENT_NAME_BYTES];
    segment_name(header->sequence, name);
    return err_format(errmsg, ERR_CORRUPT, "%s/%s belongs to another data directory",
                      w->fs->v->path(w->fs->ctx), name);
}

/* Checks that a segment continues the log recovered so far. Also sets the term of the last entry if
 * it is unknown. */
static enum err check_chain(struct wal *w, const struct segment_header *header,
                            struct errmsg *errmsg)
{
    char name[SEGMENT_NAME_BYTES];
    segment_name(header->sequence, name);
    const struct segment_header *previous = &w->segments[w->segments_count - 1].header;
    if (header->sequence != previous->sequence + 1) {
        segment_name(previous->sequence + 1, name);
        return err_format(errmsg, ERR_CORRUPT, "%s/%s is missing", w->fs->v->path(w->fs->ctx),
                          name);
    }
    if (w->last.index == header->last.index && w->last.term == 0) {
        /* The log was truncated into a removed segment, so only this header has the term. */
        w->last.term = header->last.term;
    }
    if (header->previous_salt != previous->salt || header->first_batch <= w->batch ||
        header->term != w->term || header->vote != w->vote || header->last.index != w->last.index ||
        header->last.term != w->last.term || header->base.index != w->base.index) {
        return err_format(errmsg, ERR_CORRUPT, "%s/%s is not contiguous with the previous segment",
                          w->fs->v->path(w->fs->ctx), name);
    }
    return ERR_OK;
}

/* Makes a segment the active one. The header of the first segment supplies the initial state of the
 * log. */
static void add_segment(struct wal *w, const struct segment_header *header, uint64_t file_bytes)
{
    if (w->segments_count == 0) {
        w->term = header->term;
        w->vote = header->vote;
        w->base = header->base;
        w->last = header->last;
        if (w->last.index > 0) {
            w->runs = alloc_resize(w->runs, 1, sizeof *w->runs);
            w->runs[0] = (struct wal_run){.index = w->last.index, .term = w->last.term};
            w->runs_count = w->runs_capacity = 1;
        }
    }
    w->segments = alloc_resize(w->segments, w->segments_count + 1, sizeof *w->segments);
    w->segments[w->segments_count++] = (struct wal_segment){
        .header = *header, .size_bytes = file_bytes, .end_bytes = SEGMENT_HEADER_BYTES};
    w->batch = header->first_batch - 1;
}

/* Recovers a segment that has a successor, whose header supplies end_bytes. */
static enum err recover_sealed(struct wal *w, uint64_t end_bytes, struct errmsg *errmsg)
{
    char name[SEGMENT_NAME_BYTES];
    segment_name(wal_active(w)->header.sequence, name);
    struct file_window window;
    struct scan scan;
    enum err err = open_window(w, name, FS_READ, &window, errmsg);
    if (err == ERR_OK) {
        err = scan_records(w, &window, end_bytes, &scan, errmsg);
    }
    window_close(&window);
    if (err == ERR_OK && scan.at != end_bytes) {
        return err_format(errmsg, ERR_CORRUPT,
                          "%s/%s is corrupt at byte %" PRIu64 ", and later segments exist",
                          w->fs->v->path(w->fs->ctx), name, scan.at);
    }
    return err;
}

/* ---- The last segment ------------------------------------------------------------------------ */

static enum err rewrite(struct wal *w, struct file_window *window, uint64_t at,
                        struct bytes content)
{
    enum err err = w->fs->v->write(window->file, at, &content, 1);
    if (err != ERR_OK) {
        return err;
    }
    return w->fs->v->sync(window->file);
}

/* After a failed sync, the kernel may mark unwritten pages as clean. The last batch is therefore
 * rewritten and synced.
 *
 * A start marker with an unused batch number then invalidates the rest of any torn batch. Like any
 * batch, the marker implies that earlier data is durable, so it must follow the sync.
 *
 * On success, the window's file passes to w as the file of the active segment. */
static enum err make_durable(struct wal *w, struct file_window *window, const struct scan *scan,
                             struct errmsg *errmsg)
{
    struct wal_segment *s = wal_active(w);
    char name[SEGMENT_NAME_BYTES];
    segment_name(s->header.sequence, name);
    uint8_t marker[RECORD_HEADER_BYTES];
    struct segment_record r = {
        .kind = RECORD_START, .batch = w->batch + START_AHEAD, .ends_batch = true};
    record_encode(s->header.salt, &r, (struct bytes){0}, marker);
    uint64_t size = scan->at - scan->last_batch_at;
    const uint8_t *data = NULL;
    enum err err = window_peek(window, scan->last_batch_at, size, &data);
    if (err != ERR_OK || data == NULL) {
        return read_error(w, err != ERR_OK ? err : ERR_IO, name, errmsg);
    }
    err = rewrite(w, window, scan->last_batch_at, bytes_of(data, (size_t)size));
    /* If the marker does not fit, no other record can fit either. The next segment's header will
     * record the end offset. */
    if (err == ERR_OK && window->file_bytes - scan->at >= sizeof marker) {
        err = rewrite(w, window, scan->at, bytes_of(marker, sizeof marker));
        s->end_bytes += sizeof marker;
    }
    if (err == ERR_OK) {
        err = w->fs->v->sync_dir(w->fs->ctx, "wal");
    }
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot sync %s/%s; check the disk",
                          w->fs->v->path(w->fs->ctx), name);
    }
    w->batch = r.batch;
    w->file = window->file;
    window->file = NULL;
    return ERR_OK;
}

/* Checks that no entries are missing from the start of the log. */
static enum err check_first(const struct wal *w, struct errmsg *errmsg)
{
    uint64_t first = wal_index_first(w);
    if (first <= w->base.index + 1) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_CORRUPT,
                      "%s/wal begins with entry %" PRIu64 " instead of %" PRIu64,
                      w->fs->v->path(w->fs->ctx), first, w->base.index + 1);
}

/* Checks that nothing is missing from the end of the log. */
static enum err check_watermark(struct wal *w, const struct watermark *mark, struct errmsg *errmsg)
{
    const struct wal_segment *s = wal_active(w);
    const char *path = w->fs->v->path(w->fs->ctx);
    char name[SEGMENT_NAME_BYTES];
    segment_name(mark->sequence, name);
    if (s->header.sequence > mark->sequence) {
        return ERR_OK; /* The recorded segment was compacted, or checked against its successor. */
    }
    if (s->header.sequence < mark->sequence) {
        return err_format(errmsg, ERR_CORRUPT, "%s/%s is missing", path, name);
    }
    /* Writes after the last watermark may have been in the missing part, wherever it begins. */
    if (s->size_bytes < mark->size_bytes) {
        return err_format(errmsg, ERR_CORRUPT,
                          "%s/%s is truncated from %" PRIu64 " to %" PRIu64 " bytes", path, name,
                          mark->size_bytes, s->size_bytes);
    }
    if (s->end_bytes < mark->end_bytes) {
        return err_format(errmsg, ERR_CORRUPT,
                          "%s/%s is corrupt at byte %" PRIu64
                          ", but was synced up to byte %" PRIu64,
                          path, name, s->end_bytes, mark->end_bytes);
    }
    return ERR_OK;
}

/* Recovers the last segment. If torn is non-NULL, reports a torn write without modifying the
 * file. */
static enum err recover_last(struct wal *w, const struct watermark *mark, struct wal_torn *torn,
                             struct errmsg *errmsg)
{
    struct wal_segment *s = wal_active(w);
    char name[SEGMENT_NAME_BYTES];
    segment_name(s->header.sequence, name);
    struct file_window window;
    struct scan scan;
    uint64_t later_batch = 0, later_at = 0;
    enum err err = open_window(w, name, torn == NULL ? FS_WRITE : FS_READ, &window, errmsg);
    if (err == ERR_OK) {
        err = scan_records(w, &window, window.file_bytes, &scan, errmsg);
    }
    if (err == ERR_OK) {
        err = find_later_batch(w, &window, &scan, s->header.salt, &later_batch, &later_at);
        if (err != ERR_OK) {
            read_error(w, err, name, errmsg);
        }
    }
    /* Remnants of the expected batch mean a torn write. Any batch after it was written only once
     * the expected one had been synced. */
    if (err == ERR_OK && later_batch > expected_batch(w, &scan)) {
        err = err_format(errmsg, ERR_CORRUPT,
                         "%s/%s is corrupt at byte %" PRIu64 ": a later batch at byte %" PRIu64
                         " rules out a torn write",
                         w->fs->v->path(w->fs->ctx), name, scan.at, later_at);
    }
    if (err == ERR_OK) {
        err = check_first(w, errmsg);
    }
    if (err == ERR_OK) {
        err = check_watermark(w, mark, errmsg);
    }
    const bool is_torn = err == ERR_OK && (scan.in_batch || later_batch > 0);
    if (err == ERR_OK && torn != NULL) {
        torn->found = is_torn;
        torn->sequence = s->header.sequence;
        torn->offset = scan.at;
        window_close(&window);
        return ERR_OK;
    }
    if (is_torn) {
        log_warn(w->log, "truncated torn write at end of log", log_text("file", name),
                 log_u64("offset", scan.at), log_u64("last_index", w->last.index));
    }
    if (err == ERR_OK) {
        /* This must precede the first write, which replaces a slot of the watermark. */
        w->committed = mark->committed;
        w->is_commit_lost = mark->is_commit_lost && w->last.index > 0;
        err = make_durable(w, &window, &scan, errmsg);
    }
    window_close(&window);
    return err;
}

/* ---- The whole log --------------------------------------------------------------------------- */

struct listing {
    uint64_t *segments;
    size_t segments_count;
    uint64_t *spares;
    size_t spares_count;
    char unknown[256]; /* Name of a file that does not belong here, or empty. */
};

static void list_name(void *arg, const char *name)
{
    struct listing *l = arg;
    uint64_t number;
    switch (segment_name_parse(name, &number)) {
    case NAME_SEGMENT:
        l->segments = alloc_resize(l->segments, l->segments_count + 1, sizeof *l->segments);
        l->segments[l->segments_count++] = number;
        break;
    case NAME_SPARE:
        l->spares = alloc_resize(l->spares, l->spares_count + 1, sizeof *l->spares);
        l->spares[l->spares_count++] = number;
        break;
    case NAME_CORRUPT: /* Preserved for inspection, and not part of the log. */
        break;
    case NAME_UNKNOWN:
        snprintf(l->unknown, sizeof l->unknown, "%s", name);
        break;
    }
}

static void listing_close(struct listing *l)
{
    free(l->segments);
    free(l->spares);
}

static enum err list_wal_dir(const struct wal *w, struct listing *l, struct errmsg *errmsg)
{
    *l = (struct listing){0};
    const char *path = w->fs->v->path(w->fs->ctx);
    enum err err = w->fs->v->list(w->fs->ctx, "wal", list_name, l);
    if (err != ERR_OK) {
        return err_format(errmsg, err == ERR_NOT_FOUND ? ERR_CORRUPT : err, "cannot list %s/wal",
                          path);
    }
    if (l->unknown[0] != 0) {
        /* The file could be a renamed segment, so ignoring it could lose entries. */
        return err_format(errmsg, ERR_INVALID,
                          "unexpected file %s/wal/%s; restore its original name or move it away",
                          path, l->unknown);
    }
    return ERR_OK;
}

/* Recovers the listed segments in order. A segment's end is recorded by its successor, so the loop
 * reads one header ahead. For `torn`, see recover_last(). */
static enum err recover_segments(struct wal *w, const struct listing *l,
                                 const struct watermark *mark, struct wal_torn *torn,
                                 struct errmsg *errmsg)
{
    struct segment_header next;
    uint64_t next_bytes;
    enum err err = read_header(w, l->segments[0], &next, &next_bytes, errmsg);
    for (size_t i = 0; err == ERR_OK && i < l->segments_count; i++) {
        const struct segment_header header = next;
        err = check_owner(w, &header, errmsg);
        if (err == ERR_OK && i > 0) {
            err = check_chain(w, &header, errmsg);
        }
        if (err != ERR_OK) {
            break;
        }
        add_segment(w, &header, next_bytes);
        if (i + 1 == l->segments_count) {
            return recover_last(w, mark, torn, errmsg);
        }
        err = read_header(w, l->segments[i + 1], &next, &next_bytes, errmsg);
        /* If the successor is missing, check_chain() reports that in the next iteration. */
        if (err == ERR_OK && next.sequence == header.sequence + 1) {
            err = recover_sealed(w, next.previous_end_bytes, errmsg);
        }
    }
    return err;
}

static enum err list_segments(const struct wal *w, struct listing *l, struct errmsg *errmsg)
{
    enum err err = list_wal_dir(w, l, errmsg);
    if (err == ERR_OK && l->segments_count == 0) {
        err = err_format(errmsg, ERR_CORRUPT, "%s/wal contains no segments",
                         w->fs->v->path(w->fs->ctx));
    }
    return err;
}

enum err wal_examine(struct wal *w, struct wal_torn *torn, struct errmsg *errmsg)
{
    struct listing l;
    *torn = (struct wal_torn){0};
    /* The watermark is read first, because a running node may advance it. */
    const struct watermark mark = watermark_read(w->fs, w->uuid);
    enum err err = list_segments(w, &l, errmsg);
    if (err == ERR_OK) {
        err = recover_segments(w, &l, &mark, torn, errmsg);
    }
    listing_close(&l);
    return err;
}

enum err wal_recover(struct wal *w, struct errmsg *errmsg)
{
    struct listing l;
    const struct watermark mark = watermark_read(w->fs, w->uuid);
    enum err err = list_segments(w, &l, errmsg);
    if (err == ERR_OK) {
        err = recover_segments(w, &l, &mark, NULL, errmsg);
    }
    for (size_t i = 0; err == ERR_OK && i < l.spares_count; i++) {
        err = wal_adopt_spare(w, l.spares[i], errmsg);
    }
    listing_close(&l);
    return err;
}

/* ---- a new log ------------------------------------------------------------------------------ */

enum err wal_create(struct wal *w, struct errmsg *errmsg)
{
    /* Maintenance prepares the spare that becomes the first segment. */
    bool more = true;
    enum err err = ERR_OK;
    while (err == ERR_OK && more) {
        err = wal_maintenance(w, &more, errmsg);
    }
    if (err != ERR_OK) {
        return err;
    }
    return wal_rotate(w, 0, errmsg);
}

/* Sets *found if there is a valid record header anywhere in the segment. */
static enum err has_records(struct wal *w, uint64_t sequence, bool *found, struct errmsg *errmsg)
{
    char name[SEGMENT_NAME_BYTES];
    struct segment_header header;
    struct file_window window;
    uint64_t bytes, batch, where;
    segment_name(sequence, name);
    enum err err = read_header(w, sequence, &header, &bytes, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = open_window(w, name, FS_READ, &window, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    const struct scan all = {.at = SEGMENT_HEADER_BYTES};
    err = find_later_batch(w, &window, &all, header.salt, &batch, &where);
    window_close(&window);
    *found = batch > 0;
    return err == ERR_OK ? ERR_OK : read_error(w, err, name, errmsg);
}

static enum err remove_listed_files(struct wal *w, const struct listing *l, struct errmsg *errmsg)
{
    for (size_t i = 0; i < l->segments_count + l->spares_count; i++) {
        char name[SEGMENT_NAME_BYTES];
        if (i < l->segments_count) {
            segment_name(l->segments[i], name);
        } else {
            spare_name(l->spares[i - l->segments_count], name);
        }
        enum err err = w->fs->v->remove(w->fs->ctx, name);
        if (err != ERR_OK) {
            return err_format(errmsg, err, "cannot remove %s/%s", w->fs->v->path(w->fs->ctx), name);
        }
    }
    return ERR_OK;
}

enum err wal_discard_unused(struct wal *w, bool *used, struct errmsg *errmsg)
{
    struct listing l;
    *used = false;
    enum err err = list_wal_dir(w, &l, errmsg);
    if (err == ERR_OK && l.segments_count == 1) {
        err = has_records(w, l.segments[0], used, errmsg);
    }
    if (l.segments_count > 1) {
        *used = true;
    }
    if (err == ERR_OK && !*used) {
        err = remove_listed_files(w, &l, errmsg);
    }
    listing_close(&l);
    return err;
}
