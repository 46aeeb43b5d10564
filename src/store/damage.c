/* Records which files are damaged, and starts their replacement. */
#include "store/damage.h"

#include "store/store_internal.h"

const struct store_damage *store_damage(const struct store *s)
{
    return &s->damage;
}

/* ---- Findings -------------------------------------------------------------------------------- */

/* A transient error, such as a lack of resources, says nothing about the file. */
static bool is_damage(enum err err)
{
    return err != ERR_OK && !err_is_transient(err);
}

static void record_finding(struct store *s, const struct errmsg *cause)
{
    s->damage.findings++;
    s->damage.cause = *cause;
    log_warn(s->options.log, "file is damaged", log_text("reason", cause->text));
}

void damage_on_vital_read(struct store *s, enum err err, const struct errmsg *errmsg)
{
    if (is_damage(err) && !s->damage.in_vital_files) {
        s->damage.in_vital_files = true;
        record_finding(s, errmsg);
    }
}

void damage_on_snapshot_read(struct store *s, const struct store_snapshot *snapshot, enum err err,
                             const struct errmsg *errmsg)
{
    if (is_damage(err) && snapshot == store_snapshot(s) && !s->damage.in_snapshot) {
        s->damage.in_snapshot = true;
        record_finding(s, errmsg);
    }
}

void damage_on_segment_read(struct store *s, uint64_t sequence, enum err err,
                            const struct errmsg *errmsg)
{
    /* Segments are removed in order, so only the newest damaged one matters. */
    if (is_damage(err) && sequence > s->damaged_sequence) {
        s->damaged_sequence = sequence;
        s->damage.in_log = true;
        record_finding(s, errmsg);
    }
}

/* ---- Repair ---------------------------------------------------------------------------------- */

static void rewrite_run(struct executor_job *job)
{
    struct rewrite_job *j = (struct rewrite_job *)job;
    j->err = vital_files_repair(j->store->vital, j->store->options.fs, NULL);
}

static void rewrite_done(struct executor_job *job)
{
    struct rewrite_job *j = (struct rewrite_job *)job;
    j->running = false;
    /* Each attempt writes a new file, so even a failed sync may be retried. */
    j->store->damage.in_vital_files = j->err != ERR_OK;
}

void store_repair(struct store *s)
{
    /* Replacing a file requires a working data directory. */
    if (s->status.failed || store_probe_error(s) != NULL) {
        return;
    }
    if (s->damage.in_vital_files && !s->rewrite.running) {
        s->rewrite = (struct rewrite_job){
            .job = {.run = rewrite_run, .done = rewrite_done}, .store = s, .running = true};
        executor_submit(s->options.disk, &s->rewrite.job);
    }
    /* Maintenance now starts a new segment if the active one is among the damaged ones. */
    s->condemned_sequence = s->damaged_sequence;
    store_start_maintenance(s);
}
