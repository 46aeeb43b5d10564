/* Saves a snapshot as a sequence of short disk jobs, so that log writes can run between them.
 *
 * The log cannot be compacted until the save is complete. A save therefore writes at least twice the
 * bytes that the log takes meanwhile, which limits the log's growth to half the size of the state. */
#include "base/assert.h"
#include "store/store_internal.h"

/* Returns true if a snapshot at this index makes the save unnecessary. A save of only the changes
 * is never superseded. */
static bool is_superseded_by(const struct save_job *j, uint64_t index)
{
    const uint64_t own = j->request->last.index;
    return j->request->root != NULL && (index > own || (index == own && !j->overwrites));
}

/* Publishes the snapshot once its last entry is durable in the log. A snapshot ahead of the log at
 * startup therefore always indicates an interrupted installation. */
static void publish(struct save_job *j)
{
    const struct wal *w = &j->store->wal;
    struct store_pos last = j->writer.encoder.header.last;
    j->published = false;
    if (is_superseded_by(j, w->base.index)) {
        j->outcome.err = ERR_EXISTS; /* A newer snapshot was installed in the meantime. */
        return;
    }
    /* If the entry is still queued, save_done() submits this step again, behind the log write. That
     * write may have to replace an entry of another term. */
    if (w->last.index < last.index || wal_index_term(w, last.index) != last.term) {
        return;
    }
    j->outcome.err = snapshot_writer_publish(&j->writer, &j->outcome.errmsg);
    j->published = j->outcome.err == ERR_OK;
    if (j->published) {
        snapshot_drop_superseded(j->store, last);
    }
}

/* Returns the bytes that the save must have written before the log may be written again. */
static uint64_t measure_share(const struct save_job *j)
{
    return 2 * (j->store->wal.appended_bytes - j->log_start_bytes);
}

static enum err write_changes(struct save_job *j)
{
    enum err err;
    do {
        err = changes_writer_step(&j->changes, &j->complete, &j->outcome.errmsg);
    } while (err == ERR_OK && !j->complete && j->changes.written_bytes < measure_share(j));
    return err;
}

static enum err write_snapshot(struct save_job *j)
{
    const enum err err = snapshot_writer_step(&j->writer, &j->complete, &j->outcome.errmsg);
    const uint64_t share_bytes = measure_share(j);
    if (err != ERR_OK || j->complete || share_bytes <= j->changes.written_bytes) {
        return err;
    }
    return snapshot_writer_extend(&j->writer, share_bytes - j->changes.written_bytes,
                                  &j->outcome.errmsg);
}

static void save_run(struct executor_job *job)
{
    struct save_job *j = (struct save_job *)job;
    if (!j->has_started) {
        j->has_started = true;
        j->log_start_bytes = j->store->wal.appended_bytes;
    }
    j->outcome.err = ERR_OK;
    switch (j->step) {
    case SAVE_CHANGES:
        j->outcome.err = write_changes(j);
        if (j->outcome.err != ERR_OK) {
            changes_writer_discard(&j->changes);
        }
        break;
    case SAVE_WRITE:
        j->outcome.err = write_snapshot(j);
        break;
    case SAVE_PUBLISH:
        publish(j);
        break;
    case SAVE_DISCARD:
        /* The changes file is complete before the snapshot is begun, so at most one is
         * unfinished. */
        if (j->changes.file != NULL) {
            changes_writer_discard(&j->changes);
        } else if (j->writer.fs != NULL) {
            snapshot_writer_discard(&j->writer);
        }
        break;
    case SAVE_NOTHING:
        break;
    }
}

static void finish_save(struct save_job *j, enum err err)
{
    struct store_save *request = j->request;
    changes_writer_close(&j->changes);
    snapshot_writer_close(&j->writer);
    j->request = NULL;
    request->err = err;
    request->errmsg = j->outcome.errmsg;
    request->done(request);
}

/* Registers the published file and finishes the save. */
static void make_current(struct save_job *j)
{
    struct store *s = j->store;
    const struct snapshot_header *h = &j->writer.encoder.header;
    const struct store_snapshot info = {.last = h->last,
                                        .bytes = j->writer.written_bytes,
                                        .pairs = h->pairs,
                                        .hash = h->hash,
                                        .meta = slice_bytes(j->writer.encoder.meta)};
    struct snapshot_file *file = snapshots_add(s, &info);
    file->named = true;
    if (!is_superseded_by(j, store_snapshot(s)->last.index)) {
        snapshots_set_current(s, file);
        finish_save(j, ERR_OK);
        return;
    }
    /* The file is already superseded. Releasing its only pin queues it for removal. */
    file->pins++;
    snapshots_release(s, file);
    finish_save(j, ERR_EXISTS);
}

/* Moves on to the snapshot once the changes have been saved or have failed. */
static void continue_after_changes(struct save_job *j)
{
    if (j->outcome.err != ERR_OK) {
        log_warn(j->store->options.log, "cannot save the key history; a restart will shorten it",
                 log_text("reason", j->outcome.errmsg.text));
    }
    j->outcome = (struct store_job_outcome){.err = ERR_OK};
    j->complete = false;
    j->step = j->request->root != NULL ? SAVE_WRITE : SAVE_NOTHING;
}

/* Returns the reason to abort the save, or ERR_OK to continue. */
static enum err abort_reason(const struct save_job *j)
{
    const struct store *s = j->store;
    if (j->outcome.err != ERR_OK) {
        return j->outcome.err;
    }
    if (j->canceled) {
        return ERR_CANCELED;
    }
    if (is_superseded_by(j, store_snapshot(s)->last.index)) {
        return ERR_EXISTS;
    }
    /* On a full disk, the log write that the snapshot awaits may need the space of this file. */
    bool waits_for_log = j->step == SAVE_PUBLISH && !j->published;
    return waits_for_log && s->status.full ? ERR_NO_SPACE : ERR_OK;
}

/* Finishes the save, or selects and submits its next step. */
static void save_done(struct executor_job *job)
{
    struct save_job *j = (struct save_job *)job;
    struct store *s = j->store;
    if (j->outcome.err == ERR_IO) {
        store_fail(s, j->outcome.err, &j->outcome.errmsg);
    }
    if (s->status.failed) {
        finish_save(j, ERR_IO);
        return;
    }
    if (j->step == SAVE_DISCARD || j->step == SAVE_NOTHING) {
        finish_save(j, j->verdict);
        return;
    }
    if (j->step == SAVE_PUBLISH && j->published) {
        make_current(j);
        return;
    }
    if (j->step == SAVE_CHANGES && (j->complete || j->outcome.err != ERR_OK)) {
        continue_after_changes(j);
    }
    j->verdict = abort_reason(j);
    if (j->verdict != ERR_OK) {
        j->step = SAVE_DISCARD;
    } else if (j->step == SAVE_PUBLISH) {
        ASSERT(s->status.queued_writes > 0); /* Otherwise the job would retry forever. */
    } else if (j->complete) {
        j->step = SAVE_PUBLISH;
    }
    executor_submit(s->options.disk, &j->job);
}

void store_save(struct store *s, struct store_save *save)
{
    struct save_job *j = &s->snapshots.save;
    ASSERT(s->snapshots.enabled);
    ASSERT(!store_saving(s));
    j->request = save;
    j->has_started = false;
    j->canceled = false;
    j->outcome = (struct store_job_outcome){.err = ERR_OK};
    j->overwrites = s->damage.in_snapshot && store_snapshot(s)->last.index == save->last.index;
    j->verdict = is_superseded_by(j, store_snapshot(s)->last.index) ? ERR_EXISTS : ERR_OK;
    j->step = j->verdict == ERR_OK && save->root != NULL ? SAVE_WRITE : SAVE_NOTHING;
    if (j->step == SAVE_WRITE) {
        snapshot_writer_init(&j->writer, s->options.fs, s->identity.cluster_id, save->last,
                             save->meta, save->root);
    }
    /* The changes are saved first. They also fit the previous snapshot, so a crash between the two
     * files does not make them useless. */
    if (j->verdict == ERR_OK && save->changes.count > 0) {
        j->step = SAVE_CHANGES;
        changes_writer_init(&j->changes, s, save->last, &save->changes);
    }
    executor_submit(s->options.disk, &j->job);
}

bool store_saving(const struct store *s)
{
    return s->snapshots.save.request != NULL;
}

void store_cancel(struct store *s)
{
    s->snapshots.save.canceled = true;
    s->snapshots.receiver.canceled = true;
}

void snapshot_save_init(struct store *s)
{
    s->snapshots.save.store = s;
    s->snapshots.save.job = (struct executor_job){.run = save_run, .done = save_done};
}

void snapshot_save_close(struct store *s)
{
    changes_writer_close(&s->snapshots.save.changes);
    snapshot_writer_close(&s->snapshots.save.writer);
}
