/* Resumes a snapshot transfer after a restart. The file is kept up to its first invalid block, and
 * the remainder is received again. */
#include <stdlib.h>

#include "base/alloc.h"
#include "store/store_internal.h"

enum { COPY_BYTES = 1 << 20 };

/* Finds the size of the valid prefix. The footer is excluded so that a final chunk always arrives
 * and triggers verification. Errors other than ERR_IO mean that the file is unusable. */
static enum err find_valid_prefix(const struct store *s, struct store_pos *last, uint64_t *bytes,
                                  struct errmsg *errmsg)
{
    struct snapshot_reader r;
    struct bytes pairs;
    bool end = false;
    enum err err =
        snapshot_reader_open(&r, s->options.fs, SNAPSHOT_INCOMING, s->identity.cluster_id, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    *last = r.header.last;
    do {
        *bytes = r.at;
        err = snapshot_reader_next(&r, &pairs, &end, errmsg);
    } while (err == ERR_OK && !end);
    snapshot_reader_close(&r);
    return err == ERR_CORRUPT ? ERR_OK : err;
}

/* Rewrites the data in place. If a sync failed before the restart, the data may be readable, but
 * another sync alone would not make it durable. */
static enum err rewrite_prefix(struct fs_file *file, const struct fs_port *fs, uint64_t bytes)
{
    uint8_t *data = alloc_bytes(COPY_BYTES);
    enum err err = ERR_OK;
    for (uint64_t at = 0; err == ERR_OK && at < bytes;) {
        size_t size = bytes - at < COPY_BYTES ? (size_t)(bytes - at) : COPY_BYTES;
        size_t got;
        err = fs->v->read(file, at, data, size, &got);
        if (err == ERR_OK && got < size) {
            err = ERR_IO;
        }
        struct bytes chunk = bytes_of(data, size);
        if (err == ERR_OK) {
            err = fs->v->write(file, at, &chunk, 1);
        }
        if (err == ERR_OK) {
            err = fs->v->sync(file);
        }
        at += size;
    }
    free(data);
    return err;
}

/* Returns true if neither the log nor the current snapshot covers last. */
static bool is_still_needed(const struct store *s, struct store_pos last)
{
    const struct wal *w = &s->wal;
    bool in_log = last.index <= w->last.index &&
                  (last.index <= w->base.index || wal_index_term(w, last.index) == last.term);
    return !in_log && last.index > store_snapshot(s)->last.index;
}

enum err snapshots_resume(struct store *s, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    struct receiver *r = &s->snapshots.receiver;
    struct store_pos last;
    uint64_t bytes;
    struct errmsg reason = {{0}};
    enum err err = find_valid_prefix(s, &last, &bytes, &reason);
    if (err == ERR_IO) {
        return err_format(errmsg, err, "%s", reason.text);
    }
    if (err != ERR_OK || !is_still_needed(s, last)) {
        return ERR_OK; /* The file is removed with the other temporary files. */
    }
    struct fs_file *file;
    err = fs->v->open(fs->ctx, SNAPSHOT_INCOMING, FS_WRITE, &file);
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot open %s/%s: %s", fs->v->path(fs->ctx),
                          SNAPSHOT_INCOMING, err_message(err));
    }
    err = fs->v->truncate(file, bytes);
    if (err == ERR_OK) {
        err = rewrite_prefix(file, fs, bytes);
    }
    if (err != ERR_OK) {
        fs->v->close(file);
        /* On a full disk, the transfer is given up so that the node can start. */
        return err == ERR_NO_SPACE ? ERR_OK
                                   : err_format(errmsg, err, "cannot write %s/%s; check the disk",
                                                fs->v->path(fs->ctx), SNAPSHOT_INCOMING);
    }
    r->file = file;
    r->last = last;
    r->bytes = bytes;
    log_info(s->options.log, "found partially received snapshot", log_u64("index", last.index),
             log_u64("bytes", bytes));
    return ERR_OK;
}
