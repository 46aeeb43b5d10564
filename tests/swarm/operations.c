#include "swarm/operations.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#include "node/options.h"
#include "sim/fs/disk.h"
#include "sim/sim_programs.h"
#include "swarm/alerts.h"
#include "swarm/config.h"
#include "swarm/job_model.h"
#include "swarm/reports.h"
#include "wire/problem.h"
#include "wire/writer.h"

enum {
    MS = 1000,
    SECOND = 1000 * MS,
    FAULT_UNIT_US = 500 * MS, /* Faults last up to twelve units, which exceeds every lease. */
    FAULTS_US = 25 * SECOND,
    COMMAND_GAP_US_MAX = 700 * MS,
    POLL_US = 100 * MS,
    SETTLED_US = 2 * SECOND, /* time for which the final state must last */
    RECOVERY_US_MAX = 120 * SECOND,
    RELAPSE_US = 8 * SECOND,
    APPS = 4,
};

/* The time limits are short, so that leases expire and work moves within a fault. */
static const char apps_config[] =
    "local retries = 2 -- must equal JOB_RETRIES\n"
    "local function kind(name, retries, exclusive)\n"
    "  return { argv = { name, '{id}' }, retries = retries, exclusive = exclusive }\n"
    "end\n"
    "local function keyed(name)\n"
    "  -- The codes must equal JOB_POSTPONE_CODE and JOB_FAIL_CODE.\n"
    "  return { argv = { name, '{id}' }, retries = retries, postpone_code = 75, fail_code = 65 }\n"
    "end\n"
    "local function job(name, retries, spread)\n"
    "  return { name = name, argv = { name }, schedule = '* * * * *',\n"
    "    retries = retries, retry_ms = 300, lease_ms = 1000, spread = spread }\n"
    "end\n"
    "local function worker(name)\n"
    "  return { name = name, argv = { name }, lease_ms = 1000, stop_ms = 500 }\n"
    "end\n"
    "return { apps = {\n"
    "  { name = 'tasks', script = 'bundled:tasks', config = { slots = 2, retry_ms = 50,\n"
    "    move_after_ms = 500, lease_ms = 1400, stop_ms = 500, finish_ms = 500, kinds = {\n"
    "      " JOB_SHORT_TASK " = kind('" JOB_SHORT_TASK "', retries),\n"
    "      " JOB_FAILING_TASK " = kind('" JOB_FAILING_TASK "', retries),\n"
    "      " JOB_KEYED_TASK " = keyed('" JOB_KEYED_TASK "'),\n"
    "      " JOB_EXCLUSIVE_TASK " = kind('" JOB_EXCLUSIVE_TASK "', 1000, true) } } },\n"
    "  { name = 'cron', script = 'bundled:cron', config = { stop_ms = 500, finish_ms = 500,\n"
    "    jobs = { job('" JOB_FLAKY_CRON "', retries), job('" JOB_HUNG_CRON "', 1000, true) } } },\n"
    "  { name = 'worker', script = 'bundled:worker', config = { workers = {\n"
    "    worker('" JOB_FIRST_WORKER "'), worker('" JOB_SECOND_WORKER "') } } },\n"
    "  " ALERTS_APP " } }\n";

/* Consecutive seeds take turns, so that even the shortest test has both special variants. */
enum {
    VARIANT_OUTAGE = 1,
    VARIANT_NO_FAULTS = 2,
    VARIANT_FIRST_WITH_LOSSES = 3,
    VARIANT_FIRST_WITH_LASTING_FAULT = 4,
    VARIANTS = 6,
};

struct run {
    uint64_t variant;
    struct rng rng;
    struct config config;
    struct script_app apps[APPS];
    struct cluster *cluster;
    struct faults faults;
    struct job_model model;
    struct reports reports;
    struct alerts alerts;
    uint32_t lost_host; /* stays down until the end, or CLUSTER_NO_HOST */
    bool is_operating;  /* commands are being issued */
    bool awaits_slot; /* after the last resume, wait for the schedule instead of requesting a run */
};

/* ---- setup ----------------------------------------------------------------------------------- */

static struct cluster_options make_options(struct run *r, const struct swarm_options *options)
{
    struct cluster_options o = cluster_defaults(options->seed);
    o.nodes = rng_chance(&r->rng, 0.8) ? 3 : 5;
    /* A node that catches up from a snapshot must rebuild its views of the keys. */
    o.snapshot.entries = rng_chance(&r->rng, 0.5) ? 50 : 0;
    o.snapshot.keep_entries = 0;
    o.clients.clients = 1;
    o.clients.pause = (struct sim_span){.min_us = 500 * MS, .max_us = 2 * SECOND};
    o.scripts = r->apps;
    o.scripts_count = APPS;
    o.script_limits = config_script_limits(&r->config);
    o.for_scripts = true;
    o.applied = job_model_on_applied;
    o.observer_ctx = &r->model;
    o.promised = faults_on_promise;
    o.promised_ctx = &r->faults;
    o.in_transfer = faults_on_snapshot_step;
    o.in_transfer_ctx = &r->faults;
    o.live = options->live;
    o.live_ctx = options->live_ctx;
    return o;
}

static struct fault_plan make_fault_plan(struct run *r, const struct cluster_options *o)
{
    struct fault_plan plan = {.unit_us = FAULT_UNIT_US,
                              .interval = {.max_us = rng_range(&r->rng, 1, 5) * FAULT_UNIT_US},
                              .net = o->net,
                              .disk = o->disk,
                              .segment_bytes = o->segment_bytes};
    double density = 0.1 + 0.8 * rng_unit(&r->rng);
    for (uint32_t i = 0; i < FAULT_COUNT; i++) {
        plan.enabled[i] = rng_chance(&r->rng, density);
    }
    /* Exclusion needs bounded clock drift, and every node must recover. A step of the wall clock
     * can suspend a cron job until an operator intervenes. */
    plan.enabled[FAULT_CLOCK_JUMP] = plan.enabled[FAULT_WALL_CLOCK] = false;
    plan.enabled[FAULT_DAMAGE] = plan.enabled[FAULT_MEMBERS] = false;
    if (r->variant >= VARIANT_FIRST_WITH_LOSSES) {
        plan.request_loss = 0.1 * rng_unit(&r->rng);
    }
    return plan;
}

/* Sets the exit code of the keyed tasks that start from now on. */
static void define_keyed_program(struct run *r, int code)
{
    const struct sim_program program = {JOB_KEYED_TASK, SIM_EVERY_HOST,
                                        .run = {.min_us = 1 * MS, .max_us = 2 * SECOND},
                                        .code = code};
    sim_programs_define(cluster_programs(r->cluster), &program);
}

/* The programs that never exit must be killed in half of the runs. */
static void define_programs(struct run *r)
{
    enum sim_stopping stopping = rng_chance(&r->rng, 0.5) ? SIM_STOP_IGNORES : SIM_STOP_TERMINATES;
    const struct sim_program programs[] = {
        {JOB_SHORT_TASK, SIM_EVERY_HOST, .run = {.min_us = 1 * MS, .max_us = 50 * MS}},
        {JOB_FAILING_TASK, SIM_EVERY_HOST, .run = {.min_us = 1 * MS, .max_us = SECOND}, .code = 1},
        {JOB_EXCLUSIVE_TASK, SIM_EVERY_HOST, .run = {.min_us = SECOND, .max_us = 5 * SECOND}},
        {JOB_FLAKY_CRON, SIM_EVERY_HOST, .run = {.min_us = 1 * MS, .max_us = SECOND}, .code = 1},
        {JOB_HUNG_CRON, SIM_EVERY_HOST, .forever = true, .stopping = stopping},
        {JOB_FIRST_WORKER, SIM_EVERY_HOST, .forever = true, .stopping = stopping},
        {JOB_SECOND_WORKER, SIM_EVERY_HOST, .forever = true, .stopping = stopping},
    };
    for (size_t i = 0; i < sizeof programs / sizeof programs[0]; i++) {
        sim_programs_define(cluster_programs(r->cluster), &programs[i]);
    }
    /* Exclusive tasks must succeed even if one host fails them faster than the others run them. */
    if (rng_chance(&r->rng, 0.3) && r->variant != VARIANT_NO_FAULTS) {
        const struct sim_program broken = {JOB_EXCLUSIVE_TASK, .host = 0, .run = {.max_us = MS},
                                           .code = 1};
        sim_programs_define(cluster_programs(r->cluster), &broken);
    }
}

/* ---- the operator ---------------------------------------------------------------------------- */

static uint32_t pick(struct run *r, uint32_t count)
{
    return (uint32_t)rng_range(&r->rng, 0, count);
}

/* The model learns from the log whether a command took effect. */
static void ignore_reply(void *ctx, const struct node_reply *reply)
{
    (void)ctx;
    (void)reply;
}

struct field {
    const char *name, *text;
};

/* Proposes a command through a random node. */
static void propose_take(struct run *r, struct buffer *params, const char *label,
                         struct field field)
{
    uint32_t host = pick(r, cluster_nodes(r->cluster));
    cluster_note(r->cluster, host, "operator: %s %s=%s", label, field.name, field.text);
    sim_process_call(cluster_host(r->cluster, host), bytes_of_string("propose"),
                     buffer_bytes(params), ignore_reply, NULL);
    buffer_close(params);
}

static void command_queue(struct run *r, enum job_app app, const char *command, struct field field)
{
    bool has_slot = app == JOB_APP_CRON && strcmp(command, "submit") == 0;
    struct buffer params = {0};
    write_array(&params, 3);
    write_text(&params, AUTH_JOBS_MACHINE);
    write_text(&params, command);
    write_map(&params, has_slot ? 3 : 2);
    write_text_field(&params, "queue", app == JOB_APP_CRON ? "cron" : "tasks");
    write_text_field(&params, field.name, field.text);
    if (has_slot) {
        write_text_field(&params, "slot", "now");
    }
    propose_take(r, &params, command, field);
}

/* Writes a record with one field. */
__attribute__((format(printf, 3, 4))) static void set_key(struct run *r, struct field field,
                                                          const char *key_format, ...)
{
    char key[2 * JOB_TEXT_MAX];
    va_list args;
    va_start(args, key_format);
    vsnprintf(key, sizeof key, key_format, args);
    va_end(args);
    struct buffer params = {0};
    write_array(&params, 3);
    write_text(&params, "kv");
    write_text(&params, "set");
    write_map(&params, 2);
    write_text_field(&params, "key", key);
    write_text(&params, "value");
    write_map(&params, 1);
    write_text_field(&params, field.name, field.text);
    propose_take(r, &params, key, field);
}

/* A control record without a state lifts the previous one. */
static struct field make_control(const char *state, bool is_set)
{
    return is_set ? (struct field){"state", state} : (struct field){"user", "operator"};
}

static void submit_tasks(struct run *r)
{
    static const char *const kinds[] = {JOB_SHORT_TASK, JOB_FAILING_TASK, JOB_EXCLUSIVE_TASK};
    uint32_t kind = pick(r, 3);
    /* A burst of short tasks exceeds the free slots. */
    for (uint32_t count = kind == 0 ? 1 + pick(r, 8) : 1; count > 0; count--) {
        command_queue(r, JOB_APP_TASKS, "submit", (struct field){"kind", kinds[kind]});
    }
}

static void submit_keyed_tasks(struct run *r)
{
    for (uint32_t count = 1 + pick(r, 3); count > 0; count--) {
        const struct field key = {"concurrency_key", rng_chance(&r->rng, 0.5) ? "a" : "b"};
        struct buffer params = {0};
        write_array(&params, 3);
        write_text(&params, AUTH_JOBS_MACHINE);
        write_text(&params, "submit");
        write_map(&params, 3);
        write_text_field(&params, "queue", "tasks");
        write_text_field(&params, "kind", JOB_KEYED_TASK);
        write_text_field(&params, key.name, key.text);
        propose_take(r, &params, "submit", key);
    }
}

static void request_run_of(struct run *r, const char *job)
{
    command_queue(r, JOB_APP_CRON, "submit", (struct field){"kind", job});
}

static void request_run(struct run *r)
{
    request_run_of(r, rng_chance(&r->rng, 0.5) ? JOB_FLAKY_CRON : JOB_HUNG_CRON);
}

static void set_paused(struct run *r, bool is_paused)
{
    command_queue(r, JOB_APP_CRON, is_paused ? "pause" : "resume",
                  (struct field){"kind", JOB_FLAKY_CRON});
}

static void pause_or_resume(struct run *r)
{
    set_paused(r, r->model.pause == 0);
}

static void cancel_run(struct run *r)
{
    if (r->model.hung != NULL) {
        command_queue(r, JOB_APP_CRON, "cancel", (struct field){"id", r->model.hung->name});
    }
}

/* An order that is not a stop starts or restarts the worker. */
static void order_worker(struct run *r)
{
    const char *name = JOB_WORKER_NAMES[pick(r, JOB_WORKERS)];
    set_key(r, make_control("stopped", rng_chance(&r->rng, 0.4)),
            "mk.control/singleton/worker/%s/order", name);
}

static void set_draining(struct run *r, uint32_t host, bool is_draining)
{
    set_key(r, make_control("draining", is_draining), "mk.control/node/n%" PRIu32 "/drain",
            host + 1);
}

static void drain_or_undrain(struct run *r)
{
    uint32_t host = pick(r, cluster_nodes(r->cluster));
    set_draining(r, host, r->model.nodes[host].drain == 0 && rng_chance(&r->rng, 0.5));
}

static void on_command(void *ctx, uint64_t unused)
{
    static void (*const commands[])(struct run *) = {
        submit_tasks, submit_tasks,    request_run,      request_run,        cancel_run,
        order_worker, pause_or_resume, drain_or_undrain, submit_keyed_tasks,
    };
    static const int codes[] = {0, 0, JOB_POSTPONE_CODE, JOB_POSTPONE_CODE, JOB_FAIL_CODE};
    struct run *r = ctx;
    if (r->is_operating) {
        define_keyed_program(r, codes[pick(r, sizeof codes / sizeof codes[0])]);
        commands[pick(r, sizeof commands / sizeof commands[0])](r);
        world_after(cluster_world(r->cluster), pick(r, COMMAND_GAP_US_MAX), on_command, r, unused);
    }
}

/* ---- recovery -------------------------------------------------------------------------------- */

static bool is_healthy(struct run *r, uint32_t host, struct buffer *out)
{
    struct sim_process *process = cluster_host(r->cluster, host);
    if (!sim_process_running(process)) {
        buffer_add_format(out, "n%" PRIu32 " is not running", host + 1);
        return false;
    }
    struct problems problems = {0};
    node_check_health(sim_process_node(process), &problems);
    for (uint32_t i = 0; i < problems.count && out->size == 0; i++) {
        if (problems.at[i].severity != SEVERITY_WARNING && !reports_is_expected(&problems.at[i])) {
            buffer_add_format(out, "n%" PRIu32 " reports: %s", host + 1, problems.at[i].cause);
        }
    }
    problems_close(&problems);
    return out->size == 0;
}

/* A stage of the recovery issues its commands until they are committed. It returns true if its goal
 * is reached, and otherwise sets obstacle. */
typedef bool (*stage_fn)(struct run *r, struct buffer *obstacle);

/* Lets the drains finish, which takes one node that is not draining. */
static bool finish_drains(struct run *r, struct buffer *obstacle)
{
    bool has_successor = false;
    for (uint32_t host = 0; host < cluster_nodes(r->cluster); host++) {
        has_successor |= r->model.nodes[host].drain == 0;
    }
    if (!has_successor) {
        set_draining(r, 0, false);
    }
    return job_model_is_drained(&r->model, obstacle);
}

/* Undrains the nodes and lets the work end. */
static bool finish_work(struct run *r, struct buffer *obstacle)
{
    for (uint32_t host = 0; host < cluster_nodes(r->cluster); host++) {
        if (r->model.nodes[host].drain != 0) {
            set_draining(r, host, false);
        }
    }
    bool is_done = job_model_is_settled(&r->model, obstacle);
    for (uint32_t host = 0; host < cluster_nodes(r->cluster) && is_done; host++) {
        is_done = is_healthy(r, host, obstacle);
    }
    return is_done;
}

/* Resumes the flaky job and lets it run. */
static bool resume_job(struct run *r, struct buffer *obstacle)
{
    bool is_idle = finish_work(r, obstacle);
    if (r->model.has_run_unpaused) {
        return is_idle;
    }
    if (r->model.pause != 0) {
        set_paused(r, false);
    } else if (is_idle && !r->awaits_slot) {
        request_run_of(r, JOB_FLAKY_CRON);
    }
    buffer_close(obstacle);
    buffer_add_format(obstacle, "the job " JOB_FLAKY_CRON " has not run since it was resumed");
    return false;
}

/* Advances the simulation by one polling interval. Returns false on a violation. */
static bool advance(struct run *r)
{
    if (cluster_run(r->cluster, POLL_US)) {
        job_model_poll(&r->model);
        reports_poll(&r->reports, &r->model);
        alerts_poll(&r->alerts);
    }
    return safety_violation(cluster_safety(r->cluster)) == NULL;
}

/* A node can exit because of a fault that has ended. */
static void boot_hosts(struct run *r)
{
    for (uint32_t host = 0; host < cluster_nodes(r->cluster); host++) {
        if (host != r->lost_host && sim_process_down(cluster_host(r->cluster, host))) {
            sim_process_boot(cluster_host(r->cluster, host));
        }
    }
}

/* Runs until the goal of a stage has held for hold_us. Returns false on a violation. */
static bool run_stage(struct run *r, const char *invariant, stage_fn stage, uint64_t hold_us)
{
    for (uint64_t waited_us = 0, held_us = 0; held_us < hold_us; waited_us += POLL_US) {
        boot_hosts(r);
        if (!advance(r)) {
            return false;
        }
        struct buffer obstacle = {0};
        held_us = stage(r, &obstacle) ? held_us + POLL_US : 0;
        if (held_us == 0 && waited_us >= RECOVERY_US_MAX) {
            safety_fail(cluster_safety(r->cluster), 0, invariant, "%s", buffer_text(&obstacle));
        }
        buffer_close(&obstacle);
    }
    return true;
}

/* Returns false on a violation. */
static bool await_recovery(struct run *r)
{
    const char *invariant = "commands take effect and work ends";
    swarm_clear_faults(r->cluster);
    return run_stage(r, invariant, finish_drains, POLL_US) &&
           run_stage(r, invariant, finish_work, SETTLED_US) &&
           run_stage(r, invariant, resume_job, POLL_US);
}

/* Returns false on a violation. */
static bool run_for(struct run *r, uint64_t duration_us)
{
    for (uint64_t elapsed_us = 0; elapsed_us < duration_us; elapsed_us += POLL_US) {
        if (!advance(r)) {
            return false;
        }
    }
    return true;
}

/* The faults end before most reports are due, so this breaks a worker and a kind on all hosts. */
static void run_outage(struct run *r)
{
    const char *worker = JOB_WORKER_NAMES[pick(r, JOB_WORKERS)];
    const char *const names[] = {worker, JOB_SHORT_TASK};
    for (size_t i = 0; i < sizeof names / sizeof names[0]; i++) {
        const struct sim_program broken = {names[i], SIM_EVERY_HOST, .run = {.max_us = 50 * MS},
                                           .code = 1};
        sim_programs_define(cluster_programs(r->cluster), &broken);
    }
    set_key(r, make_control("stopped", false), "mk.control/singleton/worker/%s/order", worker);
    for (uint32_t count = 2 + pick(r, 3); count > 0; count--) {
        command_queue(r, JOB_APP_TASKS, "submit", (struct field){"kind", JOB_SHORT_TASK});
    }
    run_for(r, REPORTS_OUTAGE_US);
}

/* Returns false on a violation. */
static bool run_faults(struct run *r, uint64_t duration_us)
{
    r->reports.is_disturbed = r->alerts.is_faulty = true;
    faults_start(&r->faults);
    const bool is_safe = run_for(r, duration_us);
    faults_stop(&r->faults);
    r->alerts.is_faulty = false;
    return is_safe;
}

/* ---- notifications --------------------------------------------------------------------------- */

static void inject_lasting_fault(struct run *r, uint32_t host)
{
    struct sim_process *process = cluster_host(r->cluster, host);
    const uint32_t choice = pick(r, 5);
    if (choice == 0) {
        r->lost_host = host;
        sim_process_terminate(process, SIM_END_HOST);
    } else if (choice <= 2) {
        const struct sim_disk_fault fault = {.kind = choice == 1 ? SIM_DISK_FULL : SIM_DISK_STALL,
                                             .slower_us = 2 * RECOVERY_US_MAX};
        cluster_note(r->cluster, host, "lasting fault of the disk");
        sim_disk_fault(process, &fault, NULL);
    } else {
        cluster_isolate(r->cluster, host);
    }
}

/* Brings the faults back, and leaves one in place. That fault begins while the messages about the
 * others are on their way, and may end with an outage of the receiver. */
static void relapse(struct run *r)
{
    run_faults(r, RELAPSE_US);
    swarm_clear_faults(r->cluster);
    r->alerts.is_faulty = true;
    run_for(r, pick(r, RELAPSE_US));
    boot_hosts(r);
    inject_lasting_fault(r, pick(r, cluster_nodes(r->cluster)));
    run_for(r, pick(r, RELAPSE_US));
    r->alerts.is_faulty = false;
}

static bool compare_alerts(struct run *r, struct buffer *obstacle)
{
    return alerts_are_true(&r->alerts, obstacle);
}

/* ---- entry point ----------------------------------------------------------------------------- */

static void run_phases(struct run *r)
{
    swarm_vary_first_slot(r->cluster, &r->rng);
    cluster_boot_all(r->cluster);
    sim_clients_start(cluster_clients(r->cluster));
    r->is_operating = true;
    on_command(r, 0);
    const bool is_safe =
        r->variant == VARIANT_NO_FAULTS ? run_for(r, FAULTS_US) : run_faults(r, FAULTS_US);
    r->is_operating = false;
    define_keyed_program(r, 0);
    if (!is_safe || !await_recovery(r)) {
        return;
    }
    if (r->variant == VARIANT_OUTAGE) {
        run_outage(r);
    } else if (r->variant >= VARIANT_FIRST_WITH_LASTING_FAULT) {
        relapse(r);
    }
    run_stage(r, "the last message is true", compare_alerts, ALERTS_DELAY_US);
}

void swarm_run_operations(const struct swarm_options *options, struct swarm_result *result,
                          struct buffer *out)
{
    struct run r = {.variant = options->seed % VARIANTS, .lost_host = CLUSTER_NO_HOST};
    rng_seed(&r.rng, options->seed ^ UINT64_C(0x4f505321));
    swarm_config_load_apps(apps_config, NULL, APPS, &r.config, r.apps);
    const struct cluster_options cluster_options = make_options(&r, options);
    const struct fault_plan plan = make_fault_plan(&r, &cluster_options);
    r.cluster = r.model.cluster = swarm_begin(options, &cluster_options, result);
    r.awaits_slot = rng_chance(&r.rng, 0.25); /* A slot can be a minute away. */
    faults_init(&r.faults, r.cluster, &plan, rng_next(&r.rng));
    r.faults.stopping = job_model_on_stopping;
    r.faults.stopping_ctx = &r.model;
    alerts_init(&r.alerts, r.cluster, rng_next(&r.rng));
    define_programs(&r);
    run_phases(&r);
    result->knobs[SWARM_TASKS_FINISHED] = r.model.tasks_finished;
    result->knobs[SWARM_KEYS_PASSED] = r.model.keys_passed;
    result->knobs[SWARM_TASKS_POSTPONED] = r.model.tasks_postponed;
    result->knobs[SWARM_TASKS_GIVEN_UP] = r.model.tasks_given_up;
    result->knobs[SWARM_RUNS_PAUSED] = r.model.runs_paused;
    result->knobs[SWARM_RUNS_CANCELED] = r.model.runs_canceled;
    result->knobs[SWARM_ORDERS_CONFIRMED] = r.model.orders_confirmed;
    result->knobs[SWARM_RUNS_REQUESTED] = r.model.requests_count;
    result->knobs[SWARM_APPS_DRAINED] = r.model.apps_drained;
    result->knobs[SWARM_ALERTS] = r.alerts.messages;
    swarm_finish(options, r.cluster, &cluster_options, r.faults.count, result, out);
    config_close(&r.config);
}
