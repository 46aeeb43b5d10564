#include "swarm/job_model.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "machine/machine.h"
#include "sim/sim_programs.h"
#include "wire/view.h"
#include "wire/writer.h"

const char *const JOB_WORKER_NAMES[JOB_WORKERS] = {JOB_FIRST_WORKER, JOB_SECOND_WORKER};
static const char *const APP_NAMES[JOB_APPS] = {[JOB_APP_TASKS] = "tasks", [JOB_APP_CRON] = "cron"};

/* A committed write of one key or run. */
struct write {
    uint32_t host;
    raft_index index;
    const char *name; /* the key without the prefix of its kind, or the name of a record */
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

/* Returns the worker if the key consists of its name and the suffix, and otherwise NULL. */
static struct job_worker *find_owner(struct job_model *m, const char *key, const char *suffix)
{
    for (uint32_t i = 0; i < JOB_WORKERS; i++) {
        const char *rest = skip_prefix(key, JOB_WORKER_NAMES[i]);
        if (rest != NULL && is_text(rest, suffix)) {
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

static bool is_running_on(const struct job_model *m, const char *name, uint32_t host)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    for (uint64_t i = 0; i < sim_programs_runs(programs); i++) {
        const struct sim_run *run = sim_programs_run(programs, i);
        if (!run->ended && run->host == host && is_text(run->name, name)) {
            return true;
        }
    }
    return false;
}

/* The program must not be a worker. */
static enum job_app get_app(const struct sim_run *run)
{
    bool is_cron = is_text(run->name, JOB_FLAKY_CRON) || is_text(run->name, JOB_HUNG_CRON);
    return is_cron ? JOB_APP_CRON : JOB_APP_TASKS;
}

/* Returns the ID of the task or cron run that has started the program. */
static const char *get_run_id(const struct sim_run *run)
{
    for (char **variable = run->env; *variable != NULL; variable++) {
        const char *id = skip_prefix(*variable, "CRON_RUN_ID=");
        if (id != NULL) {
            return id;
        }
    }
    return run->arguments;
}

static bool has_exited_with(const struct job_model *m, const struct job_record *record, int code)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    for (uint64_t i = 0; i < sim_programs_runs(programs); i++) {
        const struct sim_run *run = sim_programs_run(programs, i);
        if (run->ended && run->status == code && is_text(get_run_id(run), record->name)) {
            return true;
        }
    }
    return false;
}

/* Returns the name that the programs of a kind have in common if they must not overlap. */
static const char *get_exclusive_scope(struct job_model *m, const struct sim_run *run)
{
    if (is_text(run->name, JOB_KEYED_TASK)) {
        return get_record(m, get_run_id(run))->key;
    }
    return is_text(run->name, JOB_EXCLUSIVE_TASK) ? get_run_id(run) : run->name;
}

/* A worker, cron job, exclusive task or concurrency key has one process at a time. */
static void check_overlap(struct job_model *m, uint64_t number)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    const struct sim_run *run = sim_programs_run(programs, number);
    if (is_text(run->name, JOB_SHORT_TASK) || is_text(run->name, JOB_FAILING_TASK)) {
        return;
    }
    const char *scope = get_exclusive_scope(m, run);
    for (uint64_t i = 0; i < number; i++) {
        const struct sim_run *other = sim_programs_run(programs, i);
        if (is_text(other->name, run->name) && is_text(get_exclusive_scope(m, other), scope) &&
            (!other->ended || other->ended_us > run->started_us)) {
            safety_fail(cluster_safety(m->cluster), run->host, "exclusive work does not overlap",
                        "%s %s started while %s was running on n%" PRIu32, run->name,
                        get_run_id(run), get_run_id(other), other->host + 1);
        }
    }
}

static void check_drain(const struct job_model *m, const struct sim_run *run)
{
    if (m->nodes[run->host].is_drained[get_app(run)]) {
        safety_fail(cluster_safety(m->cluster), run->host, "a drained node runs no attempt",
                    "%s %s is running, but the app has reported that it is drained", run->name,
                    get_run_id(run));
    }
}

/* A task starts after the earlier ones with its key have finished, and before the later ones start. */
static void check_order(struct job_model *m, uint32_t host, const struct job_record *task)
{
    bool has_predecessor = false;
    for (uint32_t i = 0; i < m->records_count; i++) {
        const struct job_record *other = &m->records[i];
        if (other == task || !is_text(other->key, task->key)) {
            continue;
        }
        const bool is_earlier = other->created < task->created;
        if (is_earlier ? other->is_open : other->starts > 0) {
            safety_fail(cluster_safety(m->cluster), host, "tasks with one key run in order",
                        "%s has started, but the %s task %s is %s", task->name,
                        is_earlier ? "earlier" : "later", other->name, other->state);
        }
        has_predecessor |= is_earlier;
    }
    m->keys_passed += has_predecessor && task->starts == 1;
}

static void check_attempt(struct job_model *m, const struct sim_run *run)
{
    struct safety *safety = cluster_safety(m->cluster);
    struct job_record *record = get_record(m, get_run_id(run));
    if (++record->starts > record->claims) {
        safety_fail(safety, run->host, "an attempt is committed before it starts",
                    "%s has started %" PRIu32 " times with %" PRIu32 " committed attempts",
                    record->name, record->starts, record->claims);
    }
    if (is_text(run->name, JOB_KEYED_TASK)) {
        check_order(m, run->host, record);
    }
    /* An attempt does not count if it is postponed, or a graceful shutdown interrupts it. */
    bool is_limited = !is_text(run->name, JOB_EXCLUSIVE_TASK) && !is_text(run->name, JOB_HUNG_CRON);
    if (is_limited &&
        record->starts > 1 + JOB_RETRIES + record->shutdowns + record->postponements) {
        safety_fail(safety, run->host, "work starts at most 1 + retries times",
                    "%s has started %" PRIu32 " times", record->name, record->starts);
    }
    uint64_t incarnation = sim_process_incarnations(cluster_host(m->cluster, run->host));
    record->shutdowns += m->nodes[run->host].stopped_incarnation == incarnation;
    check_drain(m, run);
}

static void check_runs(struct job_model *m)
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

static bool is_attempt_on(struct job_model *m, const struct sim_run *run, uint32_t host)
{
    return !run->ended && run->host == host && find_worker(m, run->name) == NULL;
}

void job_model_on_stopping(void *ctx, uint32_t host)
{
    struct job_model *m = ctx;
    const struct sim_programs *programs = cluster_programs(m->cluster);
    check_runs(m);
    m->nodes[host].stopped_incarnation = sim_process_incarnations(cluster_host(m->cluster, host));
    for (uint64_t i = 0; i < sim_programs_runs(programs); i++) {
        const struct sim_run *run = sim_programs_run(programs, i);
        if (is_attempt_on(m, run, host)) {
            get_record(m, get_run_id(run))->shutdowns++;
        }
    }
}

/* ---- drain reports --------------------------------------------------------------------------- */

/* Applies the test of `moonkeeper drain` to an element of the `apps` in a node's status. */
static void read_drain_report(struct job_model *m, struct job_node *node, struct bytes app)
{
    char name[JOB_TEXT_MAX];
    view_text(app, "app", name, sizeof name);
    struct bytes report = view_get(app, "drain");
    if (view_bool(app, "is_stopping") || view_u64(report, "version") < node->drain ||
        view_u64(report, "count") > 0) {
        return;
    }
    for (uint32_t i = 0; i < JOB_APPS; i++) {
        if (is_text(name, APP_NAMES[i]) && !node->is_drained[i]) {
            node->is_drained[i] = true;
            m->apps_drained++;
        }
    }
}

static void poll_drain(struct job_model *m, uint32_t host)
{
    struct buffer status = {0};
    node_status(sim_process_node(cluster_host(m->cluster, host)), &status);
    struct bytes apps = view_get(buffer_bytes(&status), "apps");
    for (uint32_t i = 0; i < view_count(apps); i++) {
        read_drain_report(m, &m->nodes[host], view_at(apps, i));
    }
    buffer_close(&status);
    const struct sim_programs *programs = cluster_programs(m->cluster);
    for (uint64_t i = 0; i < sim_programs_runs(programs); i++) {
        const struct sim_run *run = sim_programs_run(programs, i);
        if (is_attempt_on(m, run, host)) {
            check_drain(m, run);
        }
    }
}

void job_model_poll(struct job_model *m)
{
    /* A report does not apply to the programs that started and ended before it. */
    check_runs(m);
    for (uint32_t host = 0; host < cluster_nodes(m->cluster); host++) {
        if (m->nodes[host].drain != 0 && sim_process_running(cluster_host(m->cluster, host))) {
            poll_drain(m, host);
        }
    }
}

/* ---- records of the scripts ------------------------------------------------------------------ */

static bool is_open_state(const char *state)
{
    return is_text(state, "queued") || is_text(state, "running");
}

static bool has_outcome(struct bytes run, const char *expected)
{
    char outcome[JOB_TEXT_MAX];
    return is_text(view_text(run, "outcome", outcome, sizeof outcome), expected);
}

static void check_task(struct job_model *m, const struct write *w, const struct job_record *task)
{
    char kind[JOB_TEXT_MAX];
    view_text(w->value, "kind", kind, sizeof kind);
    m->tasks_finished += task->is_open && !is_open_state(w->state);
    bool was_finished = !task->is_open && !task->is_lost; /* or was never submitted */
    /* A task may fail only after its last attempt, which an exclusive task never reaches. */
    bool may_fail =
        !is_text(kind, JOB_EXCLUSIVE_TASK) && task->claims > JOB_RETRIES + task->postponements;
    bool must_fail = has_outcome(w->value, "failed") && view_u64(w->value, "code") == JOB_FAIL_CODE;
    m->tasks_given_up += must_fail;
    if (was_finished || (is_text(w->state, "done") && !has_exited_with(m, task, 0)) ||
        (is_text(w->state, "failed") ? !may_fail && !must_fail : must_fail)) {
        safety_fail(cluster_safety(m->cluster), w->host, "task records are true",
                    "%s of kind %s has become %s after %" PRIu32 " attempts", task->name, kind,
                    w->state, task->claims);
    }
}

static void check_claim(struct job_model *m, const struct write *w, const struct job_record *run)
{
    bool is_exempt = strchr(w->name, '+') != NULL && run->created > m->pause;
    if (m->pause != 0 && !is_exempt) {
        safety_fail(cluster_safety(m->cluster), w->host, "a paused job starts no run",
                    "%s was claimed in entry %" PRIu64, w->name, w->index);
    }
    m->has_run_unpaused = m->pause == 0;
}

/* Returns the request for the run JOB/TIME+ID, or NULL. */
static struct job_request *find_request(struct job_model *m, const char *run_name)
{
    char name[2 * JOB_TEXT_MAX];
    snprintf(name, sizeof name, "%.*s/%s", (int)strcspn(run_name, "/"), run_name,
             strchr(run_name, '+') + 1);
    for (uint32_t i = 0; i < m->requests_count; i++) {
        if (is_text(m->requests[i].name, name)) {
            return &m->requests[i];
        }
    }
    return NULL;
}

/* Returns true if the job of the run JOB/SLOT has a run that is queued or running. */
static bool has_open_run(const struct job_model *m, const char *run_name)
{
    size_t prefix_size = strcspn(run_name, "/") + 1;
    for (uint32_t i = 0; i < m->records_count; i++) {
        if (m->records[i].is_open && strncmp(m->records[i].name, run_name, prefix_size) == 0) {
            return true;
        }
    }
    return false;
}

/* A request yields one run, which is skipped at once only if it would overlap another. */
static void check_request(struct job_model *m, const struct write *w, const struct job_record *run)
{
    struct safety *safety = cluster_safety(m->cluster);
    struct job_request *request = find_request(m, run->name);
    if (request == NULL || (request->run != NULL && request->run != run)) {
        safety_fail(safety, w->host, "a request yields one run", "%s has no request of its own",
                    run->name);
        return;
    }
    if (request->run == NULL && !is_text(w->state, "queued") && !has_open_run(m, run->name)) {
        safety_fail(safety, w->host, "a request yields one run", "%s is %s, but its job was idle",
                    run->name, w->state);
    }
    request->run = run;
}

static void check_cron_run(struct job_model *m, const struct write *w, const struct job_record *run)
{
    bool is_hung = skip_prefix(w->name, JOB_HUNG_CRON "/") != NULL;
    if (strchr(w->name, '+') != NULL) {
        check_request(m, w, run);
    }
    bool has_ended = run->is_open && !is_open_state(w->state);
    if (is_text(w->state, "running") && is_hung) {
        m->hung = run;
    } else if (is_text(w->state, "running")) {
        check_claim(m, w, run);
    }
    m->runs_paused += m->pause != 0 && !is_hung && has_ended && is_text(w->state, "skipped");
    if (!is_hung || !has_ended) {
        return;
    }
    m->runs_canceled++;
    if (!run->is_canceled || !is_text(w->state, "canceled")) {
        safety_fail(cluster_safety(m->cluster), w->host, "only a cancel ends a hung run",
                    "%s has become %s", run->name, w->state);
    }
}

/* Checks a run if it has a new state or attempt. The checks see the previous record. */
static void observe_run(struct job_model *m, uint32_t host, struct bytes value)
{
    char name[JOB_TEXT_MAX], state[JOB_TEXT_MAX];
    bool is_task = strchr(view_text(value, "id", name, sizeof name), '/') == NULL;
    const struct write w = {.host = host,
                            .index = m->applied,
                            .name = name,
                            .state = view_text(value, "state", state, sizeof state),
                            .value = value};
    struct job_record *run = get_record(m, name);
    bool is_claim = is_text(state, "running") && view_u64(value, "token") != run->token;
    if (run->created == 0) {
        run->created = m->applied;
        view_text(value, "concurrency_key", run->key, sizeof run->key);
    }
    if (is_claim || !is_text(state, run->state)) {
        (is_task ? check_task : check_cron_run)(m, &w, run);
    }
    if (is_text(run->state, "running") && has_outcome(value, "postponed")) {
        run->postponements++;
        m->tasks_postponed++;
    }
    snprintf(run->state, sizeof run->state, "%s", state);
    run->is_open = is_open_state(state);
    run->is_lost = view_bool(value, "lost");
    run->token = view_u64(value, "token");
    run->claims += is_claim;
}

static void observe_queue(struct job_model *m, uint32_t host, const char *queue)
{
    struct buffer args = {0}, page = {0};
    write_map(&args, 1);
    write_text_field(&args, "queue", queue);
    const struct machine_query query = {.machine = bytes_of_string(AUTH_JOBS_MACHINE),
                                        .name = bytes_of_string("runs"),
                                        .args = buffer_bytes(&args)};
    struct node *node = sim_process_node(cluster_host(m->cluster, host));
    struct errmsg errmsg;
    enum err err = machines_query(node_machines(node), &query, &page, &errmsg);
    ASSERT(err == ERR_OK);
    ASSERT(view_get(buffer_bytes(&page), "next").size == 0);
    struct bytes runs = view_get(buffer_bytes(&page), "runs");
    for (uint32_t i = 0; i < view_count(runs); i++) {
        observe_run(m, host, view_at(runs, i));
    }
    buffer_close(&page);
    buffer_close(&args);
}

/* A node that claims a worker has applied all earlier orders. */
static void on_holder(struct job_model *m, const struct write *w)
{
    struct job_worker *worker = find_owner(m, w->name, "/holder");
    if (worker != NULL) {
        m->orders_confirmed += worker->confirmed != worker->order;
        worker->confirmed = worker->order;
    }
}

/* ---- commands -------------------------------------------------------------------------------- */

static void on_order(struct job_model *m, const struct write *w)
{
    struct job_worker *worker = find_owner(m, w->name, "/order");
    worker->order = w->index;
    worker->is_stopped = is_text(w->state, "stopped");
}

static void on_task(struct job_model *m, const struct write *w)
{
    get_record(m, w->name)->is_open = true;
}

static void on_request(struct job_model *m, const struct write *w)
{
    ASSERT(m->requests_count < JOB_RECORDS_MAX);
    struct job_request *request = &m->requests[m->requests_count++];
    snprintf(request->name, sizeof request->name, "%s", w->name);
}

static void on_job_command(struct job_model *m, uint32_t host, struct bytes command)
{
    char verb[JOB_TEXT_MAX], queue[JOB_TEXT_MAX], kind[JOB_TEXT_MAX / 2], name[JOB_TEXT_MAX];
    struct bytes args = view_at(command, 1);
    view_as_text(view_at(command, 0), verb, sizeof verb);
    view_text(args, "queue", queue, sizeof queue);
    view_text(args, "kind", kind, sizeof kind);
    if (is_text(verb, "submit") && is_text(queue, APP_NAMES[JOB_APP_TASKS])) {
        snprintf(name, sizeof name, "%" PRIx64, m->applied);
        on_task(m, &(struct write){.name = name});
    } else if (is_text(verb, "submit")) {
        snprintf(name, sizeof name, "%s/%016" PRIx64, kind, m->applied);
        on_request(m, &(struct write){.name = name});
    } else if (is_text(verb, "cancel")) {
        struct job_record *run = get_record(m, view_text(args, "id", name, sizeof name));
        run->is_canceled = true;
        m->canceled = run;
    } else if (is_text(verb, "pause") && m->pause == 0) {
        m->pause = m->applied;
        m->has_run_unpaused = false;
    } else if (is_text(verb, "resume")) {
        m->pause = 0;
    }
    /* Only "wake" has no queue, and it starts no attempt. */
    if (queue[0] != 0) {
        observe_queue(m, host, queue);
    }
}

static void on_drain(struct job_model *m, const struct write *w)
{
    struct job_node *node = &m->nodes[strtoul(w->name, NULL, 10) - 1];
    if (!is_text(w->state, "draining")) {
        node->drain = 0;
        memset(node->is_drained, 0, sizeof node->is_drained);
    } else if (node->drain == 0) {
        node->drain = w->index;
    }
}

static const struct {
    const char *prefix;
    void (*apply)(struct job_model *m, const struct write *w);
} KEYS[] = {
    {"lock/singleton/worker/", on_holder},
    {"mk.control/singleton/worker/", on_order},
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
    check_runs(m);
    if (entry->kind != ENTRY_COMMAND || outcome != ERR_OK || duplicate) {
        return;
    }
    struct entry_origin origin;
    struct bytes command = entry_command(entry->payload, &origin);
    if (bytes_is(entry->machine, AUTH_JOBS_MACHINE)) {
        on_job_command(m, host, command);
    }
    if (!bytes_is(entry->machine, "kv")) {
        return;
    }
    struct bytes args = view_at(command, 1);
    struct bytes ops = view_get(args, "ops");
    observe(m, host, pos.index, args);
    for (uint32_t i = 0; i < view_count(ops); i++) {
        observe(m, host, pos.index, view_at(ops, i));
    }
}

/* ---- convergence ----------------------------------------------------------------------------- */

/* Returns the name of an app or worker that has yet to leave a draining node, or NULL. */
static const char *find_undrained(const struct job_model *m, uint32_t host)
{
    const struct job_node *node = &m->nodes[host];
    if (!node->is_drained[JOB_APP_TASKS]) {
        return APP_NAMES[JOB_APP_TASKS];
    }
    /* A drain waits for a cron run, even for one that never ends. */
    if (!node->is_drained[JOB_APP_CRON] && !is_running_on(m, JOB_HUNG_CRON, host)) {
        return APP_NAMES[JOB_APP_CRON];
    }
    for (uint32_t i = 0; i < JOB_WORKERS; i++) {
        if (is_running_on(m, JOB_WORKER_NAMES[i], host)) {
            return "a worker";
        }
    }
    return NULL;
}

bool job_model_is_drained(const struct job_model *m, struct buffer *out)
{
    for (uint32_t host = 0; host < cluster_nodes(m->cluster); host++) {
        const char *name = m->nodes[host].drain != 0 ? find_undrained(m, host) : NULL;
        if (name != NULL) {
            buffer_add_format(out, "the drain of n%" PRIu32 " waits for %s", host + 1, name);
            return false;
        }
    }
    return true;
}

bool job_model_is_settled(const struct job_model *m, struct buffer *out)
{
    for (uint32_t i = 0; i < m->requests_count; i++) {
        if (m->requests[i].run == NULL) {
            buffer_add_format(out, "the request %s has no run", m->requests[i].name);
            return false;
        }
    }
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
        if ((!worker->is_stopped && worker->confirmed != worker->order) ||
            count_processes(m, JOB_WORKER_NAMES[i]) != !worker->is_stopped) {
            buffer_add_format(out, "the worker %s does not obey order %" PRIu64,
                              JOB_WORKER_NAMES[i], worker->order);
            return false;
        }
    }
    return true;
}
