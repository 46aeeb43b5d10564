/* Checks the data directory. Log writes alone are not enough: an idle node does not write to the
 * log, and writes to an open file keep succeeding after the file has been deleted. */
#include "store/store_internal.h"

static enum err check_paths(struct store *s, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    if (fs->v->check_writable == NULL) {
        return ERR_OK;
    }
    char segment[SEGMENT_NAME_BYTES];
    segment_name(wal_active(&s->wal)->header.sequence, segment);
    const char *const names[] = {"", "identity", "snapshot", "wal", segment};
    enum err err = ERR_OK;
    for (size_t i = 0; i < sizeof names / sizeof names[0] && err == ERR_OK; i++) {
        err = fs->v->check_writable(fs->ctx, names[i], errmsg);
    }
    return err;
}

void store_detect_lost_directory(struct store *s, struct outcome *outcome)
{
    outcome->is_directory_lost =
        outcome->err == ERR_NOT_FOUND && check_paths(s, &outcome->errmsg) == ERR_NOT_FOUND;
}

/* The content of the lock file is never read, so a failed sync loses nothing and is not fatal. */
static enum err sync_lock_file(struct store *s, struct errmsg *errmsg)
{
    const struct fs_port *fs = s->options.fs;
    const struct bytes content = bytes_of_string("\n");
    enum err err = fs->v->write(s->lock, 0, &content, 1);
    err = err != ERR_OK ? err : fs->v->sync(s->lock);
    if (err != ERR_OK) {
        err_format(errmsg, err, "cannot write to %s: %s", fs->v->path(fs->ctx), err_message(err));
    }
    return err;
}

static void probe_run(struct executor_job *job)
{
    struct probe_job *p = (struct probe_job *)job;
    const struct fs_port *fs = p->store->options.fs;
    p->free_bytes = fs->v->free_bytes(fs->ctx);
    p->outcome.err = check_paths(p->store, &p->outcome.errmsg);
    if (p->outcome.err == ERR_OK && p->syncs) {
        p->outcome.err = sync_lock_file(p->store, &p->outcome.errmsg);
    }
}

static void probe_done(struct executor_job *job)
{
    struct probe_job *p = (struct probe_job *)job;
    p->store->status.probing = false;
    p->store->status.probes++;
    p->store->free_bytes = p->free_bytes;
    /* The log is preallocated, so a lack of space matters only once a log write reports it. */
    bool failed = p->outcome.err != ERR_OK && !err_is_transient(p->outcome.err);
    p->error = failed ? p->outcome.errmsg : (struct errmsg){""};
}

void store_probe(struct store *s)
{
    struct probe_job *p = &s->probe;
    if (s->status.probing || s->status.failed) {
        return;
    }
    s->status.probing = true;
    p->job = (struct executor_job){.run = probe_run, .done = probe_done};
    p->store = s;
    p->syncs = p->batches == s->status.batches && s->status.queued_writes == 0;
    p->batches = s->status.batches;
    executor_submit(s->options.disk, &p->job);
}

const char *store_probe_error(const struct store *s)
{
    return s->probe.error.text[0] != 0 ? s->probe.error.text : NULL;
}
