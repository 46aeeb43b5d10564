/* Receives snapshot chunks into a single file and then verifies it, one block per job. Installation
 * renames the file and restarts the log within a write batch, which orders it with other writes. */
#include <stddef.h>

#include "base/assert.h"
#include "store/store_internal.h"

enum { SYNC_BYTES = 1 << 20 }; /* as in writer.c */

static struct store_receive *request_from_job(struct executor_job *job)
{
    return (struct store_receive *)((char *)job - offsetof(struct store_receive, job));
}

/* ---- Writing chunks (disk thread) ------------------------------------------------------------ */

static void close_file(struct receiver *r)
{
    if (r->file != NULL) {
        r->store->options.fs->v->close(r->file);
        r->file = NULL;
    }
}

static void discard_incoming(struct receiver *r)
{
    const struct fs_port *fs = r->store->options.fs;
    close_file(r);
    r->last = (struct store_pos){0};
    /* If this fails, the next startup removes the file. */
    fs->v->remove(fs->ctx, SNAPSHOT_INCOMING);
}

/* Replaces any earlier transfer with an empty file for the snapshot at last. */
static enum err create_incoming(struct receiver *r, struct store_pos last)
{
    const struct fs_port *fs = r->store->options.fs;
    close_file(r);
    r->last = (struct store_pos){0};
    enum err err = fs->v->remove(fs->ctx, SNAPSHOT_INCOMING);
    if (err == ERR_OK || err == ERR_NOT_FOUND) {
        err =
            fs->v->open(fs->ctx, SNAPSHOT_INCOMING, FS_WRITE | FS_CREATE | FS_EXCLUSIVE, &r->file);
    }
    if (err == ERR_OK) {
        err = fs->v->sync_dir(fs->ctx, "snapshot"); /* Allows resuming after a crash. */
    }
    if (err == ERR_OK) {
        r->last = last;
        r->bytes = 0;
        r->unsynced_bytes = 0;
    }
    return err;
}

static enum err write_chunk(struct receiver *r, const struct store_receive *chunk)
{
    const struct fs_port *fs = r->store->options.fs;
    enum err err = ERR_OK;
    if (chunk->offset_bytes == 0) {
        err = create_incoming(r, chunk->last);
    }
    if (err == ERR_OK && chunk->bytes.size > 0) {
        struct bytes data = slice_bytes(chunk->bytes);
        err = fs->v->write(r->file, chunk->offset_bytes, &data, 1);
        r->bytes += data.size;
        r->unsynced_bytes += data.size;
    }
    if (err == ERR_OK && (chunk->end || r->unsynced_bytes >= SYNC_BYTES)) {
        err = fs->v->sync(r->file);
        r->unsynced_bytes = 0;
    }
    if (err == ERR_OK && chunk->end) {
        close_file(r);
    }
    return err;
}

/* Returns true if the chunk starts a new transfer or continues the open one. */
static bool is_next_chunk(const struct receiver *r, const struct store_receive *chunk)
{
    return chunk->offset_bytes == 0 ||
           (r->file != NULL && r->last.index == chunk->last.index &&
            r->last.term == chunk->last.term && r->bytes == chunk->offset_bytes);
}

static void chunk_run(struct executor_job *job)
{
    struct store_receive *chunk = request_from_job(job);
    struct receiver *r = &chunk->store->snapshots.receiver;
    const struct fs_port *fs = chunk->store->options.fs;
    if (chunk->err != ERR_OK) {
        return; /* Rejected by store_receive(). */
    }
    if (!is_next_chunk(r, chunk)) {
        chunk->err = err_format(&chunk->errmsg, ERR_INVALID, "snapshot chunk is out of sequence");
        return;
    }
    chunk->err = write_chunk(r, chunk);
    if (chunk->err == ERR_OK) {
        return;
    }
    discard_incoming(r);
    if (chunk->err == ERR_NOT_FOUND) {
        err_format(&chunk->errmsg, chunk->err, "cannot write %s/%s: the directory is missing",
                   fs->v->path(fs->ctx), SNAPSHOT_INCOMING);
    } else if (err_is_transient(chunk->err)) {
        /* A lack of descriptors or memory is also reported as ERR_NO_SPACE, because ERR_BUSY means
         * here that the receiver is occupied with another snapshot. */
        chunk->err =
            err_format(&chunk->errmsg, ERR_NO_SPACE, "no space left for a snapshot (%s/%s)",
                       fs->v->path(fs->ctx), SNAPSHOT_INCOMING);
    } else {
        chunk->err = err_format(&chunk->errmsg, ERR_IO, "cannot write %s/%s; check the disk",
                                fs->v->path(fs->ctx), SNAPSHOT_INCOMING);
    }
}

void snapshot_drop_superseded(struct store *s, struct store_pos saved)
{
    struct receiver *r = &s->snapshots.receiver;
    /* A complete file is already closed and belongs to the event loop. */
    if (r->file != NULL && r->last.index <= saved.index) {
        discard_incoming(r);
    }
}

/* ---- verifying ------------------------------------------------------------------------------ */

/* Verifies the next block, and sets r->verified at the end of the file. The first call opens it. */
static enum err verify_block(struct receiver *r)
{
    const struct store *s = r->store;
    struct errmsg *errmsg = &r->outcome.errmsg;
    if (r->reader.meta == NULL) {
        enum err err = snapshot_reader_open(&r->reader, s->options.fs, SNAPSHOT_INCOMING,
                                            s->identity.cluster_id, errmsg);
        if (err != ERR_OK) {
            return err;
        }
        const struct store_pos last = r->reader.header.last;
        if (last.index != r->last.index || last.term != r->last.term) {
            return err_format(errmsg, ERR_CORRUPT,
                              "the received snapshot does not match the announced position");
        }
    }
    struct bytes pairs;
    return snapshot_reader_next(&r->reader, &pairs, &r->verified, errmsg);
}

static void verify_run(struct executor_job *job)
{
    struct receiver *r = (struct receiver *)((char *)job - offsetof(struct receiver, job));
    r->verified = false;
    r->outcome.err = verify_block(r);
    if (r->outcome.err != ERR_OK) {
        discard_incoming(r);
    }
}

/* Submits the job again until the verification has finished, and then completes the final chunk. */
static void verify_done(struct executor_job *job)
{
    struct receiver *r = (struct receiver *)((char *)job - offsetof(struct receiver, job));
    struct store *s = r->store;
    if (s->status.failed) {
        r->outcome.err = ERR_IO;
    } else if (r->outcome.err == ERR_OK && r->canceled) {
        r->outcome.err = ERR_CANCELED; /* The next transfer or startup removes the file. */
    }
    if (r->outcome.err == ERR_OK && !r->verified) {
        executor_submit(s->options.disk, &r->job);
        return;
    }
    struct store_receive *request = r->request;
    r->request = NULL;
    r->phase = RECEIVE_CHUNKS;
    if (r->outcome.err == ERR_OK) {
        struct store_snapshot info;
        snapshot_reader_describe(&r->reader, &info);
        r->complete = snapshots_add(s, &info);
        r->complete->pins++; /* Reference held by the receiver. */
        r->phase = RECEIVE_COMPLETE;
    }
    snapshot_reader_close(&r->reader);
    request->err = r->outcome.err;
    request->errmsg = r->outcome.errmsg;
    request->done(request);
}

/* ---- Event loop side ------------------------------------------------------------------------- */

static void chunk_done(struct executor_job *job)
{
    struct store_receive *chunk = request_from_job(job);
    struct store *s = chunk->store;
    struct receiver *r = &s->snapshots.receiver;
    r->chunks_running--;
    if (chunk->err == ERR_IO) {
        store_fail(s, chunk->err, &chunk->errmsg);
    }
    if (s->status.failed) {
        chunk->err = ERR_IO;
    }
    /* The final chunk is reported only after the verification. */
    if (chunk->end && chunk->err == ERR_OK) {
        r->request = chunk;
        r->outcome = (struct store_job_outcome){.err = ERR_OK};
        executor_submit(s->options.disk, &r->job);
        return;
    }
    /* A final chunk that failed has entered RECEIVE_VERIFY, unless store_receive() rejected it. */
    if (chunk->end && chunk->err != ERR_BUSY) {
        r->phase = RECEIVE_CHUNKS;
    }
    chunk->done(chunk);
}

void store_receive(struct store *s, struct store_receive *chunk)
{
    struct receiver *r = &s->snapshots.receiver;
    ASSERT(s->snapshots.enabled);
    ASSERT(chunk->last.index > 0);
    ASSERT(chunk->last.term > 0);
    chunk->store = s;
    chunk->job = (struct executor_job){.run = chunk_run, .done = chunk_done};
    /* A rejected chunk is submitted too, because done() must be called asynchronously. */
    chunk->err = r->phase == RECEIVE_CHUNKS ? ERR_OK : ERR_BUSY;
    if (chunk->err == ERR_OK) {
        r->canceled = false;
        r->phase = chunk->end ? RECEIVE_VERIFY : RECEIVE_CHUNKS;
    }
    r->chunks_running++;
    executor_submit(s->options.disk, &chunk->job);
}

const struct store_snapshot *store_incoming(const struct store *s)
{
    const struct receiver *r = &s->snapshots.receiver;
    return r->complete != NULL ? &r->complete->info : NULL;
}

/* Detaches the verified snapshot from the receiver. The caller must release the receiver's pin. */
static struct snapshot_file *detach_verified(struct receiver *r)
{
    struct snapshot_file *file = r->complete;
    r->complete = NULL;
    r->phase = RECEIVE_CHUNKS;
    return file;
}

void store_drop_incoming(struct store *s)
{
    struct receiver *r = &s->snapshots.receiver;
    ASSERT(s->snapshots.install == NULL);
    ASSERT(r->complete != NULL);
    /* The next transfer or startup removes the file. */
    snapshots_release(s, detach_verified(r));
}

/* ---- installing ----------------------------------------------------------------------------- */

enum err snapshot_publish_incoming(const struct fs_port *fs, struct store_pos last,
                                   struct errmsg *errmsg)
{
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_name(last, name);
    enum err err = fs->v->rename(fs->ctx, SNAPSHOT_INCOMING, name);
    if (err == ERR_OK && fs->v->sync_dir(fs->ctx, "snapshot") != ERR_OK) {
        err = ERR_IO;
    }
    if (err_is_transient(err)) {
        return err_format(errmsg, err, "no space to rename a snapshot in %s/snapshot",
                          fs->v->path(fs->ctx));
    }
    return err == ERR_OK ? ERR_OK
                         : err_format(errmsg, ERR_IO, "cannot rename %s/%s; check the disk",
                                      fs->v->path(fs->ctx), SNAPSHOT_INCOMING);
}

void snapshot_install_done(struct store *s, enum err err, const struct errmsg *errmsg)
{
    struct store_install *install = s->snapshots.install;
    s->snapshots.install = NULL;
    if (err == ERR_OK) {
        struct snapshot_file *file = detach_verified(&s->snapshots.receiver);
        file->named = true;
        snapshots_set_current(s, file);
        snapshots_release(s, file);
    }
    install->err = err;
    install->errmsg = *errmsg;
    install->done(install);
}

static void rejection_run(struct executor_job *job)
{
    (void)job;
}

static void rejection_done(struct executor_job *job)
{
    const struct errmsg errmsg = {.text = "the disk has already failed"};
    snapshot_install_done(((struct rejection_job *)job)->store, ERR_IO, &errmsg);
}

/* ---- Lifecycle ------------------------------------------------------------------------------- */

void snapshot_receive_init(struct store *s)
{
    struct receiver *r = &s->snapshots.receiver;
    r->store = s;
    r->job = (struct executor_job){.run = verify_run, .done = verify_done};
    s->snapshots.rejection.store = s;
    s->snapshots.rejection.job =
        (struct executor_job){.run = rejection_run, .done = rejection_done};
}

void snapshot_receive_close(struct store *s)
{
    struct receiver *r = &s->snapshots.receiver;
    if (r->store != NULL) {
        close_file(r);
    }
    snapshot_reader_close(&r->reader);
}
