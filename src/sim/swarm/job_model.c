#include "sim/swarm/job_model.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "sim/sim_programs.h"
#include "wire/view.h"

const char *const JOB_WORKER_NAMES[JOB_WORKERS] = {JOB_LEADER_WORKER, JOB_STICKY_WORKER};

/* A committed write of one key. */
struct write {
    uint32_t host;
    raft_index index;
    const char *name; /* the key without the prefix of its kind */
    const char *state;
    struct bytes value;
};

static bool is_text(const char *text, const char *expected)
{
    return strcmp(text, expected) == 0;
}

/* Returns the rest of the text, or NULL if it does not have the prefix. */
static const char *skip_prefix(const char *text, const char *prefix)
{
    return strncmp(text, prefix, strlen(prefix)) == 0 ? text + strlen(prefix) : NULL;
}

/* Returns the record with this name, which is added if necessary. */
static struct job_record *get_record(struct job_model *m, const char *name)
{
    for (uint32_t i = 0; i < m->records_count; i++) {
        if (is_text(m->records[i].name, name)) {
            return &m->records[i];
        }
    }
    ASSERT(m->records_count < JOB_RECORDS_MAX);
    struct job_record *record = &m->records[m->records_count++];
    snprintf(record->name, sizeof record->name, "%s", name);
    return record;
}

static struct job_worker *find_worker(struct job_model *m, const char *name)
{
    for (uint32_t i = 0; i < JOB_WORKERS; i++) {
        if (is_text(JOB_WORKER_NAMES[i], name)) {
            return &m->workers[i];
        }
    }
    return NULL;
}

/* ---- programs -------------------------------------------------------------------------------- */

static uint32_t count_processes(const struct job_model *m, const char *name)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    uint32_t count = 0;
    for (uint64_t i = 0; i < sim_programs_runs(programs); i++) {
        const struct sim_run *run = sim_programs_run(programs, i);
        count += !run->ended && is_text(run->name, name);
    }
    return count;
}

static bool has_succeeded(const struct job_model *m, const struct job_record *record)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    for (uint64_t i = 0; i < sim_programs_runs(programs); i++) {
        const struct sim_run *run = sim_programs_run(programs, i);
        if (run->ended && run->status == 0 && is_text(run->arguments, record->name)) {
            return true;
        }
    }
    return false;
}

/* A worker or cron job has one process at a time, and so does each exclusive task. */
static void check_overlap(const struct job_model *m, uint64_t number)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    const struct sim_run *run = sim_programs_run(programs, number);
    if (is_text(run->name, JOB_SHORT_TASK) || is_text(run->name, JOB_FAILING_TASK)) {
        return;
    }
    bool is_task = is_text(run->name, JOB_EXCLUSIVE_TASK);
    for (uint64_t i = 0; i < number; i++) {
        const struct sim_run *other = sim_programs_run(programs, i);
        if (is_text(other->name, run->name) &&
            (!is_task || is_text(other->arguments, run->arguments)) &&
            (!other->ended || other->ended_us > run->started_us)) {
            safety_fail(cluster_safety(m->cluster), run->host, "exclusive work does not overlap",
                        "%s %s started while it was running on n%" PRIu32, run->name,
                        run->arguments, other->host + 1);
        }
    }
}

static void check_attempt(struct job_model *m, const struct sim_run *run)
{
    struct safety *safety = cluster_safety(m->cluster);
    struct job_record *record = get_record(m, run->arguments);
    if (++record->starts > record->claims) {
        safety_fail(safety, run->host, "an attempt is committed before it starts",
                    "%s has started %" PRIu32 " times with %" PRIu32 " committed attempts",
                    record->name, record->starts, record->claims);
    }
    /* An attempt that a graceful shutdown interrupts does not count. */
    bool is_limited = !is_text(run->name, JOB_EXCLUSIVE_TASK) && !is_text(run->name, JOB_HUNG_CRON);
    if (is_limited && record->starts > 1 + JOB_RETRIES + *m->shutdowns) {
        safety_fail(safety, run->host, "work starts at most 1 + retries times",
                    "%s has started %" PRIu32 " times", record->name, record->starts);
    }
}

void job_model_check_runs(struct job_model *m)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    for (; m->runs_checked < sim_programs_runs(programs); m->runs_checked++) {
        const struct sim_run *run = sim_programs_run(programs, m->runs_checked);
        const struct job_worker *worker = find_worker(m, run->name);
        check_overlap(m, m->runs_checked);
        if (worker == NULL) {
            check_attempt(m, run);
        } else if (worker->is_stopped && worker->confirmed == worker->order) {
            safety_fail(cluster_safety(m->cluster), run->host, "a stopped worker stays stopped",
                        "%s has started", run->name);
        }
    }
}

/* ---- records of the scripts ------------------------------------------------------------------ */

/* A submitted task needs no state. */
static bool is_open_state(const char *state)
{
    return state[0] == 0 || is_text(state, "queued") || is_text(state, "assigned") ||
           is_text(state, "running");
}

static void on_task(struct job_model *m, const struct write *w)
{
    struct job_record *task = get_record(m, w->name);
    char kind[JOB_TEXT_MAX];
    view_text(w->value, "kind", kind, sizeof kind);
    bool was_finished = task->is_task && !task->is_open;
    task->is_task = true;
    task->is_open = is_open_state(w->state);
    task->claims += is_text(w->state, "running");
    m->tasks_finished += !task->is_open;
    /* A task may fail only after its last attempt, which an exclusive task never reaches. */
    bool may_fail = !is_text(kind, JOB_EXCLUSIVE_TASK) && task->claims > JOB_RETRIES;
    if (was_finished || (is_text(w->state, "done") && !has_succeeded(m, task)) ||
        (is_text(w->state, "failed") && !may_fail)) {
        safety_fail(cluster_safety(m->cluster), w->host, "task records are true",
                    "%s of kind %s has become %s after %" PRIu32 " attempts", task->name, kind,
                    w->state, task->claims);
    }
}

static void check_claim(struct job_model *m, const struct write *w)
{
    bool is_requested = strchr(w->name, '+') != NULL;
    bool is_exempt = is_requested && view_bool(w->value, "ignores_pause");
    if (m->is_paused && skip_prefix(w->name, JOB_FLAKY_CRON "/") != NULL && !is_exempt) {
        safety_fail(cluster_safety(m->cluster), w->host, "a paused job starts no run",
                    "%s was claimed in entry %" PRIu64, w->name, w->index);
    }
}

static void on_cron_run(struct job_model *m, const struct write *w)
{
    struct job_record *run = get_record(m, w->name);
    bool is_hung = skip_prefix(w->name, JOB_HUNG_CRON "/") != NULL;
    bool has_ended = run->is_open && !is_open_state(w->state);
    run->is_open = is_open_state(w->state);
    /* A running record is also written to stop its attempt, or because of an earlier one. */
    if (is_text(w->state, "running") && view_u64(w->value, "lease") != run->lease) {
        check_claim(m, w);
        run->lease = view_u64(w->value, "lease");
        run->claims++;
        m->hung = is_hung ? run : m->hung;
    }
    m->runs_paused += has_ended && is_text(w->state, "skipped");
    if (!is_hung || !has_ended) {
        return;
    }
    m->runs_canceled++;
    if (!run->is_canceled || !is_text(w->state, "canceled")) {
        safety_fail(cluster_safety(m->cluster), w->host, "only a cancel ends a hung run",
                    "%s has become %s", run->name, w->state);
    }
}

/* `moonkeeper workers` relies on the owner to stop the process before it confirms an order. */
static void on_worker(struct job_model *m, const struct write *w)
{
    struct job_worker *worker = find_worker(m, w->name);
    raft_index order = view_u64(w->value, "order");
    if (order <= worker->confirmed) {
        return;
    }
    worker->confirmed = order;
    m->orders_confirmed++;
    if (count_processes(m, w->name) > 0) {
        safety_fail(cluster_safety(m->cluster), w->host, "an order stops the worker's process",
                    "%s is still running, but order %" PRIu64 " is confirmed", w->name, order);
    }
}

/* ---- commands -------------------------------------------------------------------------------- */

static void on_order(struct job_model *m, const struct write *w)
{
    struct job_worker *worker = find_worker(m, w->name);
    worker->order = w->index;
    worker->is_stopped = is_text(w->state, "stopped");
}

static void on_pause(struct job_model *m, const struct write *w)
{
    m->is_paused = is_text(w->state, "paused");
}

static void on_cancel(struct job_model *m, const struct write *w)
{
    char slot[JOB_TEXT_MAX], name[2 * JOB_TEXT_MAX];
    snprintf(name, sizeof name, "%s/%s", w->name, view_text(w->value, "slot", slot, sizeof slot));
    struct job_record *run = get_record(m, name);
    run->is_canceled = true;
    m->canceled = run;
}

static void on_drain(struct job_model *m, const struct write *w)
{
    m->is_draining[strtoul(w->name, NULL, 10) - 1] = is_text(w->state, "draining");
}

static const struct {
    const char *prefix;
    void (*apply)(struct job_model *m, const struct write *w);
} KEYS[] = {
    {"tasks/task/", on_task},
    {"cron/runs/", on_cron_run},
    {"worker/workers/", on_worker},
    {"mk.control/worker/worker/", on_order},
    {"mk.control/cron/cron/", on_pause},
    {"mk.control/cron-cancel/cron/", on_cancel},
    {"mk.control/node/n", on_drain},
};

/* `op` has the arguments of a set command, or is an operation of a transaction. */
static void observe(struct job_model *m, uint32_t host, raft_index index, struct bytes op)
{
    char key[2 * JOB_TEXT_MAX], state[JOB_TEXT_MAX];
    struct write w = {.host = host, .index = index, .value = view_get(op, "value")};
    view_text(op, "key", key, sizeof key);
    w.state = view_text(w.value, "state", state, sizeof state);
    for (size_t i = 0; i < sizeof KEYS / sizeof KEYS[0] && w.value.size > 0; i++) {
        w.name = skip_prefix(key, KEYS[i].prefix);
        if (w.name != NULL) {
            KEYS[i].apply(m, &w);
        }
    }
}

void job_model_on_applied(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                          enum err outcome, bool duplicate)
{
    struct job_model *m = ctx;
    if (pos.index <= m->applied) {
        return;
    }
    m->applied = pos.index;
    /* No node has acted on this entry yet, so it must not excuse a program that has started. */
    job_model_check_runs(m);
    if (entry->kind != ENTRY_COMMAND || outcome != ERR_OK || duplicate ||
        !bytes_is(entry->machine, "kv")) {
        return;
    }
    struct entry_origin origin;
    struct bytes args = view_at(entry_command(entry->payload, &origin), 1);
    struct bytes ops = view_get(args, "ops");
    observe(m, host, pos.index, args);
    for (uint32_t i = 0; i < view_count(ops); i++) {
        observe(m, host, pos.index, view_at(ops, i));
    }
}

/* ---- convergence ----------------------------------------------------------------------------- */

bool job_model_is_settled(const struct job_model *m, struct buffer *out)
{
    for (uint32_t i = 0; i < m->records_count; i++) {
        const struct job_record *record = &m->records[i];
        /* A hung run blocks the later runs of its job. */
        bool is_hung = skip_prefix(record->name, JOB_HUNG_CRON "/") != NULL;
        if (record->is_open && (!is_hung || record == m->canceled)) {
            buffer_add_format(out, "%s has not ended", record->name);
            return false;
        }
    }
    uint32_t hung_processes = count_processes(m, JOB_HUNG_CRON);
    if (hung_processes != (m->hung != NULL && m->hung->is_open)) {
        buffer_add_format(out, "the hung job has %" PRIu32 " processes", hung_processes);
        return false;
    }
    for (uint32_t i = 0; i < JOB_WORKERS; i++) {
        const struct job_worker *worker = &m->workers[i];
        if (worker->confirmed != worker->order ||
            count_processes(m, JOB_WORKER_NAMES[i]) != !worker->is_stopped) {
            buffer_add_format(out, "the worker %s does not obey order %" PRIu64,
                              JOB_WORKER_NAMES[i], worker->order);
            return false;
        }
    }
    return true;
}
