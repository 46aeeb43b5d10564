#include "store/snapshot/writer.h"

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
    *w = (struct snapshot_writer){.fs = fs};
    snapshot_encoder_init(&w->encoder, cluster_id, last, meta, root);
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
    snapshot_encoder_close(&w->encoder);
    *w = (struct snapshot_writer){0};
}

/* Describes an error, and converts it to ERR_IO unless the store can survive it. */
static enum err write_error(const struct snapshot_writer *w, enum err err, struct errmsg *errmsg)
{
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_temp_name(w->encoder.header.last, name);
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

static enum err create_file(struct snapshot_writer *w)
{
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_temp_name(w->encoder.header.last, name);
    /* Do not reuse a leftover file, because its contents are undefined after a failed sync. */
    enum err err = w->fs->v->remove(w->fs->ctx, name);
    if (err == ERR_OK || err == ERR_NOT_FOUND) {
        err = w->fs->v->open(w->fs->ctx, name, FS_WRITE | FS_CREATE | FS_EXCLUSIVE, &w->file);
    }
    return err;
}

/* Writes up to STEP_BYTES of the encoder's piece. If that piece is done, encodes the next one
 * first. */
static enum err write_next(struct snapshot_writer *w)
{
    struct snapshot_encoder *e = &w->encoder;
    if (w->written_bytes == e->end_bytes) {
        snapshot_encoder_next(e);
    }
    size_t left = (size_t)(e->end_bytes - w->written_bytes);
    struct bytes chunk =
        bytes_of(e->piece.data + e->piece.size - left, left < STEP_BYTES ? left : STEP_BYTES);
    enum err err = w->fs->v->write(w->file, w->written_bytes, &chunk, 1);
    w->written_bytes += chunk.size;
    w->unsynced_bytes += chunk.size;
    return err;
}

static bool has_written_all(const struct snapshot_writer *w)
{
    return w->encoder.is_complete && w->written_bytes == w->encoder.end_bytes;
}

enum err snapshot_writer_extend(struct snapshot_writer *w, uint64_t goal_bytes,
                                struct errmsg *errmsg)
{
    enum err err = ERR_OK;
    while (err == ERR_OK && w->written_bytes < goal_bytes && !has_written_all(w)) {
        err = write_next(w);
    }
    return err == ERR_OK ? ERR_OK : write_error(w, err, errmsg);
}

enum err snapshot_writer_step(struct snapshot_writer *w, bool *complete, struct errmsg *errmsg)
{
    enum err err = ERR_OK;
    *complete = false;
    bool all_written = has_written_all(w);
    if (w->file == NULL) {
        err = create_file(w);
    } else if (w->unsynced_bytes >= SYNC_BYTES || all_written) {
        err = w->fs->v->sync(w->file);
        w->unsynced_bytes = 0;
        *complete = err == ERR_OK && all_written;
    } else {
        err = write_next(w);
    }
    if (*complete) {
        close_file(w);
    }
    return err == ERR_OK ? ERR_OK : write_error(w, err, errmsg);
}

enum err snapshot_writer_publish(struct snapshot_writer *w, struct errmsg *errmsg)
{
    char new_name[SNAPSHOT_NAME_BYTES], name[SNAPSHOT_NAME_BYTES];
    snapshot_temp_name(w->encoder.header.last, new_name);
    snapshot_name(w->encoder.header.last, name);
    enum err err = w->fs->v->rename(w->fs->ctx, new_name, name);
    if (err == ERR_OK && w->fs->v->sync_dir(w->fs->ctx, "snapshot") != ERR_OK) {
        err = ERR_IO;
    }
    return err == ERR_OK ? ERR_OK : write_error(w, err, errmsg);
}

void snapshot_writer_discard(struct snapshot_writer *w)
{
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_temp_name(w->encoder.header.last, name);
    close_file(w);
    /* If this fails, the next startup removes the file. */
    w->fs->v->remove(w->fs->ctx, name);
}
