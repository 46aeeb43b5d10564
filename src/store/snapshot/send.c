/* Reads snapshot chunks for sending to another node. */
#include <stddef.h>

#include "base/assert.h"
#include "store/store_internal.h"

static struct store_read_chunk *request_from_job(struct executor_job *job)
{
    return (struct store_read_chunk *)((char *)job - offsetof(struct store_read_chunk, job));
}

/* Reads the requested range, and sets chunk->bytes and chunk->end, or chunk->errmsg. */
static enum err read_chunk(struct store_read_chunk *chunk, struct fs_file *file, const char *name)
{
    const struct fs_port *fs = chunk->store->options.fs;
    uint64_t left = chunk->held->bytes - chunk->offset_bytes;
    size_t size = left < chunk->bytes_max ? (size_t)left : chunk->bytes_max;
    struct blob *block = blob_new(size);
    size_t got;
    enum err err = fs->v->read(file, chunk->offset_bytes, block->data, size, &got);
    if (err != ERR_OK) {
        err_format(&chunk->errmsg, err, "cannot read %s/%s; check the disk", fs->v->path(fs->ctx),
                   name);
    } else if (got < size) {
        err = err_format(&chunk->errmsg, ERR_CORRUPT, "%s/%s is truncated", fs->v->path(fs->ctx),
                         name);
    }
    if (err != ERR_OK) {
        blob_unref(block);
        return err;
    }
    chunk->bytes = slice_of_take(block);
    chunk->end = chunk->offset_bytes + size == chunk->held->bytes;
    return ERR_OK;
}

static void chunk_run(struct executor_job *job)
{
    struct store_read_chunk *chunk = request_from_job(job);
    const struct fs_port *fs = chunk->store->options.fs;
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_name(chunk->held->last, name);
    struct fs_file *file;
    chunk->err = fs->v->open(fs->ctx, name, FS_READ, &file);
    if (chunk->err != ERR_OK) {
        err_format(&chunk->errmsg, chunk->err, "cannot open %s/%s; check the disk",
                   fs->v->path(fs->ctx), name);
        return;
    }
    chunk->err = read_chunk(chunk, file, name);
    fs->v->close(file);
}

static void chunk_done(struct executor_job *job)
{
    struct store_read_chunk *chunk = request_from_job(job);
    chunk->store->snapshots.reads_running--;
    damage_on_snapshot_read(chunk->store, chunk->held, chunk->err, &chunk->errmsg);
    chunk->done(chunk);
}

void store_read_chunk(struct store *s, struct store_read_chunk *chunk)
{
    ASSERT(chunk->held != NULL);
    ASSERT(chunk->offset_bytes <= chunk->held->bytes);
    ASSERT(chunk->bytes_max > 0);
    ASSERT(chunk->bytes.owner == NULL);
    chunk->store = s;
    chunk->end = false;
    chunk->job = (struct executor_job){.run = chunk_run, .done = chunk_done};
    s->snapshots.reads_running++;
    executor_submit(s->options.disk, &chunk->job);
}
