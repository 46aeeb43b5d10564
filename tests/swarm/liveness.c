#include "swarm/liveness.h"

#include <inttypes.h>
#include <string.h>

#include "node/options.h"
#include "sim/sim_programs.h"
#include "swarm/config.h"
#include "wire/problem.h"

enum {
    MS = 1000,
    SECOND = 1000 * MS,
    POLL_US = 250 * MS,
    STARTUP_US_MAX = 20 * SECOND,
    DELAYS_US = 75 * SECOND, /* longer than the interval of the cron jobs */
    RECOVERY_US = 10 * SECOND,
    WRITE_GAP_US_MAX = 15 * SECOND,
    DISK_STALL_US = 5 * SECOND,
    /* Linux adds this to the round-trip time to compute TCP's RTO. */
    RETRANSMISSION_US_MIN = 200 * MS,
    CLOCK_RATE_PPM_MAX = 500,
};

struct condition {
    const char *name;
    uint64_t round_trip_us; /* mean; the jitter is 20% */
    double loss;            /* probability that a frame must be retransmitted */
    uint64_t pause_us;      /* duration of each pause, or 0 for no pauses */
    bool disk_stalls;
    bool transfers;
};

/* The tolerated conditions come first. */
static const struct condition CONDITIONS[SWARM_LIVENESS_CONDITIONS] = {
    {"200 ms round trips", .round_trip_us = 200 * MS},
    {"30 ms round trips with 1% loss", .round_trip_us = 30 * MS, .loss = 0.01},
    {"400 ms pauses", .round_trip_us = 2 * MS, .pause_us = 400 * MS},
    {"5 s disk stalls", .round_trip_us = 2 * MS, .disk_stalls = true},
    {"200 ms round trips, 1% loss, 400 ms pauses and 5 s disk stalls", .round_trip_us = 200 * MS,
     .loss = 0.01, .pause_us = 400 * MS, .disk_stalls = true},
    {"3 s pauses", .round_trip_us = 2 * MS, .pause_us = 3 * SECOND},
    {"leadership transfers", .round_trip_us = 30 * MS, .transfers = true},
    {"3 s pauses and leadership transfers", .round_trip_us = 2 * MS, .pause_us = 3 * SECOND,
     .transfers = true},
};

#define LEADER_WORKER "leader-worker"
#define WORKER        "worker"
#define SINGLETON     "singleton"
#define LONG_JOB      "long-job"
#define SHORT_JOB     "short-job"

static const char apps_config[] =
    "return { apps = {\n"
    "  { name = 'leader', script = 'bundled:leader', config = { programs = {\n"
    "    { name = 'leader', argv = { '" LEADER_WORKER "' } } } } },\n"
    "  { name = 'worker', script = 'bundled:worker', config = { workers = {\n"
    "    { name = 'worker', argv = { '" WORKER "' } } } } },\n"
    "  { name = 'cron', script = 'bundled:cron', config = { jobs = {\n"
    "    { name = 'long', schedule = '* * * * *', spread = true,\n"
    "      argv = { '" LONG_JOB "' } },\n"
    "    { name = 'short', schedule = '* * * * *', spread = true,\n"
    "      argv = { '" SHORT_JOB "' } } } } } } }\n";

static const char singleton_source[] = "local mk = require 'moonkeeper'\n"
                                       "mk.singleton('liveness', function()\n"
                                       "  mk.exec.spawn { '" SINGLETON "' }\n"
                                       "end)\n";

enum { BUNDLED_APPS = 3 };

struct run {
    const struct condition *condition;
    bool is_tolerated;
    struct rng rng;
    struct config config;
    struct script_app apps[BUNDLED_APPS + 1];
    struct cluster *cluster;
    bool is_delaying;   /* pauses, stalls and transfers are being injected */
    raft_term term;     /* term in which all work had started */
    uint64_t writes;    /* client writes that had completed at the last check */
    uint64_t writes_us; /* time at which that number last increased */
    uint64_t fault_counts[FAULT_COUNT];
};

/* ---- setup ----------------------------------------------------------------------------------- */

static void load_config(struct run *r, const char *settings)
{
    swarm_config_load_apps(apps_config, settings, BUNDLED_APPS, &r->config, r->apps);
    r->apps[BUNDLED_APPS] = (struct script_app){
        .name = "singleton", .path = "singleton.lua", .source = singleton_source};
}

/* As in TCP, a lost frame arrives after a retransmission timeout and delays all later frames. */
static struct sim_net_rule make_net_rule(const struct condition *condition)
{
    uint64_t round_trip_us = condition->round_trip_us;
    return (struct sim_net_rule){
        .latency = {.min_us = round_trip_us * 4 / 10, .max_us = round_trip_us * 6 / 10},
        .slow = condition->loss,
        .slow_extra = {.min_us = RETRANSMISSION_US_MIN + round_trip_us,
                       .max_us = RETRANSMISSION_US_MIN + 2 * round_trip_us},
    };
}

static struct cluster_options make_options(struct run *r, const struct swarm_options *options)
{
    struct cluster_options o = cluster_defaults(options->seed);
    const struct node_options node = config_options(&r->config);
    o.nodes = rng_chance(&r->rng, 0.75) ? 3 : 5;
    o.raft = node.raft;
    o.snapshot = node.snapshot;
    o.net = make_net_rule(r->condition);
    o.disk.job = (struct sim_span){.min_us = 2 * MS, .max_us = 10 * MS};
    for (uint32_t i = 0; i < o.nodes; i++) {
        o.rate_ppm[i] = (int32_t)rng_range(&r->rng, 0, 2 * CLOCK_RATE_PPM_MAX) - CLOCK_RATE_PPM_MAX;
    }
    o.stall_tolerance_ms = node.stall_tolerance_ms;
    o.clients.pause = (struct sim_span){.min_us = 100 * MS, .max_us = 1 * SECOND};
    o.clients.timeout = (struct sim_span){.min_us = 1 * SECOND, .max_us = 3 * SECOND};
    o.scripts = r->apps;
    o.scripts_count = BUNDLED_APPS + 1;
    o.script_limits = config_script_limits(&r->config);
    o.for_scripts = true;
    o.live = options->live;
    o.live_ctx = options->live_ctx;
    return o;
}

static void define_programs(struct cluster *c)
{
    const struct sim_program programs[] = {
        {LEADER_WORKER, SIM_EVERY_HOST, .forever = true},
        {WORKER, SIM_EVERY_HOST, .forever = true},
        {SINGLETON, SIM_EVERY_HOST, .forever = true},
        {LONG_JOB, SIM_EVERY_HOST, .run = {.min_us = 30 * SECOND, .max_us = 40 * SECOND}},
        {SHORT_JOB, SIM_EVERY_HOST, .run = {.min_us = 10 * MS, .max_us = 5 * SECOND}},
    };
    for (size_t i = 0; i < sizeof programs / sizeof programs[0]; i++) {
        sim_programs_define(cluster_programs(c), &programs[i]);
    }
}

/* ---- delays ---------------------------------------------------------------------------------- */

static struct world *get_world(const struct run *r)
{
    return cluster_world(r->cluster);
}

/* Returns the leader, if any, with probability 0.5, and otherwise a random host. */
static uint32_t pick_host(struct run *r)
{
    uint32_t leader = cluster_leader(r->cluster);
    if (leader != CLUSTER_NO_HOST && rng_chance(&r->rng, 0.5)) {
        return leader;
    }
    return (uint32_t)rng_range(&r->rng, 0, cluster_nodes(r->cluster));
}

/* Schedules the next delay of one kind, a few seconds after the current one has ended. */
static void schedule_next(struct run *r, uint64_t duration_us, world_fn inject)
{
    uint64_t gap_us = rng_range(&r->rng, 2 * SECOND, 6 * SECOND);
    world_after(get_world(r), duration_us + gap_us, inject, r, 0);
}

static void on_resume(void *ctx, uint64_t host)
{
    struct run *r = ctx;
    cluster_note(r->cluster, (uint32_t)host, "resumed");
    sim_process_resume(cluster_host(r->cluster, (uint32_t)host));
}

static void on_pause(void *ctx, uint64_t unused)
{
    (void)unused;
    struct run *r = ctx;
    if (!r->is_delaying) {
        return;
    }
    uint32_t host = pick_host(r);
    cluster_note(r->cluster, host, "fault: pause");
    sim_process_pause(cluster_host(r->cluster, host));
    r->fault_counts[FAULT_PAUSE]++;
    world_after(get_world(r), r->condition->pause_us, on_resume, r, host);
    schedule_next(r, r->condition->pause_us, on_pause);
}

static void on_disk_stall(void *ctx, uint64_t unused)
{
    (void)unused;
    struct run *r = ctx;
    if (!r->is_delaying) {
        return;
    }
    uint32_t host = pick_host(r);
    cluster_note(r->cluster, host, "fault: disk stall");
    sim_executor_stall(sim_process_executor(cluster_host(r->cluster, host)), DISK_STALL_US);
    r->fault_counts[FAULT_DISK_STALL]++;
    schedule_next(r, DISK_STALL_US, on_disk_stall);
}

static void on_transfer(void *ctx, uint64_t unused)
{
    (void)unused;
    struct run *r = ctx;
    if (!r->is_delaying) {
        return;
    }
    uint32_t leader = cluster_leader(r->cluster);
    if (leader != CLUSTER_NO_HOST) {
        uint32_t target = pick_host(r);
        cluster_note(r->cluster, leader, "fault: leadership transfer");
        cluster_transfer(r->cluster, leader, target == leader ? CLUSTER_NO_HOST : target);
        r->fault_counts[FAULT_TRANSFER]++;
    }
    schedule_next(r, 0, on_transfer);
}

static void start_delays(struct run *r)
{
    r->is_delaying = true;
    if (r->condition->pause_us > 0) {
        schedule_next(r, 0, on_pause);
    }
    if (r->condition->disk_stalls) {
        schedule_next(r, 0, on_disk_stall);
    }
    if (r->condition->transfers) {
        schedule_next(r, 0, on_transfer);
    }
}

/* In a condition that is not tolerated, packet loss alone can stop the program on the leader. It must
 * then end too, or that program could be restarting at the final check. */
static void stop_delays(struct run *r)
{
    r->is_delaying = false;
    if (r->is_tolerated) {
        return;
    }
    for (uint32_t from = 0; from < cluster_nodes(r->cluster); from++) {
        for (uint32_t to = 0; to < cluster_nodes(r->cluster); to++) {
            sim_net_rule(cluster_net(r->cluster), from, to)->slow = 0;
        }
    }
}

/* ---- checks ---------------------------------------------------------------------------------- */

static uint64_t count_runs(const struct run *r, const char *name, bool ended)
{
    const struct sim_programs *programs = cluster_programs(r->cluster);
    uint64_t count = 0;
    for (uint64_t i = 0; i < sim_programs_runs(programs); i++) {
        const struct sim_run *run = sim_programs_run(programs, i);
        count += strcmp(run->name, name) == 0 && run->ended == ended;
    }
    return count;
}

/* Returns the name of a permanent program that does not have exactly one process, or NULL. */
static const char *find_missing_program(const struct run *r)
{
    static const char *const names[] = {LEADER_WORKER, WORKER, SINGLETON};
    for (size_t i = 0; i < sizeof names / sizeof names[0]; i++) {
        if (count_runs(r, names[i], false) != 1) {
            return names[i];
        }
    }
    return NULL;
}

static void check_work_is_running(const struct run *r)
{
    const char *name = find_missing_program(r);
    if (name != NULL) {
        safety_fail(cluster_safety(r->cluster), 0, "work runs",
                    "%s has %" PRIu64 " processes instead of one", name,
                    count_runs(r, name, false));
    }
}

static void check_interruptions(const struct run *r)
{
    const struct sim_programs *programs = cluster_programs(r->cluster);
    for (uint64_t i = 0; i < sim_programs_runs(programs); i++) {
        const struct sim_run *run = sim_programs_run(programs, i);
        bool may_restart = !r->is_tolerated && strcmp(run->name, LEADER_WORKER) == 0;
        if (run->ended && run->status != 0 && !may_restart) {
            safety_fail(cluster_safety(r->cluster), run->host, "delays do not interrupt work",
                        "%s was stopped at %.3f s", run->name,
                        (double)run->ended_us / (double)SECOND);
        }
    }
}

static void check_term(const struct run *r)
{
    if (cluster_term(r->cluster) != r->term) {
        safety_fail(cluster_safety(r->cluster), 0, "delays do not cause elections",
                    "the term has changed from %" PRIu64 " to %" PRIu64, r->term,
                    cluster_term(r->cluster));
    }
}

static void check_health(const struct run *r)
{
    for (uint32_t host = 0; host < cluster_nodes(r->cluster); host++) {
        struct sim_process *process = cluster_host(r->cluster, host);
        if (!sim_process_running(process)) {
            safety_fail(cluster_safety(r->cluster), host, "delays do not stop nodes",
                        "the node has exited");
            return;
        }
        struct problems problems = {0};
        node_check_health(sim_process_node(process), &problems);
        for (uint32_t i = 0; i < problems.count; i++) {
            if (problems.at[i].severity != SEVERITY_WARNING) {
                safety_fail(cluster_safety(r->cluster), host, "no false alarm", "%s",
                            problems.at[i].cause);
            }
        }
        problems_close(&problems);
    }
}

static void check_writes(struct run *r)
{
    uint64_t writes = sim_clients_stats(cluster_clients(r->cluster))->sets_done;
    uint64_t now_us = world_now_us(get_world(r));
    if (writes > r->writes) {
        r->writes = writes;
        r->writes_us = now_us;
    } else if (now_us - r->writes_us > WRITE_GAP_US_MAX) {
        safety_fail(cluster_safety(r->cluster), 0, "clients make progress",
                    "no write has completed since %.3f s", (double)r->writes_us / (double)SECOND);
    }
}

static void check_jobs_have_run(const struct run *r)
{
    if (count_runs(r, SHORT_JOB, true) == 0 ||
        count_runs(r, LONG_JOB, true) + count_runs(r, LONG_JOB, false) == 0) {
        safety_fail(cluster_safety(r->cluster), 0, "work runs", "a cron job has never run");
    }
}

/* ---- phases ---------------------------------------------------------------------------------- */

static bool has_failed(const struct run *r)
{
    return safety_violation(cluster_safety(r->cluster)) != NULL;
}

/* The network condition already applies, so this also detects work that can never start. */
static void await_work(struct run *r)
{
    while (find_missing_program(r) != NULL && world_now_us(get_world(r)) < STARTUP_US_MAX &&
           cluster_run(r->cluster, POLL_US)) {
        check_interruptions(r);
    }
    check_work_is_running(r);
    r->term = cluster_term(r->cluster);
}

static void run_and_check(struct run *r, uint64_t duration_us)
{
    for (uint64_t run_us = 0; run_us < duration_us && !has_failed(r); run_us += POLL_US) {
        cluster_run(r->cluster, POLL_US);
        check_interruptions(r);
        check_writes(r);
        if (r->is_tolerated) {
            check_term(r);
            check_health(r);
        }
    }
}

static void run_phases(struct run *r)
{
    cluster_note(r->cluster, TIMELINE_WORLD, "condition: %s", r->condition->name);
    swarm_vary_first_slot(r->cluster, &r->rng);
    cluster_boot_all(r->cluster);
    sim_clients_start(cluster_clients(r->cluster));
    await_work(r);
    start_delays(r);
    run_and_check(r, DELAYS_US);
    stop_delays(r);
    run_and_check(r, RECOVERY_US);
    check_work_is_running(r);
    check_jobs_have_run(r);
    check_health(r);
}

void swarm_run_liveness(const struct swarm_options *options, const char *settings,
                        struct swarm_result *result, struct buffer *out)
{
    uint64_t condition = options->seed % SWARM_LIVENESS_CONDITIONS;
    struct run r = {.condition = &CONDITIONS[condition],
                    .is_tolerated = condition < SWARM_LIVENESS_TOLERATED_CONDITIONS};
    rng_seed(&r.rng, options->seed ^ UINT64_C(0x4c495645));
    load_config(&r, settings);
    const struct cluster_options cluster_options = make_options(&r, options);
    r.cluster = swarm_begin(options, &cluster_options, result);
    define_programs(r.cluster);
    run_phases(&r);
    if (has_failed(&r)) {
        buffer_add_format(out, "condition: %s\n", r.condition->name);
    }
    swarm_finish(options, r.cluster, &cluster_options, r.fault_counts, result, out);
    config_close(&r.config);
}
