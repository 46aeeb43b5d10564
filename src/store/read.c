/* Reads and verifies the log. When reading, `at` is the position of an entry in its segment's
 * offsets. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "store/wal.h"
#include "store/window.h"

/* A step of this size usually needs only one read of the window. */
enum { VERIFY_STEP_BYTES = 896 << 10 };

static enum err corruption_error(const struct wal *w, const char *name, uint64_t offset,
                                 struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_CORRUPT, "%s/%s is corrupt at byte %llu",
                      w->fs->v->path(w->fs->ctx), name, (unsigned long long)offset);
}

static enum err access_error(const struct wal *w, enum err err, const char *name,
                             struct errmsg *errmsg)
{
    const char *path = w->fs->v->path(w->fs->ctx);
    if (err == ERR_NOT_FOUND) { /* To callers, that code would mean "compacted". */
        return err_format(errmsg, ERR_CORRUPT, "%s/%s is missing", path, name);
    }
    return err_format(errmsg, err, "cannot read %s/%s; check the disk", path, name);
}

/* Reads exactly size bytes. */
static enum err read_exact(const struct wal *w, struct fs_file *file, const char *name,
                           uint64_t offset, void *out, size_t size, struct errmsg *errmsg)
{
    size_t got;
    enum err err = w->fs->v->read(file, offset, out, size, &got);
    if (err != ERR_OK) {
        return access_error(w, err, name, errmsg);
    }
    return got == size ? ERR_OK : corruption_error(w, name, offset + got, errmsg);
}

/* Returns an upper bound on the end offset of the entries [at, at + count). Other records may
 * follow them. */
static uint64_t range_end(const struct wal_segment *s, size_t at, size_t count)
{
    return at + count < s->count ? s->offsets[at + count] : s->end_bytes;
}

/* Returns the number of entries to read, which is at least one. */
static uint32_t count_entries_to_read(const struct wal_segment *s, size_t at, uint64_t wanted,
                                      size_t bytes_max)
{
    uint64_t limit = s->count - at < wanted ? s->count - at : wanted;
    uint64_t count = 1;
    while (count < limit && range_end(s, at, (size_t)count + 1) - s->offsets[at] <= bytes_max) {
        count++;
    }
    return (uint32_t)count;
}

/* Computes how many bytes to read. The range can include the records of entries that were later
 * truncated. For several entries, count_entries_to_read() has limited its size. A single entry has
 * no such limit, so its exact size is taken from its header. */
static enum err compute_read_size(const struct wal *w, const struct wal_segment *s,
                                  struct fs_file *file, const char *name, size_t at, uint32_t count,
                                  uint64_t *bytes, struct errmsg *errmsg)
{
    *bytes = range_end(s, at, count) - s->offsets[at];
    if (count > 1) {
        return ERR_OK;
    }
    uint8_t header[RECORD_HEADER_BYTES];
    struct segment_record r;
    enum err err = read_exact(w, file, name, s->offsets[at], header, sizeof header, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    if (!record_decode(s->header.salt, header, &r) || record_bytes(r.body_bytes) > *bytes) {
        return corruption_error(w, name, s->offsets[at], errmsg);
    }
    *bytes = record_bytes(r.body_bytes);
    return ERR_OK;
}

/* Verifies and extracts the entries from a block that starts at the first entry. */
static enum err extract_entries(const struct wal *w, const struct wal_segment *s, const char *name,
                                size_t at, uint32_t count, struct blob *block,
                                struct store_entry *entries, struct errmsg *errmsg)
{
    for (uint32_t i = 0; i < count; i++) {
        uint64_t offset = s->offsets[at + i] - s->offsets[at];
        uint64_t body = offset + RECORD_HEADER_BYTES;
        struct segment_record r;
        const bool has_expected_header =
            body <= block->size && record_decode(s->header.salt, block->data + offset, &r) &&
            r.kind == RECORD_ENTRY && r.index == s->first_index + at + i;
        if (!has_expected_header || r.body_bytes > block->size - body ||
            !record_body_matches(s->header.salt, &r, block->data + body)) {
            return corruption_error(w, name, s->offsets[at + i], errmsg);
        }
        entries[i] = (struct store_entry){.term = r.term,
                                          .body = slice_of(block, (size_t)body, r.body_bytes)};
    }
    return ERR_OK;
}

static enum err read_segment(const struct wal *w, const struct wal_segment *s, const char *name,
                             struct fs_file *file, size_t at, uint32_t count,
                             struct store_entry *entries, struct errmsg *errmsg)
{
    uint64_t bytes;
    enum err err = compute_read_size(w, s, file, name, at, count, &bytes, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    struct blob *block = blob_new((size_t)bytes);
    err = read_exact(w, file, name, s->offsets[at], block->data, block->size, errmsg);
    if (err == ERR_OK) {
        err = extract_entries(w, s, name, at, count, block, entries, errmsg);
    }
    blob_unref(block);
    return err;
}

enum err wal_read(const struct wal *w, uint64_t lo, uint64_t hi, size_t bytes_max,
                  struct store_entry **entries, uint32_t *count, struct errmsg *errmsg)
{
    *entries = NULL;
    *count = 0;
    if (lo <= w->base.index) {
        return err_format(errmsg, ERR_NOT_FOUND, "entry %llu was compacted",
                          (unsigned long long)lo);
    }
    if (lo > w->last.index || lo >= hi) {
        return ERR_OK;
    }
    const struct wal_segment *s = wal_index_find(w, lo);
    ASSERT(s != NULL);
    char name[SEGMENT_NAME_BYTES];
    segment_name(s->header.sequence, name);
    struct fs_file *file;
    enum err err = w->fs->v->open(w->fs->ctx, name, FS_READ, &file);
    if (err != ERR_OK) {
        return access_error(w, err, name, errmsg);
    }
    size_t at = (size_t)(lo - s->first_index);
    uint32_t found = count_entries_to_read(s, at, hi - lo, bytes_max);
    *entries = alloc_zeroed(found, sizeof **entries);
    err = read_segment(w, s, name, file, at, found, *entries, errmsg);
    w->fs->v->close(file);
    *count = found;
    if (err != ERR_OK) {
        for (uint32_t i = 0; i < found; i++) {
            slice_close(&(*entries)[i].body);
        }
        free(*entries);
        *entries = NULL;
        *count = 0;
    }
    return err;
}

/* ---- Verification ---------------------------------------------------------------------------- */

/* Opens a segment and checks its size. The caller must close the window, even on failure. */
static enum err open_segment(const struct wal *w, const struct wal_segment *s, const char *name,
                             struct file_window *window, struct errmsg *errmsg)
{
    enum err err = window_open(window, w->fs, name, FS_READ | FS_UNCACHED);
    if (err != ERR_OK) {
        return access_error(w, err, name, errmsg);
    }
    if (window->file_bytes < s->size_bytes) {
        return err_format(errmsg, ERR_CORRUPT, "%s/%s is truncated", w->fs->v->path(w->fs->ctx),
                          name);
    }
    /* An uncached read evicts the pages that it covers. Pages that later writes will fill must stay
     * cached, so the window ends with the records. */
    window->file_bytes = s->end_bytes;
    return ERR_OK;
}

/* Verifies the record at the byte offset *at, or the segment header if *at is 0. Advances *at if it
 * is valid. */
static enum err verify_next(const struct wal_segment *s, struct file_window *window, uint64_t *at,
                            bool *valid)
{
    if (*at > 0) {
        struct segment_record r;
        enum err err = window_record(window, s->header.salt, *at, &r, valid);
        if (*valid) {
            *at += record_bytes(r.body_bytes);
        }
        return err;
    }
    uint8_t expected[SEGMENT_HEADER_BYTES];
    const uint8_t *found;
    segment_header_encode(&s->header, expected);
    enum err err = window_peek(window, 0, sizeof expected, &found);
    *valid = found != NULL && memcmp(found, expected, sizeof expected) == 0;
    if (*valid) {
        *at += sizeof expected;
    }
    return err;
}

enum err wal_verify(const struct wal *w, struct wal_cursor *cursor, uint64_t *bytes, bool *is_end,
                    struct errmsg *errmsg)
{
    const uint64_t first = w->segments[0].header.sequence;
    if (cursor->sequence < first) {
        *cursor = (struct wal_cursor){.sequence = first};
    }
    ASSERT(cursor->sequence - first < w->segments_count);
    const struct wal_segment *s = &w->segments[cursor->sequence - first];
    const uint64_t start = cursor->offset_bytes;
    const uint64_t limit = min_u64(s->end_bytes, start + VERIFY_STEP_BYTES);
    char name[SEGMENT_NAME_BYTES];
    struct file_window window;
    segment_name(cursor->sequence, name);
    enum err err = open_segment(w, s, name, &window, errmsg);
    while (err == ERR_OK && cursor->offset_bytes < limit) {
        bool valid;
        err = verify_next(s, &window, &cursor->offset_bytes, &valid);
        if (err != ERR_OK) {
            err = access_error(w, err, name, errmsg);
        } else if (!valid) {
            err = corruption_error(w, name, cursor->offset_bytes, errmsg);
        }
    }
    window_close(&window);
    *bytes = cursor->offset_bytes - start;
    *is_end = cursor->offset_bytes == s->end_bytes;
    return err;
}

enum err wal_check_active(struct wal *w, struct errmsg *errmsg)
{
    char name[SEGMENT_NAME_BYTES];
    struct file_window window;
    segment_name(wal_active(w)->header.sequence, name);
    enum err err = open_segment(w, wal_active(w), name, &window, errmsg);
    window_close(&window);
    return err;
}
