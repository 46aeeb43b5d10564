/* Checks the data directory. Log writes alone are not enough: an idle node does not write to the
 * log, and writes to an open file keep succeeding after the file has been deleted. */
#include "base/assert.h"
#include "store/store_internal.h"

/* Checks that the data directory, whose name is "", and its subdirectories are writable. */
static enum err check_paths(struct store *s, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    if (fs->v->check_writable == NULL) {
        return ERR_OK;
    }
    const char *const names[] = {"", "snapshot", "wal"};
    for (size_t i = 0; i < sizeof names / sizeof names[0]; i++) {
        enum err err = fs->v->check_writable(fs->ctx, names[i], errmsg);
        if (err != ERR_OK) {
            return err;
        }
    }
    return ERR_OK;
}

void store_detect_lost_directory(struct store *s, struct store_job_outcome *outcome)
{
    outcome->is_directory_lost =
        outcome->err == ERR_NOT_FOUND && check_paths(s, &outcome->errmsg) == ERR_NOT_FOUND;
}

/* Records the end of the log and a committed entry in the watermark. An outdated watermark is still
 * true, so a failed write or sync loses nothing and is not fatal. */
static void advance_watermark(struct executor_job *job)
{
    struct probe_job *p = (struct probe_job *)job;
    struct wal *w = &p->store->wal;
    /* A leader of an earlier term may lack a committed entry (§5.4.2). Until the current term is
     * durable, a restarted node could follow such a leader, and would report a false conflict. */
    const bool is_term_durable = p->commit.current_term <= w->term;
    if (is_term_durable && p->commit.entry.index > w->committed.index) {
        w->committed = p->commit.entry;
    }
    if (is_term_durable && p->commit.has_caught_up) {
        w->is_commit_lost = false;
    }
    p->outcome.err =
        wal_save_watermark(w, p->syncs ? WATERMARK_SYNCED : WATERMARK_UNSYNCED, &p->outcome.errmsg);
}

/* Recreates and locks the lock file if it has been deleted, because a second process could
 * otherwise open the store. If the file still exists, the exclusive open fails. */
static void restore_lock_file(struct store *s)
{
    const struct fs_port *fs = s->options.fs;
    struct fs_file *file;
    if (fs->v->open(fs->ctx, "lock", FS_WRITE | FS_CREATE | FS_EXCLUSIVE, &file) == ERR_OK) {
        (void)fs->v->lock(file);
        fs->v->close(s->lock);
        s->lock = file;
    }
}

/* Checks that the current snapshot still exists and has its full size. While the node runs, it can
 * replace the file from memory. The next scrub may be hours away, and a restart before it would
 * find nothing to salvage. */
static enum err check_snapshot(struct probe_job *p)
{
    const struct fs_port *fs = p->store->options.fs;
    char name[SNAPSHOT_NAME_BYTES];
    struct file_window window;
    snapshot_name(p->snapshot.last, name);
    enum err err = window_open(&window, fs, name, FS_READ);
    if (err != ERR_OK) {
        err_format(&p->snapshot.errmsg, err, "cannot open %s/%s: %s", fs->v->path(fs->ctx), name,
                   err_message(err));
    } else if (window.file_bytes < p->snapshot.bytes) {
        err = err_format(&p->snapshot.errmsg, ERR_CORRUPT, "%s/%s is truncated",
                         fs->v->path(fs->ctx), name);
    }
    window_close(&window);
    return err;
}

static void probe_run(struct executor_job *job)
{
    struct probe_job *p = (struct probe_job *)job;
    const struct fs_port *fs = p->store->options.fs;
    p->free_bytes = fs->v->free_bytes(fs->ctx);
    p->capacity_bytes = fs->v->capacity_bytes(fs->ctx);
    p->free_inodes = fs->v->free_inodes != NULL ? fs->v->free_inodes(fs->ctx) : UINT64_MAX;
    p->outcome.err = check_paths(p->store, &p->outcome.errmsg);
    p->segment_err = p->snapshot.err = ERR_OK;
    if (p->outcome.err == ERR_OK) {
        restore_lock_file(p->store);
        p->sequence = wal_active(&p->store->wal)->header.sequence;
        p->segment_err = wal_check_active(&p->store->wal, &p->segment_errmsg);
        p->snapshot.err = p->snapshot.last.index > 0 ? check_snapshot(p) : ERR_OK;
        advance_watermark(job);
    }
}

static void probe_done(struct executor_job *job)
{
    struct probe_job *p = (struct probe_job *)job;
    p->store->status.probing = false;
    p->store->status.probes++;
    p->store->status.free_bytes = p->free_bytes;
    p->store->status.capacity_bytes = p->capacity_bytes;
    p->store->status.free_inodes = p->free_inodes;
    damage_on_segment_read(p->store, p->sequence, p->segment_err, &p->segment_errmsg);
    /* The result is obsolete if the snapshot has been replaced since the probe started. */
    if (p->snapshot.generation == p->store->snapshots.generation) {
        damage_on_snapshot_read(p->store, store_snapshot(p->store), p->snapshot.err,
                                &p->snapshot.errmsg);
    }
    /* The log is preallocated, so a lack of space matters only once a log write reports it. */
    bool failed = p->outcome.err != ERR_OK && !err_is_transient(p->outcome.err);
    p->error = failed ? p->outcome.errmsg : (struct errmsg){""};
}

void store_probe(struct store *s, struct store_commit commit)
{
    struct probe_job *p = &s->probe;
    if (s->status.probing || s->status.failed) {
        return;
    }
    s->status.probing = true;
    p->job = (struct executor_job){.run = probe_run, .done = probe_done};
    p->store = s;
    p->commit = commit;
    p->snapshot.last = store_snapshot(s)->last;
    p->snapshot.bytes = store_snapshot(s)->bytes;
    p->snapshot.generation = s->snapshots.generation;
    /* The watermark is synced only if the log is idle, so that no write waits for that sync. */
    p->syncs = p->batches == s->status.batches && s->status.queued_writes == 0;
    p->batches = s->status.batches;
    executor_submit(s->options.disk, &p->job);
}

bool store_has_synced_commit(const struct store *s, uint64_t index)
{
    return s->probe.syncs && s->probe.commit.entry.index >= index;
}

static void ignore_result(struct executor_job *job)
{
    (void)job;
}

void store_record_stop(struct store *s, struct store_commit commit)
{
    ASSERT(s->stop.store == NULL);
    s->stop = (struct probe_job){
        .job = {.run = advance_watermark, .done = ignore_result}, .store = s, .commit = commit};
    if (!s->status.failed && store_probe_error(s) == NULL) {
        executor_submit(s->options.disk, &s->stop.job);
    }
}

const char *store_probe_error(const struct store *s)
{
    return s->probe.error.text[0] != 0 ? s->probe.error.text : NULL;
}
