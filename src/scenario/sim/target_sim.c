/* Simulation backend. Each cluster has its own world (sim/cluster.h), and the stage interleaves
 * their events in time order. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "base/rng.h"
#include "lua/embed.h"
#include "os/system_zones.h"
#include "scenario/sim/internal.h"
#include "scenario/write_log.h"
#include "sim/sim_files.h"

/* ---- processes ------------------------------------------------------------------------------- */

static void send_reply(node_reply_fn reply, void *ctx, enum err err, const char *message)
{
    reply(ctx, &(struct node_reply){.err = err, .message = message});
}

/* Defers the reply until complete_awaits() finds that the node has started or stopped. */
static void add_await(struct target_sim *t, uint32_t node, enum await_kind kind,
                      node_reply_fn reply, void *ctx)
{
    struct await *a = NEW(struct await);
    *a = (struct await){.host = node - 1, .kind = kind, .reply = reply, .ctx = ctx};
    LIST_INSERT_HEAD(&t->awaits, a, link);
}

static void sim_start(struct target *target, uint32_t node, node_reply_fn reply, void *ctx)
{
    struct target_sim *t = target_sim_of(target);
    struct sim_process *p = target_sim_process(t, node);
    if (!sim_process_down(p)) {
        send_reply(reply, ctx, ERR_EXISTS, "node is already running");
        return;
    }
    t->start_errors[node - 1] = ERR_OK;
    sim_process_restart(p);
    add_await(t, node, AWAIT_START, reply, ctx);
}

static void sim_stop(struct target *target, uint32_t node, node_reply_fn reply, void *ctx)
{
    struct target_sim *t = target_sim_of(target);
    struct sim_process *p = target_sim_process(t, node);
    if (!sim_process_running(p)) {
        send_reply(reply, ctx, ERR_NOT_FOUND, "node is not running");
        return;
    }
    cluster_note(t->cluster, node - 1, "shutdown requested");
    sim_process_stop(p);
    add_await(t, node, AWAIT_STOP, reply, ctx);
}

static void sim_crash(struct target *target, uint32_t node, const struct target_crash *how,
                      node_reply_fn reply, void *ctx)
{
    struct target_sim *t = target_sim_of(target);
    struct sim_process *p = target_sim_process(t, node);
    if (!sim_process_running(p) && !how->host) {
        send_reply(reply, ctx, ERR_NOT_FOUND, "node is not running");
        return;
    }
    if (how->host) {
        sim_process_terminate(p, SIM_END_HOST);
    } else {
        sim_process_terminate(p, how->auto_restart ? SIM_END_CRASH : SIM_END_KILLED);
    }
    send_reply(reply, ctx, ERR_OK, NULL);
}

static void sim_pause(struct target *target, uint32_t node, bool paused)
{
    struct target_sim *t = target_sim_of(target);
    cluster_note(t->cluster, node - 1, paused ? "paused" : "resumed");
    if (paused) {
        sim_process_pause(target_sim_process(t, node));
    } else {
        sim_process_resume(target_sim_process(t, node));
    }
}

static enum err sim_wipe(struct target *target, uint32_t node, struct errmsg *errmsg)
{
    struct target_sim *t = target_sim_of(target);
    if (!sim_process_down(target_sim_process(t, node))) {
        return err_format(errmsg, ERR_BUSY, "node is running; crash it with { host = true } first");
    }
    cluster_wipe(t->cluster, node - 1);
    return ERR_OK;
}

static bool sim_alive(const struct target *t, uint32_t node)
{
    return sim_process_running(target_sim_process(target_sim_of_const(t), node));
}

static bool sim_paused(const struct target *t, uint32_t node)
{
    const struct sim_process *p = target_sim_process(target_sim_of_const(t), node);
    return sim_process_running(p) && sim_process_paused(p);
}

/* Returns true if the awaited start or stop has completed or failed. */
static bool is_await_complete(const struct target_sim *t, const struct await *a)
{
    const struct sim_process *p = cluster_host(t->cluster, a->host);
    if (a->kind == AWAIT_START) { /* A process that is starting is neither running nor down. */
        return sim_process_running(p) || sim_process_down(p);
    }
    return !sim_process_running(p);
}

static void reply_to_await(const struct target_sim *t, const struct await *a)
{
    if (a->kind == AWAIT_START && !sim_process_running(cluster_host(t->cluster, a->host))) {
        const enum err err = t->start_errors[a->host];
        send_reply(a->reply, a->ctx, err != ERR_OK ? err : ERR_IO, t->start_messages[a->host].text);
    } else {
        send_reply(a->reply, a->ctx, ERR_OK, NULL);
    }
}

static void complete_awaits(struct target_sim *t)
{
    struct await *a = LIST_FIRST(&t->awaits);
    while (a != NULL) {
        struct await *next = LIST_NEXT(a, link);
        if (is_await_complete(t, a)) {
            LIST_REMOVE(a, link);
            t->stage->wake_driver = true;
            reply_to_await(t, a);
            free(a);
        }
        a = next;
    }
}

static void on_start_failed(void *ctx, uint32_t host, enum err err, const char *errmsg)
{
    struct target_sim *t = ctx;
    t->start_errors[host] = err;
    err_format(&t->start_messages[host], err, "%s", errmsg);
}

/* ---- inspection and mocks -------------------------------------------------------------------- */

static void sim_check(struct target *target, const char *rule, bool last, node_reply_fn reply,
                      void *ctx)
{
    (void)rule; /* all rules are checked continuously */
    (void)last;
    const char *failure = target->vtable->failure(target);
    send_reply(reply, ctx, failure == NULL ? ERR_OK : ERR_REJECTED, failure);
}

static const char *sim_failure(struct target *target)
{
    struct target_sim *t = target_sim_of(target);
    const struct safety_violation *v = safety_violation(cluster_safety(t->cluster));
    if (v == NULL) {
        return NULL;
    }
    buffer_clear(&t->failure);
    buffer_add_format(&t->failure, "violated: %s: n%u: %s", v->rule, v->host + 1, v->text);
    return buffer_text(&t->failure);
}

static void sim_show_scripts(struct target *target)
{
    cluster_show_scripts(target_sim_of(target)->cluster);
}

static void sim_timeline(struct target *target, uint32_t lines_max, struct buffer *out)
{
    cluster_timeline(target_sim_of(target)->cluster, lines_max, out);
}

/* Returns true if a hint about wall clocks may be relevant: the clocks of the nodes differ by more
 * than rounding explains, or there is only one node, whose clock can still differ from the test's. */
static bool can_clocks_differ(const struct target_sim *t)
{
    const uint32_t count = cluster_nodes(t->cluster);
    const int64_t first_ms = target_sim_wall_ms(&t->target, 1);
    for (uint32_t node = 2; node <= count; node++) {
        if (llabs(target_sim_wall_ms(&t->target, node) - first_ms) > 1) {
            return true;
        }
    }
    return count == 1;
}

/* reader is the location of a script line that has read the wall clock. */
static void add_clock_hint(const struct target_sim *t, const char *reader, struct buffer *out)
{
    struct stage *stage = &t->stage->stage;
    const int64_t test_ms = stage->start_wall_ms + (int64_t)(stage->vtable->now_us(stage) / 1000);
    buffer_add_format(out, "\n%s reads the wall clock, whose offset from the test's is", reader);
    for (uint32_t node = 1; node <= cluster_nodes(t->cluster); node++) {
        buffer_add_format(out, "%s %+lld ms on n%u", node > 1 ? "," : "",
                          (long long)(target_sim_wall_ms(&t->target, node) - test_ms), node);
    }
    buffer_add_format(out, "; c:set_wall(nil, unix_ms) sets the clocks of all nodes");
}

/* Returns the location of a loop over keys whose order depends on addresses, or NULL. */
static const char *find_unordered_loop(const struct target_sim *t)
{
    for (uint32_t node = 1; node <= cluster_nodes(t->cluster); node++) {
        const char *loop = sim_process_unordered_loop(target_sim_process(t, node));
        if (loop != NULL) {
            return loop;
        }
    }
    return NULL;
}

static void sim_list_hints(struct target *target, bool omits_clocks, struct buffer *out)
{
    const struct target_sim *t = target_sim_of(target);
    const char *unordered_loop = find_unordered_loop(t);
    if (unordered_loop != NULL) {
        target_add_order_hint(unordered_loop, out);
    }
    const char *clock_reader = NULL;
    for (uint32_t node = 1; node <= cluster_nodes(t->cluster); node++) {
        struct sim_process *p = target_sim_process(t, node);
        sim_process_list_open_calls(p, out);
        if (clock_reader == NULL) {
            clock_reader = sim_process_wall_clock_reader(p);
        }
    }
    if (clock_reader != NULL && !omits_clocks && can_clocks_differ(t)) {
        add_clock_hint(t, clock_reader, out);
    }
}

static void sim_set_live(struct target *target, void (*live)(void *ctx, const char *line),
                         void *ctx)
{
    cluster_set_live(target_sim_of(target)->cluster, live, ctx);
}

static uint64_t sim_trace_hash(const struct target *target)
{
    return world_trace_hash(cluster_world(target_sim_of_const(target)->cluster));
}

static struct script_actions *sim_actions(struct target *target)
{
    return cluster_actions(target_sim_of(target)->cluster);
}

static enum err sim_file(struct target *target, uint32_t node, const struct files_request *request,
                         struct buffer *result, struct errmsg *errmsg)
{
    return sim_files_run(target_sim_process(target_sim_of(target), node), request, result, errmsg);
}

static void sim_serve_sockets(struct target *target, uint32_t node,
                              const struct mock_handler *handler)
{
    sim_sockets_serve(target_sim_process(target_sim_of(target), node), handler);
}

static enum err sim_socket_input(struct target *target, uint32_t node, uint64_t connection,
                                 enum sim_socket_input input, struct bytes data)
{
    return sim_sockets_deliver(target_sim_process(target_sim_of(target), node), connection, input,
                               data);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static bool sim_is_idle(struct target *target)
{
    const struct target_sim *t = target_sim_of(target);
    return t->calls == 0 && LIST_EMPTY(&t->awaits) && LIST_EMPTY(&t->http_requests);
}

static void sim_close(struct target *target)
{
    struct target_sim *t = target_sim_of(target);
    t->closing = true;
    struct await *a;
    while ((a = LIST_FIRST(&t->awaits)) != NULL) {
        LIST_REMOVE(a, link);
        send_reply(a->reply, a->ctx, ERR_SHUTDOWN, NULL);
        free(a);
    }
    cluster_free(t->cluster); /* completes all pending calls */
    target_sim_http_close(t);
    ASSERT(t->calls == 0);
    LIST_REMOVE(t, link);
    for (size_t i = 0; i < t->test_entries_count; i++) {
        slice_close(&t->test_entries[i].command);
    }
    free(t->test_entries);
    buffer_close(&t->failure);
    free(t);
}

static const struct target_vtable sim_vtable = {
    .close = sim_close,
    .is_idle = sim_is_idle,
    .start = sim_start,
    .stop = sim_stop,
    .crash = sim_crash,
    .pause = sim_pause,
    .wipe = sim_wipe,
    .reload = target_sim_reload,
    .alive = sim_alive,
    .paused = sim_paused,
    .cut = target_sim_cut,
    .delay = target_sim_delay,
    .drop = target_sim_drop,
    .heal = target_sim_heal,
    .call = target_sim_call,
    .control = target_sim_control,
    .events = target_sim_events,
    .rpcs = target_sim_rpcs,
    .check = sim_check,
    .failure = sim_failure,
    .show_scripts = sim_show_scripts,
    .timeline = sim_timeline,
    .list_hints = sim_list_hints,
    .set_live = sim_set_live,
    .trace_hash = sim_trace_hash,
    .http_servers = target_sim_http_servers,
    .http = target_sim_http,
    .skew = target_sim_skew,
    .wall_ms = target_sim_wall_ms,
    .step_wall = target_sim_step_wall,
    .file = sim_file,
    .disk = target_sim_disk,
    .program = target_sim_program,
    .allow_user = target_sim_allow_user,
    .program_result = target_sim_program_result,
    .fail_runs = target_sim_fail_runs,
    .programs = target_sim_programs,
    .actions = sim_actions,
    .serve_sockets = sim_serve_sockets,
    .socket_input = sim_socket_input,
};

static struct cluster_options make_cluster_options(struct target_sim *t, uint64_t seed)
{
    const struct target_options *o = t->options;
    struct cluster_options c = cluster_defaults(seed);
    c.nodes = o->nodes;
    c.spares = o->spares;
    c.raft = o->node.raft;
    c.segment_bytes = o->node.segment_bytes;
    c.history_bytes_max = o->node.history_bytes_max;
    c.stall_tolerance_ms = o->node.stall_tolerance_ms;
    c.range_bytes_max = o->node.range_bytes_max;
    c.cache_bytes_max = o->node.cache_bytes_max;
    c.pending_max = o->node.pending_max;
    c.proposal_bytes_max = o->node.proposal_bytes_max;
    c.snapshot = o->node.snapshot;
    c.coverage = o->node.coverage;
    c.marks = o->marks;
    c.script_limits = o->script_limits;
    c.leases = true;
    /* The maximums of the options are inclusive, whereas a struct sim_span is half-open. */
    c.net = (struct sim_net_rule){
        .latency = {.min_us = o->latency.min_us, .max_us = o->latency.max_us + 1},
        .loss = o->loss,
        .duplicate = o->duplicate,
        .slow = o->reorder,
        .slow_extra = {.min_us = o->reorder_delay.min_us, .max_us = o->reorder_delay.max_us + 1},
    };
    /* Per-frame loss, duplication and reordering require datagram mode. */
    c.datagrams = o->loss > 0 || o->duplicate > 0 || o->reorder > 0;
    c.clients.clients = 0; /* The test itself is the only client. */
    struct bytes kv = embed_find("moonkeeper/machines/kv.sm.lua");
    ASSERT(kv.data != NULL);
    c.kv_source = (const char *)kv.data;
    c.kv_source_size = kv.size;
    target_sim_list_scripts(o, t->scripts);
    c.scripts = t->scripts;
    c.scripts_count = o->scripts_count;
    c.for_scripts = o->scripts_count > 0;
    c.zones = system_zones();
    c.evals = true;
    c.event_history = o->event_history;
    c.rejected = on_start_failed;
    c.applied = target_sim_applied;
    c.observer_ctx = t;
    return c;
}

/* Writes the initial logs. All nodes start in the highest term found in any log. */
static enum err write_logs(struct target_sim *t, struct errmsg *errmsg)
{
    const struct target_options *o = t->options;
    const struct membership *members = cluster_members(t->cluster);
    struct rng rng;
    rng_seed(&rng, world_next_seed(cluster_world(t->cluster)));
    const struct entropy_port entropy = {.ctx = &rng, .fill = rng_fill};
    const uint64_t term = write_log_highest_term(o->logs, o->nodes);
    if (term == 0) { /* The test has specified no logs. */
        return ERR_OK;
    }
    for (uint32_t i = 0; i < o->nodes; i++) {
        struct sim_fs *fs = sim_process_disk(cluster_host(t->cluster, i));
        const struct write_log w = {
            .fs = sim_fs_port(fs),
            .entropy = &entropy,
            .cluster = CLUSTER_NAME,
            .first = members,
            .node = i,
            .terms = o->logs[i].terms,
            .count = o->logs[i].count,
            .term = term,
        };
        enum err err = write_log(&w, errmsg);
        sim_fs_crash_process(fs); /* release open files and locks */
        sim_process_skip_startup_delay(cluster_host(t->cluster, i));
        if (err != ERR_OK) {
            return err;
        }
    }
    return ERR_OK;
}

static enum err sim_open(struct stage *stage, const struct target_options *options,
                         struct target **out, struct errmsg *errmsg)
{
    struct stage_sim *s = (struct stage_sim *)stage;
    struct target_sim *t = NEW(struct target_sim);
    t->target.vtable = &sim_vtable;
    t->stage = s;
    t->options = options;
    LIST_INIT(&t->awaits);
    LIST_INIT(&t->http_requests);
    LIST_INSERT_HEAD(&s->targets, t, link);
    /* Give each cluster of a test a distinct seed. The large step (2^64 divided by the golden ratio)
     * keeps it away from the seeds of other runs, which are consecutive. */
    const struct cluster_options c =
        make_cluster_options(t, options->seed + s->opened++ * UINT64_C(0x9e3779b97f4a7c15));
    t->cluster = cluster_new(&c);
    world_run_until(cluster_world(t->cluster), s->now_us); /* synchronize with the stage clock */
    enum err err = write_logs(t, errmsg);
    if (err != ERR_OK) {
        sim_close(&t->target);
        return err;
    }
    *out = &t->target;
    return ERR_OK;
}

/* ---- the stage ------------------------------------------------------------------------------- */

static void sim_stage_free(struct stage *stage)
{
    struct stage_sim *s = (struct stage_sim *)stage;
    ASSERT(LIST_EMPTY(&s->targets));
    free(s);
}

static uint64_t sim_stage_now(const struct stage *stage)
{
    return ((const struct stage_sim *)stage)->now_us;
}

/* Returns the target with the earliest pending event and sets the time of that event, or returns
 * NULL. */
static struct target_sim *next_to_step(const struct stage_sim *s, uint64_t *time_us)
{
    struct target_sim *next = NULL;
    struct target_sim *t;
    *time_us = UINT64_MAX;
    LIST_FOREACH (t, &s->targets, link) {
        uint64_t due_us = world_next_us(cluster_world(t->cluster));
        if (due_us < *time_us) {
            *time_us = due_us;
            next = t;
        }
    }
    return next;
}

static bool any_failed(const struct stage_sim *s)
{
    const struct target_sim *t;
    LIST_FOREACH (t, &s->targets, link) {
        if (world_stopped(cluster_world(t->cluster))) {
            return true;
        }
    }
    return false;
}

/* Advances the stage clock and all worlds that have no events due. */
static void set_time(struct stage_sim *s, uint64_t now_us)
{
    s->now_us = now_us;
    struct target_sim *t;
    LIST_FOREACH (t, &s->targets, link) {
        if (world_next_us(cluster_world(t->cluster)) > now_us) {
            world_run_until(cluster_world(t->cluster), now_us);
        }
    }
}

static void sim_stage_run(struct stage *stage, uint64_t until_us)
{
    struct stage_sim *s = (struct stage_sim *)stage;
    s->wake_driver = false;
    uint64_t now_us = s->now_us;
    while (!s->wake_driver) {
        uint64_t due_us;
        struct target_sim *t = next_to_step(s, &due_us);
        if (t == NULL || due_us > until_us) {
            if (until_us != UINT64_MAX) { /* Without a deadline, time stops at the last event. */
                now_us = until_us;
            }
            break;
        }
        now_us = max_u64(now_us, due_us);
        world_step(cluster_world(t->cluster), until_us);
        if (!LIST_EMPTY(&t->awaits)) {
            complete_awaits(t);
        }
        s->wake_driver |= any_failed(s);
    }
    set_time(s, max_u64(s->now_us, now_us));
}

static void sim_stage_interrupt(struct stage *stage)
{
    ((struct stage_sim *)stage)->wake_driver = true;
}

struct stage *stage_new_simulated(uint64_t seed)
{
    static const struct stage_vtable vtable = {
        .free = sim_stage_free,
        .now_us = sim_stage_now,
        .run = sim_stage_run,
        .interrupt = sim_stage_interrupt,
        .open = sim_open,
    };
    struct stage_sim *s = NEW(struct stage_sim);
    s->stage.vtable = &vtable;
    s->stage.mode = "sim";
    s->stage.start_wall_ms = 1700000000000; /* 2023-11-14; fixed for determinism */
    s->seed = seed;
    LIST_INIT(&s->targets);
    return &s->stage;
}
