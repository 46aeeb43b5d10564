/* Segment rotation and recycling.
 *
 * New segments are made from spare files. A spare is preallocated so that writes cannot run out of
 * space. It is also zero-filled while the disk is idle, because the first write to an unwritten
 * extent updates file system metadata and makes a sync about 50% slower. Obsolete segments become
 * spares without being cleared.
 *
 * The header is synced before the rename, so a segment file without a valid header is corrupt. */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "store/wal.h"

enum { ZERO_CHUNK_BYTES = 256 << 10 };

static enum err spare_error(const struct wal *w, enum err err, const char *operation,
                            uint64_t number, struct errmsg *errmsg)
{
    char name[SEGMENT_NAME_BYTES];
    spare_name(number, name);
    if (err == ERR_NO_SPACE) {
        return err_format(errmsg, err, "no space left for a log segment (%s/%s)",
                          w->fs->v->path(w->fs->ctx), name);
    }
    if (err_is_transient(err)) {
        return err_format(errmsg, err, "%s %s/%s failed: out of file descriptors or memory",
                          operation, w->fs->v->path(w->fs->ctx), name);
    }
    return err_format(errmsg, err, "%s %s/%s failed: check the disk", operation,
                      w->fs->v->path(w->fs->ctx), name);
}

/* Creates and preallocates a spare without zero-filling it. */
static enum err create_spare(struct wal *w, uint64_t number, uint64_t size, struct errmsg *errmsg)
{
    char name[SEGMENT_NAME_BYTES];
    spare_name(number, name);
    struct fs_file *file;
    enum err err = w->fs->v->open(w->fs->ctx, name, FS_WRITE | FS_CREATE, &file);
    if (err != ERR_OK) {
        return spare_error(w, err, "creating", number, errmsg);
    }
    err = w->fs->v->allocate(file, size);
    w->fs->v->close(file);
    if (err != ERR_OK) {
        spare_error(w, err, "allocating", number, errmsg);
        w->fs->v->remove(w->fs->ctx, name);
    }
    return err;
}

/* Opens a spare. Its contents do not matter, so a spare that was deleted or truncated is
 * restored. */
static enum err open_spare(struct wal *w, const char *name, struct fs_file **file)
{
    enum err err = w->fs->v->open(w->fs->ctx, name, FS_WRITE | FS_CREATE, file);
    if (err != ERR_OK) {
        return err;
    }
    uint64_t size_bytes;
    err = w->fs->v->size(*file, &size_bytes);
    if (err == ERR_OK && size_bytes < w->segment_bytes) {
        err = w->fs->v->allocate(*file, w->segment_bytes);
    }
    if (err != ERR_OK) {
        w->fs->v->close(*file);
    }
    return err;
}

static enum err zero_next_chunk(struct wal *w, struct wal_spare *spare, struct errmsg *errmsg)
{
    static const uint8_t zeroes[ZERO_CHUNK_BYTES];
    char name[SEGMENT_NAME_BYTES];
    spare_name(spare->number, name);
    struct fs_file *file;
    enum err err = open_spare(w, name, &file);
    if (err != ERR_OK) {
        return spare_error(w, err, "opening", spare->number, errmsg);
    }
    uint64_t left = w->segment_bytes - spare->zeroed_bytes;
    struct bytes chunk = bytes_of(zeroes, left < sizeof zeroes ? (size_t)left : sizeof zeroes);
    err = w->fs->v->write(file, spare->zeroed_bytes, &chunk, 1);
    if (err == ERR_OK && w->fs->v->sync(file) != ERR_OK) {
        err = ERR_IO;
    }
    w->fs->v->close(file);
    if (err != ERR_OK) {
        return spare_error(w, err, "writing", spare->number, errmsg);
    }
    spare->zeroed_bytes += chunk.size;
    return ERR_OK;
}

/* ---- Rotation -------------------------------------------------------------------------------- */

/* Fills in the header of the next segment from the current state of the log. */
static void fill_header(struct wal *w, struct segment_header *header)
{
    *header = (struct segment_header){.sequence = w->first_sequence,
                                      .first_batch = w->batch + 1,
                                      .term = w->term,
                                      .vote = w->vote,
                                      .last = w->last,
                                      .base = w->base};
    memcpy(header->uuid, w->uuid, STORE_UUID_BYTES);
    /* The salt 0 is reserved to mean that a salt is absent or unknown. */
    do {
        header->salt = entropy_u64(w->entropy);
    } while (header->salt == 0);
    if (w->segments_count > 0) {
        const struct wal_segment *previous = wal_active(w);
        header->sequence = previous->header.sequence + 1;
        header->previous_salt = previous->header.salt;
        header->previous_end_bytes = previous->end_bytes;
    }
}

/* Writes the header to a spare and durably renames it to a segment. On success, *file is open. A
 * failed sync is reported as ERR_IO, whatever its cause, so that it is never retried. */
static enum err activate_spare(struct wal *w, const char *name, const struct segment_header *header,
                               struct fs_file **file)
{
    uint8_t page[SEGMENT_HEADER_BYTES];
    char new_name[SEGMENT_NAME_BYTES];
    segment_header_encode(header, page);
    segment_name(header->sequence, new_name);
    enum err err = open_spare(w, name, file);
    if (err != ERR_OK) {
        return err;
    }
    struct bytes chunk = bytes_of(page, sizeof page);
    err = w->fs->v->write(*file, 0, &chunk, 1);
    if (err == ERR_OK && w->fs->v->sync(*file) != ERR_OK) {
        err = ERR_IO;
    }
    if (err == ERR_OK) {
        err = w->fs->v->rename(w->fs->ctx, name, new_name);
    }
    if (err == ERR_OK && w->fs->v->sync_dir(w->fs->ctx, "wal") != ERR_OK) {
        err = ERR_IO;
    }
    if (err != ERR_OK) {
        w->fs->v->close(*file);
    }
    return err;
}

/* Makes a new segment the active one, and takes ownership of its file. */
static void add_segment(struct wal *w, const struct segment_header *header, struct fs_file *file,
                        uint64_t size_bytes)
{
    w->segments = alloc_resize(w->segments, w->segments_count + 1, sizeof *w->segments);
    w->segments[w->segments_count++] = (struct wal_segment){
        .header = *header, .size_bytes = size_bytes, .end_bytes = SEGMENT_HEADER_BYTES};
    if (w->file != NULL) {
        w->fs->v->close(w->file);
    }
    w->file = file;
}

enum err wal_rotate(struct wal *w, uint64_t bytes, struct errmsg *errmsg)
{
    /* A write is never split, so a write that exceeds a segment gets its own, larger file. */
    uint64_t size = SEGMENT_HEADER_BYTES + bytes;
    bool fits = size <= w->segment_bytes;
    bool use_spare = fits && w->spares_count > 0;
    uint64_t number = use_spare ? w->spares[0].number : w->spare_number;
    size = fits ? w->segment_bytes : size;
    enum err err = use_spare ? ERR_OK : create_spare(w, number, size, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    char name[SEGMENT_NAME_BYTES];
    struct segment_header header;
    struct fs_file *file;
    spare_name(number, name);
    fill_header(w, &header);
    err = activate_spare(w, name, &header, &file);
    if (err != ERR_OK) {
        return spare_error(w, err, "initializing a segment in", number, errmsg);
    }
    if (use_spare) {
        w->spares_count--;
        memmove(w->spares, w->spares + 1, w->spares_count * sizeof *w->spares);
    } else {
        w->spare_number++;
    }
    add_segment(w, &header, file, size);
    return ERR_OK;
}

/* ---- Background maintenance ------------------------------------------------------------------ */

/* Returns true if the oldest segment has no live entries. The term, vote and base are preserved in
 * the next segment's header. */
static bool oldest_is_obsolete(const struct wal *w)
{
    if (w->segments_count < 2) {
        return false;
    }
    const struct wal_segment *oldest = &w->segments[0];
    return oldest->count == 0 || oldest->first_index + oldest->count - 1 <= w->base.index;
}

/* Recycles or removes the oldest segment. Each removal is synced so that a crash cannot leave a
 * gap. */
static enum err retire_oldest(struct wal *w, struct errmsg *errmsg)
{
    struct wal_segment *oldest = &w->segments[0];
    char name[SEGMENT_NAME_BYTES], new_name[SEGMENT_NAME_BYTES];
    segment_name(oldest->header.sequence, name);
    /* Only a file of the standard size that is not suspected of damage can serve as a spare. */
    bool keep = oldest->size_bytes == w->segment_bytes && w->spares_count < WAL_SPARES_MAX &&
                oldest->header.sequence > w->condemned_sequence;
    enum err err;
    if (keep) {
        spare_name(w->spare_number, new_name);
        err = w->fs->v->rename(w->fs->ctx, name, new_name);
    } else {
        err = w->fs->v->remove(w->fs->ctx, name);
    }
    if (err == ERR_NOT_FOUND) { /* Someone else has deleted the file. */
        keep = false;
        err = ERR_OK;
    }
    if (err == ERR_OK && w->fs->v->sync_dir(w->fs->ctx, "wal") != ERR_OK) {
        err = ERR_IO;
    }
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot remove old segment %s/%s; check the disk",
                          w->fs->v->path(w->fs->ctx), name);
    }
    if (keep) {
        /* The file has been in use, so it is not zero-filled again. */
        w->spares[w->spares_count++] =
            (struct wal_spare){.number = w->spare_number++, .zeroed_bytes = w->segment_bytes};
    }
    free(oldest->offsets);
    w->segments_count--;
    memmove(w->segments, w->segments + 1, w->segments_count * sizeof *w->segments);
    return ERR_OK;
}

static struct wal_spare *spare_to_zero(struct wal *w)
{
    for (size_t i = 0; i < w->spares_count; i++) {
        if (w->spares[i].zeroed_bytes < w->segment_bytes) {
            return &w->spares[i];
        }
    }
    return NULL;
}

static bool is_compaction_pending(const struct wal *w)
{
    return w->compaction.index > w->base.index;
}

static bool is_active_condemned(struct wal *w)
{
    return w->segments_count > 0 && wal_active(w)->header.sequence <= w->condemned_sequence;
}

static enum err record_compaction(struct wal *w, struct errmsg *errmsg)
{
    size_t done;
    uint64_t bytes;
    return wal_append(w, &(struct wal_write){.base = w->compaction}, 1, &done, &bytes, errmsg);
}

/* Creates a spare, unless it would take the space that is reserved for the next snapshot. */
static enum err add_spare(struct wal *w, struct errmsg *errmsg)
{
    if (w->reserve_bytes > 0 &&
        w->fs->v->free_bytes(w->fs->ctx) < w->segment_bytes + w->reserve_bytes) {
        return err_format(errmsg, ERR_NO_SPACE,
                          "no space left in %s for a log segment and the next snapshot",
                          w->fs->v->path(w->fs->ctx));
    }
    enum err err = create_spare(w, w->spare_number, w->segment_bytes, errmsg);
    if (err == ERR_OK) {
        w->spares[w->spares_count++] = (struct wal_spare){.number = w->spare_number++};
    }
    return err;
}

enum wal_maintenance wal_maintenance_needed(struct wal *w)
{
    if (oldest_is_obsolete(w) || is_compaction_pending(w) || is_active_condemned(w) ||
        w->spares_count == 0) {
        return WAL_MAINTENANCE_NOW;
    }
    return spare_to_zero(w) != NULL ? WAL_MAINTENANCE_LATER : WAL_MAINTENANCE_NONE;
}

enum err wal_maintenance(struct wal *w, bool *more, struct errmsg *errmsg)
{
    enum err err = ERR_OK;
    *more = false;
    /* The steps that free space come before the steps that need it. */
    if (oldest_is_obsolete(w)) {
        err = retire_oldest(w, errmsg);
    } else if (is_compaction_pending(w)) {
        err = record_compaction(w, errmsg);
    } else if (w->spares_count == 0) {
        err = add_spare(w, errmsg);
    } else if (is_active_condemned(w)) {
        err = wal_rotate(w, 0, errmsg);
    } else if (spare_to_zero(w) != NULL) {
        struct wal_spare *spare = spare_to_zero(w);
        err = zero_next_chunk(w, spare, errmsg);
        if (err == ERR_NO_SPACE) {
            /* Running out of space in a preallocated file means that the file system does not
             * overwrite in place, so zero-filling has no benefit. */
            spare->zeroed_bytes = w->segment_bytes;
            err = ERR_OK;
        }
    }
    *more = err == ERR_OK && wal_maintenance_needed(w) != WAL_MAINTENANCE_NONE;
    return err;
}

enum err wal_adopt_spare(struct wal *w, uint64_t number, struct errmsg *errmsg)
{
    char name[SEGMENT_NAME_BYTES];
    spare_name(number, name);
    w->spare_number = number >= w->spare_number ? number + 1 : w->spare_number;
    struct fs_file *file;
    enum err err = w->fs->v->open(w->fs->ctx, name, FS_WRITE, &file);
    if (err != ERR_OK) {
        return spare_error(w, err, "opening", number, errmsg);
    }
    uint64_t size;
    err = w->fs->v->size(file, &size);
    bool keep = err == ERR_OK && size == w->segment_bytes && w->spares_count < WAL_SPARES_MAX &&
                w->fs->v->allocate(file, size) == ERR_OK;
    w->fs->v->close(file);
    if (keep) {
        /* The spare may be only partly zeroed, which affects only performance. */
        w->spares[w->spares_count++] =
            (struct wal_spare){.number = number, .zeroed_bytes = w->segment_bytes};
        return ERR_OK;
    }
    err = w->fs->v->remove(w->fs->ctx, name);
    return err == ERR_OK ? ERR_OK : spare_error(w, err, "removing", number, errmsg);
}
