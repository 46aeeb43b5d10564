#include "store/snapshot/writer.h"

#include "base/assert.h"

enum {
    /* Maximum bytes written per step. */
    STEP_BYTES = 256 << 10,
    /* Sync interval. A single final sync of a large snapshot could block log writes for seconds. */
    SYNC_BYTES = 1 << 20,
};

void snapshot_writer_init(struct snapshot_writer *w, const struct fs_port *fs, uint64_t cluster_id,
                          struct store_pos last, struct bytes meta,
                          const struct state_snapshot *root)
{
    ASSERT(last.index > 0);
    ASSERT(last.term > 0);
    ASSERT(meta.size <= STORE_META_BYTES_MAX);
    *w = (struct snapshot_writer){.fs = fs, .root = root, .meta = slice_copy(meta)};
    w->header = (struct snapshot_header){.cluster_id = cluster_id,
                                         .last = last,
                                         .pairs = state_snapshot_count(root),
                                         .hash = state_snapshot_hash(root),
                                         .content_bytes = state_snapshot_bytes(root)};
}

static void close_file(struct snapshot_writer *w)
{
    if (w->file != NULL) {
        w->fs->v->close(w->file);
        w->file = NULL;
    }
}

void snapshot_writer_close(struct snapshot_writer *w)
{
    close_file(w);
    buffer_close(&w->staged);
    slice_close(&w->meta);
    XXH3_freeState(w->check);
    *w = (struct snapshot_writer){0};
}

static enum err write_error(const struct snapshot_writer *w, enum err err, struct errmsg *errmsg)
{
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_temp_name(w->header.last, name);
    const char *path = w->fs->v->path(w->fs->ctx);
    if (err == ERR_NO_SPACE) {
        return err_format(errmsg, err, "no space left for a snapshot (%s/%s)", path, name);
    }
    if (err == ERR_NOT_FOUND) {
        return err_format(errmsg, err, "cannot write %s/%s: the directory is missing", path, name);
    }
    if (err_is_transient(err)) {
        return err_format(errmsg, err, "temporarily unable to write snapshot %s/%s: %s", path, name,
                          err_message(err));
    }
    return err_format(errmsg, ERR_IO, "cannot write %s/%s; check the disk", path, name);
}

/* ---- Staging --------------------------------------------------------------------------------- */

static void count_staged(struct snapshot_writer *w, size_t checked)
{
    XXH3_64bits_update(w->check, w->staged.data, checked);
    w->at += w->staged.size;
    w->staged_written = 0;
}

static void stage_header(struct snapshot_writer *w)
{
    uint8_t header[SNAPSHOT_HEADER_BYTES];
    snapshot_header_encode(&w->header, slice_bytes(w->meta), header);
    buffer_clear(&w->staged);
    buffer_add(&w->staged, header, sizeof header);
    buffer_add_bytes(&w->staged, slice_bytes(w->meta));
    count_staged(w, w->staged.size);
}

static void stage_block(struct snapshot_writer *w)
{
    uint32_t pairs = 0;
    snapshot_block_begin(&w->staged);
    while (w->more && snapshot_block_add(&w->staged, w->cursor.key, w->cursor.value)) {
        pairs++;
        w->more = state_next(&w->cursor);
    }
    snapshot_block_finish(&w->staged, pairs);
    count_staged(w, w->staged.size);
}

static void stage_footer(struct snapshot_writer *w)
{
    enum { CHECK_BYTES = 8 };
    uint8_t footer[SNAPSHOT_FOOTER_BYTES];
    snapshot_footer_encode(w->at + SNAPSHOT_FOOTER_BYTES, footer);
    buffer_clear(&w->staged);
    buffer_add(&w->staged, footer, sizeof footer);
    count_staged(w, sizeof footer - CHECK_BYTES);
    snapshot_footer_seal(XXH3_64bits_digest(w->check),
                         w->staged.data + sizeof footer - CHECK_BYTES);
    w->sealed = true;
}

/* ---- steps ---------------------------------------------------------------------------------- */

static enum err create_file(struct snapshot_writer *w)
{
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_temp_name(w->header.last, name);
    /* Do not reuse a leftover file, because its contents are undefined after a failed sync. */
    enum err err = w->fs->v->remove(w->fs->ctx, name);
    if (err == ERR_OK || err == ERR_NOT_FOUND) {
        err = w->fs->v->open(w->fs->ctx, name, FS_WRITE | FS_CREATE | FS_EXCLUSIVE, &w->file);
    }
    if (err != ERR_OK) {
        return err;
    }
    w->check = XXH3_createState();
    ASSERT(w->check != NULL);
    XXH3_64bits_reset(w->check);
    w->more = state_seek_snapshot(&w->cursor, w->root, (struct bytes){0});
    stage_header(w);
    return ERR_OK;
}

static enum err write_staged(struct snapshot_writer *w)
{
    size_t left = w->staged.size - w->staged_written;
    struct bytes chunk =
        bytes_of(w->staged.data + w->staged_written, left < STEP_BYTES ? left : STEP_BYTES);
    enum err err = w->fs->v->write(w->file, w->at - left, &chunk, 1);
    w->staged_written += chunk.size;
    w->unsynced += chunk.size;
    return err;
}

enum err snapshot_writer_step(struct snapshot_writer *w, bool *complete, struct errmsg *errmsg)
{
    enum err err = ERR_OK;
    *complete = false;
    bool all_written = w->staged_written == w->staged.size;
    if (w->file == NULL) {
        err = create_file(w);
    } else if (w->unsynced >= SYNC_BYTES || (all_written && w->sealed)) {
        err = w->fs->v->sync(w->file);
        w->unsynced = 0;
        *complete = err == ERR_OK && all_written && w->sealed;
    } else {
        if (all_written && w->more) {
            stage_block(w);
        } else if (all_written) {
            stage_footer(w);
        }
        err = write_staged(w);
    }
    if (*complete) {
        close_file(w);
    }
    return err == ERR_OK ? ERR_OK : write_error(w, err, errmsg);
}

enum err snapshot_writer_publish(struct snapshot_writer *w, struct errmsg *errmsg)
{
    char new_name[SNAPSHOT_NAME_BYTES], name[SNAPSHOT_NAME_BYTES];
    snapshot_temp_name(w->header.last, new_name);
    snapshot_name(w->header.last, name);
    enum err err = w->fs->v->rename(w->fs->ctx, new_name, name);
    if (err == ERR_OK && w->fs->v->sync_dir(w->fs->ctx, "snapshot") != ERR_OK) {
        err = ERR_IO;
    }
    return err == ERR_OK ? ERR_OK : write_error(w, err, errmsg);
}

void snapshot_writer_discard(struct snapshot_writer *w)
{
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_temp_name(w->header.last, name);
    close_file(w);
    /* If this fails, the next startup removes the file. */
    w->fs->v->remove(w->fs->ctx, name);
}
