/* Reads the files that a restart would need, one short disk job at a time: the vital files, the
 * snapshot, and then the segments that existed when the scrub began. The files may be replaced
 * between two steps. A scrub pins nothing, and skips whatever has become obsolete. */
#include "base/assert.h"
#include "store/store_internal.h"

/* ---- Disk thread ----------------------------------------------------------------------------- */

/* Performs the first step of a scrub, which also determines the range of segments to verify. */
static void scrub_vital_files(struct scrub_job *j)
{
    struct store *s = j->store;
    j->err = j->vital != NULL ? vital_files_check(j->vital, s->options.fs, &j->errmsg) : ERR_OK;
    j->is_file_done = true;
    /* Without a fixed end, a scrub would never overtake a log that grows quickly. */
    j->last_sequence = wal_active(&s->wal)->header.sequence;
    j->cursor = (struct wal_cursor){0};
}

/* Verifies the next block of the snapshot. The first call opens the file. */
static void scrub_snapshot(struct scrub_job *j)
{
    struct snapshot_reader *r = &j->reader;
    if (r->window.file == NULL) {
        char name[SNAPSHOT_NAME_BYTES];
        snapshot_name(j->snapshot, name);
        j->err = snapshot_reader_open_uncached(r, j->store->options.fs, name,
                                               j->store->identity.cluster_id, &j->errmsg);
    }
    if (j->err == ERR_OK) {
        struct bytes pairs;
        j->err = snapshot_reader_next(r, &pairs, &j->is_file_done, &j->errmsg);
        j->bytes = pairs.size;
    }
}

static void scrub_run(struct executor_job *job)
{
    struct scrub_job *j = (struct scrub_job *)job;
    j->err = ERR_OK;
    j->bytes = 0;
    j->is_file_done = false;
    switch (j->phase) {
    case SCRUB_VITAL_FILES:
        scrub_vital_files(j);
        break;
    case SCRUB_SNAPSHOT:
        scrub_snapshot(j);
        break;
    case SCRUB_LOG:
        /* Closing a deleted file can block, so the event loop leaves that to this thread. */
        snapshot_reader_close(&j->reader);
        j->err = wal_verify(&j->store->wal, &j->cursor, &j->bytes, &j->is_file_done, &j->errmsg);
        break;
    }
}

/* ---- Event loop ------------------------------------------------------------------------------ */

/* Reports the result of a step and selects the next one. Returns true if the scrub is complete. */
static bool advance(struct scrub_job *j)
{
    struct store *s = j->store;
    const bool leaves_file = j->is_file_done || j->err != ERR_OK;
    switch (j->phase) {
    case SCRUB_VITAL_FILES:
        damage_on_vital_read(s, j->err, &j->errmsg);
        j->snapshot = store_snapshot(s)->last;
        j->generation = s->snapshots.generation;
        j->phase = j->snapshot.index > 0 ? SCRUB_SNAPSHOT : SCRUB_LOG;
        return false;
    case SCRUB_SNAPSHOT:
        if (j->generation != s->snapshots.generation) {
            /* The snapshot has been replaced, so the result no longer matters. */
            j->phase = SCRUB_LOG;
        } else if (leaves_file) {
            damage_on_snapshot_read(s, store_snapshot(s), j->err, &j->errmsg);
            j->phase = SCRUB_LOG;
        }
        return false;
    case SCRUB_LOG:
        damage_on_segment_read(s, j->cursor.sequence, j->err, &j->errmsg);
        if (leaves_file) {
            j->cursor = (struct wal_cursor){.sequence = j->cursor.sequence + 1};
        }
        /* After the last segment, the job is ready for the next scrub. */
        j->phase = j->cursor.sequence > j->last_sequence ? SCRUB_VITAL_FILES : SCRUB_LOG;
        break;
    }
    return j->phase == SCRUB_VITAL_FILES;
}

static void scrub_done(struct executor_job *job)
{
    struct scrub_job *j = (struct scrub_job *)job;
    j->running = false;
    /* After a lack of descriptors or memory, the same step is repeated. */
    const bool is_last = !err_is_transient(j->err) && advance(j);
    j->done(j->ctx, (struct store_scrubbed){.bytes = j->bytes, .is_last = is_last});
}

void store_scrub(struct store *s, void (*done)(void *ctx, struct store_scrubbed step), void *ctx)
{
    struct scrub_job *j = &s->scrub;
    ASSERT(!j->running);
    j->running = true;
    j->job = (struct executor_job){.run = scrub_run, .done = scrub_done};
    j->store = s;
    j->vital = s->vital;
    j->done = done;
    j->ctx = ctx;
    executor_submit(s->options.disk, &j->job);
}
