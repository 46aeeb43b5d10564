#include "store/snapshot/changes_file.h"

#include <string.h>
#include <xxhash.h>

#include "base/min.h"
#include "store/little_endian.h"
#include "store/store_internal.h"

#define NAME      "snapshot/changes"
#define TEMP_NAME "snapshot/changes.new"

enum {
    STEP_BYTES = 256 << 10, /* as in writer.c */
    SYNC_BYTES = 1 << 20,
    FRAME_HEAD_BYTES = 16, /* Checksum and size of the body that follows. */
    HEADER_BYTES = 32, /* Body of the first frame: magic, cluster ID, last index, piece count. */
};

static const uint8_t magic[8] = {'M', 'K', '-', 'C', 'H', 'G', '\n', 1};

/* ---- Writing --------------------------------------------------------------------------------- */

/* The checksum is seeded with the position of the frame, which detects misplaced data. */
static void add_frame(struct changes_writer *w, struct bytes body)
{
    uint8_t frame[FRAME_HEAD_BYTES];
    const uint64_t at = w->written_bytes + w->unwritten.size;
    put_u64(put_u64(frame, XXH3_64bits_withSeed(body.data, body.size, at)), body.size);
    buffer_add(&w->unwritten, frame, sizeof frame);
    buffer_add_bytes(&w->unwritten, body);
}

void changes_writer_init(struct changes_writer *w, const struct store *s, struct store_pos last,
                         const struct store_changes *changes)
{
    /* This file is optional, so it leaves room for two snapshots and two log segments. */
    const uint64_t reserved_bytes = 2 * s->reserve_bytes + 2 * store_segment_bytes(s);
    *w = (struct changes_writer){
        .fs = s->options.fs, .changes = changes, .reserved_bytes = reserved_bytes};
    uint8_t header[HEADER_BYTES];
    memcpy(header, magic, sizeof magic);
    uint8_t *to = put_u64(header + sizeof magic, s->identity.cluster_id);
    put_u64(put_u64(to, last.index), changes->count);
    add_frame(w, bytes_of(header, sizeof header));
}

static void close_file(struct changes_writer *w)
{
    if (w->file != NULL) {
        w->fs->v->close(w->file);
        w->file = NULL;
    }
}

void changes_writer_close(struct changes_writer *w)
{
    close_file(w);
    buffer_close(&w->unwritten);
    *w = (struct changes_writer){0};
}

/* Creates the temporary file. Returns ERR_NO_SPACE if it would take any of the reserved space. */
static enum err create_file(struct changes_writer *w)
{
    const struct fs_port *fs = w->fs;
    enum err err = fs->v->remove(fs->ctx, TEMP_NAME);
    if (err != ERR_OK && err != ERR_NOT_FOUND) {
        return err;
    }
    uint64_t needed_bytes = w->reserved_bytes;
    for (size_t i = 0; i < w->changes->count; i++) {
        needed_bytes += FRAME_HEAD_BYTES + w->changes->pieces[i].size;
    }
    if (fs->v->free_bytes(fs->ctx) < needed_bytes) {
        return ERR_NO_SPACE;
    }
    return fs->v->open(fs->ctx, TEMP_NAME, FS_WRITE | FS_CREATE | FS_EXCLUSIVE, &w->file);
}

static enum err write_next(struct changes_writer *w)
{
    while (w->unwritten.size < STEP_BYTES && w->next < w->changes->count) {
        add_frame(w, slice_bytes(w->changes->pieces[w->next++]));
    }
    struct bytes chunk = bytes_of(w->unwritten.data, min_u64(w->unwritten.size, STEP_BYTES));
    enum err err = w->fs->v->write(w->file, w->written_bytes, &chunk, 1);
    w->written_bytes += chunk.size;
    w->unsynced_bytes += chunk.size;
    buffer_consume(&w->unwritten, chunk.size);
    return err;
}

static enum err publish(struct changes_writer *w)
{
    close_file(w);
    enum err err = w->fs->v->rename(w->fs->ctx, TEMP_NAME, NAME);
    if (err != ERR_OK) {
        return err;
    }
    return w->fs->v->sync_dir(w->fs->ctx, "snapshot") == ERR_OK ? ERR_OK : ERR_IO;
}

enum err changes_writer_step(struct changes_writer *w, bool *complete, struct errmsg *errmsg)
{
    const struct fs_port *fs = w->fs;
    const bool all_written = w->next == w->changes->count && w->unwritten.size == 0;
    enum err err;
    *complete = false;
    if (w->file == NULL) {
        err = create_file(w);
    } else if (w->unsynced_bytes >= SYNC_BYTES || (all_written && w->unsynced_bytes > 0)) {
        err = fs->v->sync(w->file);
        w->unsynced_bytes = 0;
    } else if (all_written) {
        err = publish(w);
        *complete = err == ERR_OK;
    } else {
        err = write_next(w);
    }
    if (err == ERR_OK) {
        return ERR_OK;
    }
    if (err != ERR_IO) {
        /* The save continues without this file. Its snapshot will make the previous file useless,
         * and may need the space. */
        fs->v->remove(fs->ctx, NAME);
    }
    return err_format(errmsg, err, "cannot write %s/" TEMP_NAME ": %s", fs->v->path(fs->ctx),
                      err_message(err));
}

void changes_writer_discard(struct changes_writer *w)
{
    close_file(w);
    w->fs->v->remove(w->fs->ctx, TEMP_NAME); /* If this fails, the next startup removes the file. */
}

/* ---- Reading --------------------------------------------------------------------------------- */

/* Reads the frame at *at and advances *at. */
static enum err read_frame(struct file_window *window, uint64_t *at, struct bytes *body)
{
    const uint8_t *data;
    uint64_t check, size;
    enum err err = window_peek(window, *at, FRAME_HEAD_BYTES, &data);
    if (err != ERR_OK) {
        return err;
    }
    if (data == NULL) {
        return ERR_CORRUPT;
    }
    get_u64(get_u64(data, &check), &size);
    if (size > STORE_ENTRY_BYTES_MAX) {
        return ERR_CORRUPT;
    }
    err = window_peek(window, *at + FRAME_HEAD_BYTES, size, &data);
    if (err != ERR_OK) {
        return err;
    }
    if (data == NULL || check != XXH3_64bits_withSeed(data, size, *at)) {
        return ERR_CORRUPT;
    }
    *body = bytes_of(data, size);
    *at += FRAME_HEAD_BYTES + size;
    return ERR_OK;
}

/* Checks the body of the first frame, and sets *count to the number of pieces. Returns
 * ERR_NOT_FOUND if the file is from another cluster or is older than the current snapshot. */
static enum err read_header(const struct store *s, struct bytes header, uint64_t *count)
{
    uint64_t cluster_id, last_index;
    if (header.size != HEADER_BYTES || memcmp(header.data, magic, sizeof magic) != 0) {
        return ERR_VERSION;
    }
    get_u64(get_u64(get_u64(header.data + sizeof magic, &cluster_id), &last_index), count);
    /* A recovery changes the cluster ID, and a snapshot can be saved without this file. */
    bool is_stale =
        cluster_id != s->identity.cluster_id || last_index < store_snapshot(s)->last.index;
    return is_stale ? ERR_NOT_FOUND : ERR_OK;
}

enum err store_read_changes(struct store *s, enum err (*piece)(void *ctx, struct bytes piece),
                            void *ctx, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    struct file_window window;
    struct bytes body = {0};
    uint64_t at = 0, count = 0;
    enum err err = window_open(&window, fs, NAME, FS_READ);
    if (err != ERR_OK) {
        goto done;
    }
    err = read_frame(&window, &at, &body);
    if (err != ERR_OK) {
        goto done;
    }
    err = read_header(s, body, &count);
    for (uint64_t i = 0; i < count && err == ERR_OK; i++) {
        err = read_frame(&window, &at, &body);
        if (err == ERR_OK) {
            err = piece(ctx, body);
        }
    }
done:
    window_close(&window);
    return err == ERR_OK ? ERR_OK
                         : err_format(errmsg, err, "cannot read %s/" NAME ": %s",
                                      fs->v->path(fs->ctx), err_message(err));
}
