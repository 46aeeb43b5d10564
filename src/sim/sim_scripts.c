#include "sim/sim_scripts.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "base/queue.h"
#include "sim/process/internal.h"
#include "sim/sim_exec.h"
#include "sim/sim_http.h"
#include "sim/sim_sockets.h"

/* Queue capacity, well above the pending request limit, and the maximum thread wakeup latency. */
enum { REQUESTS_QUEUED_MAX = 1 << 16, WAKE_US_MAX = 50 };
#define NEVER UINT64_MAX
/* Combined with the host index, these distinguish the kinds of events in the trace hash. */
enum { TRACE_RUN = 0x200, TRACE_LEADER_WORK = 0x300, TRACE_COMMIT = 0x400 };

/* A request to the node that is recorded as an action and has not been answered. */
struct recorded_request {
    uint64_t id, action;
    LIST_ENTRY(recorded_request) link;
};

struct sim_scripts {
    struct sim_process *process;
    uint64_t incarnation;
    struct rng rng;
    struct entropy_port entropy;
    struct log log;
    struct script_host *host;
    struct sim_exec *exec;
    struct sim_http *http;
    struct sim_sockets *sockets;
    struct queue requests; /* holds struct script_request */
    LIST_HEAD(, recorded_request) recorded;
    bool started;
    uint64_t requested_us; /* next run that the script host wants, on the host's clock */
    uint64_t scheduled_us; /* true time of the next scheduled run; NEVER: none */
};

/* ---- running --------------------------------------------------------------------------------- */

static void on_run(void *ctx, uint64_t incarnation);

/* Schedules a run no later than true_us. */
static void schedule_run(struct sim_scripts *s, uint64_t true_us)
{
    struct sim_process *p = s->process;
    if (s->started && !p->terminating && true_us < s->scheduled_us) {
        s->scheduled_us = true_us;
        world_at(p->world, true_us, on_run, p, s->incarnation);
    }
}

static void run_soon(struct sim_scripts *s)
{
    schedule_run(s, world_now_us(s->process->world) + rng_range(&s->rng, 0, WAKE_US_MAX));
}

/* Schedules the run that the script host has requested. It is never at the current time, so that
 * simulated time advances even if a script is always ready. */
static void run_when_due(struct sim_scripts *s)
{
    uint64_t at_us = sim_clock_true_us(&s->process->clock, s->requested_us);
    uint64_t now_us = world_now_us(s->process->world);
    if (at_us != NEVER) {
        schedule_run(s, max_u64(at_us, now_us + 1));
    }
}

static void report_queues(struct sim_scripts *s)
{
    struct sim_process *p = s->process;
    if (p->watch->scripts_ran == NULL) {
        return;
    }
    struct script_stats stats;
    script_host_stats(s->host, &stats);
    p->watch->scripts_ran(p->watch->ctx, p->options.host,
                          &(struct sim_script_queues){
                              .apps = stats.apps,
                              .events = stats.events_waiting,
                              .commits = stats.commits_held,
                              .pending = stats.requests_pending,
                              .requests = queue_count(&s->requests),
                          });
}

static void on_run(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    struct sim_scripts *s = p->scripts;
    /* Ignore stale callbacks from rescheduled runs. */
    if (!sim_process_is_current(p, incarnation) || s->scheduled_us != world_now_us(p->world)) {
        return;
    }
    s->scheduled_us = NEVER;
    if (p->paused) {
        return; /* sim_scripts_resume() schedules the next run. */
    }
    s->requested_us = script_host_run(s->host);
    script_host_check(s->host);
    script_actions_on_run(p->options.actions, p->options.host);
    world_mix(p->world, TRACE_RUN | p->options.host, s->requested_us);
    report_queues(s);
    run_when_due(s);
}

void sim_scripts_start(struct sim_scripts *s)
{
    if (s != NULL) {
        s->started = true;
        run_soon(s);
    }
}

void sim_scripts_resume(struct sim_scripts *s)
{
    if (s != NULL) {
        sim_http_resume(s->http);
        sim_sockets_resume(s->sockets);
        sim_exec_resume(s->exec);
        run_soon(s);
    }
}

void sim_scripts_clock_changed(struct sim_scripts *s)
{
    if (s != NULL) {
        run_when_due(s);
        sim_exec_clock_changed(s->exec);
    }
}

/* ---- recorded requests ----------------------------------------------------------------------- */

static struct script_action_origin get_origin(const struct sim_scripts *s)
{
    return (struct script_action_origin){.scripts = s->host, .host = s->process->options.host};
}

static void record_request(struct sim_scripts *s, const struct script_request *request)
{
    uint64_t action =
        script_actions_begin_request(s->process->options.actions, get_origin(s), request);
    if (action != 0) {
        struct recorded_request *r = NEW(struct recorded_request);
        *r = (struct recorded_request){.id = request->id, .action = action};
        LIST_INSERT_HEAD(&s->recorded, r, link);
    }
}

static struct recorded_request *find_recorded(const struct sim_scripts *s, uint64_t id)
{
    struct recorded_request *r;
    LIST_FOREACH (r, &s->recorded, link) {
        if (r->id == id) {
            return r;
        }
    }
    return NULL;
}

static struct recorded_request *find_recorded_by_action(const struct sim_scripts *s,
                                                        uint64_t action)
{
    struct recorded_request *r;
    LIST_FOREACH (r, &s->recorded, link) {
        if (r->action == action) {
            return r;
        }
    }
    return NULL;
}

static void complete_recorded(struct sim_scripts *s, struct recorded_request *r, enum err err)
{
    script_actions_on_reply(s->process->options.actions, r->action, err);
    LIST_REMOVE(r, link);
    free(r);
}

/* Fails a lost call with the error that the node gives when it hears nothing from the leader. */
static void on_lost_call_due(void *ctx, uint64_t action)
{
    struct sim_process *p = ctx;
    struct sim_scripts *s = p->scripts;
    struct recorded_request *r = s != NULL ? find_recorded_by_action(s, action) : NULL;
    if (r == NULL) {
        return;
    }
    bool is_write = script_actions_at(p->options.actions, action)->what.kind == ACTION_WRITE;
    enum err err = is_write ? ERR_OUTCOME_UNKNOWN : ERR_TIMEOUT;
    uint64_t id = r->id;
    complete_recorded(s, r, err);
    script_host_reply(s->host, id, err, NULL, (struct slice){0});
}

/* Returns true if the test has injected this kind of fault into the request. r may be NULL. */
static bool has_fault(const struct sim_scripts *s, const struct recorded_request *r,
                      enum call_fault_kind kind)
{
    return r != NULL && script_actions_fault(s->process->options.actions, r->action).kind == kind;
}

/* Makes a call whose request or reply is lost fail when its timeout expires. */
static void schedule_timeout(struct sim_scripts *s, const struct recorded_request *r)
{
    struct sim_process *p = s->process;
    const struct script_action *a = script_actions_at(p->options.actions, r->action);
    uint64_t due_us = a->called_us + a->timeout_us, now_us = world_now_us(p->world);
    world_at(p->world, max_u64(due_us, now_us), on_lost_call_due, p, r->action);
}

/* Advances the request's action, and returns false if an injected fault loses the reply. */
static bool on_node_reply(void *ctx, uint64_t id, enum err err)
{
    struct sim_scripts *s = ctx;
    struct recorded_request *r = find_recorded(s, id);
    if (r == NULL || s->process->terminating) {
        return true;
    }
    if (err == ERR_OK) {
        script_actions_on_effect(s->process->options.actions, r->action);
    }
    if (has_fault(s, r, CALL_FAULT_LOSE_REPLY)) {
        schedule_timeout(s, r);
        return false;
    }
    complete_recorded(s, r, err);
    return true;
}

/* ---- requests and wakeups -------------------------------------------------------------------- */

static void enqueue_request(void *ctx, struct script_request *request_take)
{
    struct sim_scripts *s = ctx;
    world_mix(s->process->world, request_take->id, s->process->options.host);
    world_mix_bytes(s->process->world, bytes_of_string(request_take->method));
    world_mix_bytes(s->process->world, slice_bytes(request_take->params));
    record_request(s, request_take);
    if (!queue_push(&s->requests, request_take)) {
        script_host_reply(s->host, request_take->id, ERR_BUSY, NULL, (struct slice){0});
        script_request_free(request_take);
    }
}

static void on_requests(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    if (sim_process_is_current(p, incarnation)) {
        sim_process_handle(p, &(struct loop_event){.kind = LOOP_EVENT_SCRIPTS});
    }
}

static void on_queue_ready(void *ctx)
{
    struct sim_scripts *s = ctx;
    world_after(s->process->world, rng_range(&s->rng, 0, WAKE_US_MAX), on_requests, s->process,
                s->incarnation);
}

void sim_scripts_drain(struct sim_scripts *s)
{
    if (s == NULL) {
        return;
    }
    struct script_request *next;
    while ((next = queue_pop(&s->requests)) != NULL) {
        const struct recorded_request *r = find_recorded(s, next->id);
        if (has_fault(s, r, CALL_FAULT_LOSE_REQUEST)) {
            schedule_timeout(s, r);
            script_request_free(next);
        } else {
            node_script_request(s->process->node, next);
        }
    }
}

static void wake(void *ctx)
{
    run_soon(ctx);
}

/* ---- observers ------------------------------------------------------------------------------- */

/* Forwards a log line to the timeline, stripping its timestamp and newline. */
static void log_line(void *ctx, const char *line, size_t size_bytes)
{
    struct sim_scripts *s = ctx;
    struct sim_process *p = s->process;
    const char *space = memchr(line, ' ', size_bytes);
    const char *text = space != NULL ? space + 1 : line;
    struct buffer message = {0};
    buffer_add(&message, text, size_bytes - (size_t)(text - line) - 1);
    world_mix_bytes(p->world, buffer_bytes(&message));
    if (p->watch->script_log != NULL) {
        p->watch->script_log(p->watch->ctx, p->options.host, buffer_text(&message));
    }
    buffer_close(&message);
}

static int64_t log_wall_ms(void *ctx)
{
    struct sim_scripts *s = ctx;
    return clock_wall_ms(sim_clock_port(&s->process->clock));
}

static void observe_leader_work(void *ctx, uint64_t token)
{
    struct sim_process *p = ((struct sim_scripts *)ctx)->process;
    world_mix(p->world, TRACE_LEADER_WORK | p->options.host, token);
    if (p->watch->leader_work != NULL) {
        p->watch->leader_work(p->watch->ctx, p->options.host, token);
    }
}

static void observe_run_started(void *ctx, const struct script_run *run)
{
    const struct sim_process *p = ((struct sim_scripts *)ctx)->process;
    if (p->watch->run_started != NULL) {
        p->watch->run_started(p->watch->ctx, p->options.host, run);
    }
}

static void observe_run_request(void *ctx, uint64_t leader_token,
                                const struct script_request *request)
{
    const struct sim_watch *watch = ((struct sim_scripts *)ctx)->process->watch;
    if (watch->run_request != NULL) {
        watch->run_request(watch->ctx, leader_token, request);
    }
}

static void observe_commit(void *ctx, const struct script_delivery *delivery)
{
    struct sim_process *p = ((struct sim_scripts *)ctx)->process;
    world_mix(p->world, TRACE_COMMIT | p->options.host, delivery->last);
    if (p->watch->commit_delivered != NULL) {
        p->watch->commit_delivered(p->watch->ctx, p->options.host, delivery);
    }
}

static void observe_event(void *ctx, const char *name, uint64_t term, struct bytes fields)
{
    sim_process_event(((struct sim_scripts *)ctx)->process, name, term, fields);
}

static void observe_lease(void *ctx, const char *name, bool is_held)
{
    struct sim_scripts *s = ctx;
    script_actions_add_lease(s->process->options.actions, get_origin(s), name, is_held);
}

static void observe_wall_clock(void *ctx, const char *file, int line)
{
    struct sim_process *p = ((struct sim_scripts *)ctx)->process;
    snprintf(p->wall_clock_reader, sizeof p->wall_clock_reader, "%s:%d", file, line);
}

static void observe_unordered_keys(void *ctx, const char *file, int line)
{
    struct sim_process *p = ((struct sim_scripts *)ctx)->process;
    snprintf(p->unordered_loop, sizeof p->unordered_loop, "%s:%d", file, line);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static struct script_host *new_host(struct sim_scripts *s, uint64_t seed)
{
    const struct sim_process_options *o = &s->process->options;
    return script_host_new(&(struct script_options){
        .clock = sim_clock_port(&s->process->clock),
        .entropy = &s->entropy,
        .zones = o->zones,
        .processes = sim_exec_port(s->exec),
        .http = sim_http_port(s->http),
        .sockets = sim_sockets_port(s->sockets),
        .files = sim_files_port(s->process->files),
        .log = &s->log,
        .simulated = true,
        .order_seed = seed,
        .no_route_message = "no app route matches this path; built-in endpoints require "
                            "moonkeeper test --real, but node:metrics() works in simulation",
        .node = {.id = o->node.name,
                 .addr = o->node.peer_address,
                 .version = "simulated",
                 .cluster = o->node.cluster,
                 .election_ms = o->node.raft.election_max_us / 1000,
                 .stall_tolerance_ms = o->node.stall_tolerance_ms},
        .limits = o->script_limits,
        .coverage = o->node.coverage,
        .request = enqueue_request,
        .wake = wake,
        .ctx = s,
        .observer = {.ctx = s,
                     .leader_work = observe_leader_work,
                     .run_started = observe_run_started,
                     .run_request = observe_run_request,
                     .commit = observe_commit,
                     .event = observe_event,
                     .lease = observe_lease,
                     .wall_clock = observe_wall_clock,
                     .unordered_keys = observe_unordered_keys,
                     .accepts_reply = on_node_reply},
    });
}

/* Creates the script host and its ports, without any apps. */
static struct sim_scripts *scripts_new(struct sim_process *p)
{
    struct sim_scripts *s = NEW(struct sim_scripts);
    s->process = p;
    s->incarnation = p->incarnations;
    s->requested_us = s->scheduled_us = NEVER;
    LIST_INIT(&s->recorded);
    uint64_t seed = rng_next(&p->rng);
    rng_seed(&s->rng, seed);
    s->entropy = (struct entropy_port){.ctx = &s->rng, .fill = rng_fill};
    s->log = (struct log){.level = LOG_LEVEL_INFO,
                          .format = LOG_CONSOLE,
                          .wall_ms = log_wall_ms,
                          .clock = s,
                          .write = log_line,
                          .sink = s};
    queue_init(&s->requests, REQUESTS_QUEUED_MAX, on_queue_ready, s);
    /* Each port has its own random sequence. The constants are arbitrary. */
    s->exec = sim_exec_new(p, ~seed);
    s->http = sim_http_new(p, seed ^ UINT64_C(0x687474702e6c7561));
    s->sockets = sim_sockets_new(p, seed ^ UINT64_C(0x6e65742e6c7561));
    s->host = new_host(s, seed);
    sim_sockets_set_host(s->sockets, s->host);
    sim_exec_set_host(s->exec, s->host);
    sim_http_set_host(s->http, s->host);
    sim_files_set_host(p->files, s->host);
    return s;
}

enum err sim_scripts_open(struct sim_process *p, struct sim_scripts **out, struct errmsg *errmsg)
{
    *out = NULL;
    if (p->options.scripts_count == 0 && !p->options.evals) {
        return ERR_OK;
    }
    struct sim_scripts *s = scripts_new(p);
    for (uint32_t i = 0; i < p->options.scripts_count; i++) {
        enum err e = script_host_load(s->host, &p->options.scripts[i], errmsg);
        if (e != ERR_OK) {
            sim_scripts_close(s, false);
            return e;
        }
    }
    script_host_start_manager(s->host,
                              &(struct script_manager){.apps = p->options.scripts,
                                                       .apps_count = p->options.scripts_count,
                                                       .deployed_apps = true,
                                                       .app_console = true,
                                                       .event_history = p->options.event_history});
    *out = s;
    return ERR_OK;
}

void sim_scripts_close(struct sim_scripts *s, bool graceful)
{
    if (s == NULL) {
        return;
    }
    sim_exec_kill_all(s->exec);
    script_host_kill(s->host);
    sim_exec_free(s->exec);
    sim_http_free(s->http);
    sim_sockets_free(s->sockets, graceful);
    struct script_request *left;
    while ((left = queue_pop(&s->requests)) != NULL) {
        script_request_free(left);
    }
    queue_close(&s->requests);
    for (struct recorded_request *r = LIST_FIRST(&s->recorded), *next; r != NULL; r = next) {
        next = LIST_NEXT(r, link);
        free(r);
    }
    script_actions_on_exit(s->process->options.actions, s->process->options.host);
    free(s);
}

struct sim_exec *sim_scripts_exec(struct sim_scripts *s)
{
    return s != NULL ? s->exec : NULL;
}

struct sim_http *sim_scripts_http(struct sim_scripts *s)
{
    return s != NULL ? s->http : NULL;
}

struct sim_sockets *sim_scripts_sockets(struct sim_scripts *s)
{
    return s != NULL ? s->sockets : NULL;
}

struct script_host *sim_scripts_host(struct sim_scripts *s)
{
    return s->host;
}
