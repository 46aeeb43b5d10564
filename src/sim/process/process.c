/* Simulated host: process startup, termination, calls and accessors. */
#include <sha2.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "sim/process/internal.h"
#include "sim/sim_http.h"
#include "sim/sim_programs.h"

/* Tags that distinguish these events in the trace hash. The low byte is for the host. */
enum { TRACE_TERMINATE = 0x100, TRACE_RUN_BEGIN = 0x500, TRACE_RUN_END = 0x600 };

/* Range of the boot clock when a host is up again after a crash. */
enum { REBOOT_US_MIN = 1000000, REBOOT_US_MAX = 30000000 };

bool sim_process_is_current(const struct sim_process *p, uint64_t incarnation)
{
    return p->node != NULL && incarnation == p->incarnations;
}

/* ---- start ----------------------------------------------------------------------------------- */

void sim_process_hash(const struct sim_process *p, uint8_t hash[SIM_HASH_BYTES])
{
    SHA2_CTX sha;
    SHA256Init(&sha);
    SHA256Update(&sha, p->page.incarnation, sizeof p->page.incarnation);
    SHA256Final(hash, &sha);
}

/* Connects an opened node to the network and starts it. */
static void start_node(struct sim_process *p, struct node *n)
{
    p->node = n;
    p->started_us = world_now_us(p->world);
    uint8_t hash[SIM_HASH_BYTES];
    sim_process_hash(p, hash);
    sim_net_process_up(p->net, p->options.host, hash);
    if (p->watch->started != NULL) {
        p->watch->started(p->watch->ctx, p->options.host, n);
    }
    node_start(n);
    sim_scripts_start(p->scripts);
    sim_process_handle(p, &(struct loop_event){.kind = LOOP_EVENT_ROUND});
}

/* If an app fails to load, stops the guardian, reports the failure and returns false. */
static bool open_scripts(struct sim_process *p)
{
    struct errmsg errmsg = {{0}};
    if (sim_scripts_open(p, &p->scripts, &errmsg) == ERR_OK) {
        return true;
    }
    sim_process_guardian_stop(p);
    if (p->watch->script_load_failed != NULL) {
        p->watch->script_load_failed(p->watch->ctx, p->options.host, errmsg.text);
    }
    return false;
}

static void close_scripts(struct sim_process *p, bool graceful)
{
    sim_scripts_close(p->scripts, graceful);
    p->scripts = NULL;
}

static void fail_startup(struct sim_process *p, enum err e, const char *errmsg)
{
    sim_fs_crash_process(p->fs);
    sim_process_guardian_stop(p);
    if (p->watch->start_failed != NULL) {
        p->watch->start_failed(p->watch->ctx, p->options.host, e, errmsg);
    }
}

static struct node_options make_node_options(struct sim_process *p)
{
    struct node_options options = p->options.node;
    options.id = p->options.ids[p->options.host];
    options.key = p->options.keys ? p->key : NULL;
    for (uint32_t i = 0; i < options.members.count; i++) {
        struct membership_member *m = &options.members.at[i];
        if (p->options.keys) {
            memcpy(m->key, &m->id, sizeof m->id);
        }
        /* With these IDs, a node bootstraps at once. A wiped one must join the cluster instead. */
        if (p->new_disk) {
            m->id = 0;
        }
    }
    options.observer = sim_process_observer(p);
    return options;
}

void sim_process_start(struct sim_process *p)
{
    sim_process_reset_loop(p);
    if (!open_scripts(p)) {
        return;
    }
    const struct node_ports ports = sim_process_ports(p);
    const raft_id id = p->options.ids[p->options.host];
    memcpy(p->key, &id, sizeof id); /* any unique value works as a key */
    const struct node_options options = make_node_options(p);
    const bool is_crash_planned = p->recovery_operations > 0;
    const uint64_t crash_point = sim_fs_operations(p->fs) + p->recovery_operations;
    if (is_crash_planned) {
        sim_fs_stop_after(p->fs, p->recovery_operations);
    }
    struct node *n = NULL;
    struct errmsg errmsg = {{0}};
    enum err e = node_open(&options, &ports, &n, &errmsg);
    if (e != ERR_OK) {
        close_scripts(p, false);
        if (is_crash_planned) { /* The disk has stopped, which stands for a power loss. */
            p->recovery_operations = 0;
            sim_process_terminate(p, SIM_END_HOST);
            sim_fs_heal(p->fs);
        } else {
            fail_startup(p, e, errmsg.text);
        }
        return;
    }
    if (p->scripts != NULL) {
        node_set_script_host(n, sim_scripts_host(p->scripts));
    }
    /* The recovery tolerates some errors, so it can succeed although the disk has stopped. */
    const bool has_lost_power = is_crash_planned && sim_fs_operations(p->fs) >= crash_point;
    if (is_crash_planned) {
        p->recovery_operations = 0;
        sim_fs_heal(p->fs);
    }
    start_node(p, n);
    if (has_lost_power) {
        sim_process_terminate(p, SIM_END_HOST);
    }
}

/* ---- programs -------------------------------------------------------------------------------- */

uint64_t sim_process_begin_run(struct sim_process *p, const struct sim_command *command,
                               uint64_t token)
{
    uint64_t index = sim_programs_begin(p->options.programs, p->options.host, command, token,
                                        world_now_us(p->world));
    const struct sim_run *run = sim_programs_run(p->options.programs, index);
    char line[128];
    snprintf(line, sizeof line, "exec %s %s", run->name, run->arguments);
    line[strcspn(line, "\n")] = 0; /* keep only the first line of a shell script */
    p->watch->script_log(p->watch->ctx, p->options.host, line);
    world_mix(p->world, TRACE_RUN_BEGIN | p->options.host, index);
    if (p->watch->program != NULL) {
        p->watch->program(p->watch->ctx, run);
    }
    return index;
}

void sim_process_end_run(struct sim_process *p, uint64_t run, int status)
{
    sim_programs_end(p->options.programs, run, status, world_now_us(p->world));
    world_mix(p->world, TRACE_RUN_END | p->options.host, (uint64_t)status);
    if (p->watch->program != NULL) {
        p->watch->program(p->watch->ctx, sim_programs_run(p->options.programs, run));
    }
}

/* ---- termination ----------------------------------------------------------------------------- */

static void crash_disks(struct sim_process *p, enum sim_end how)
{
    if (how == SIM_END_HOST) {
        sim_fs_crash_host(p->fs);
    } else {
        sim_fs_crash_process(p->fs);
    }
    sim_files_crash(p->files, how == SIM_END_HOST);
}

static void destroy_process(struct sim_process *p, enum sim_end how)
{
    if (p->watch->exited != NULL) {
        p->watch->exited(p->watch->ctx, p->options.host, p->node, how);
    }
    p->terminating = true;
    sim_executor_reset(&p->executor);
    sim_net_process_down(p->net, p->options.host, how == SIM_END_HOST);
    node_free(p->node);
    p->node = NULL;
    close_scripts(p, how == SIM_END_STOPPED);
    sim_process_drop_backlog(p);
    sim_process_reset_loop(p);
    p->terminating = false;
}

static void kill_guardian(struct sim_process *p)
{
    p->unguarded_incarnation = p->incarnations;
    sim_process_guardian_stop(p);
}

void sim_process_terminate(struct sim_process *p, enum sim_end how)
{
    const bool has_anything_to_end = p->node != NULL || p->guardian || how == SIM_END_HOST;
    if (!has_anything_to_end) {
        return;
    }
    world_mix(p->world, TRACE_TERMINATE | p->options.host, how);
    bool had_process = p->node != NULL;
    /* The disks crash first, so that the teardown cannot write to the files that are open. */
    crash_disks(p, how);
    if (had_process) {
        destroy_process(p, how);
    }
    switch (how) {
    case SIM_END_CRASH:
    case SIM_END_KILLED:
    case SIM_END_FAILED:
        if (had_process) {
            sim_process_guardian_reap(p, how == SIM_END_CRASH);
        }
        break;
    case SIM_END_STOPPED:
        if (had_process) {
            sim_process_guardian_on_shutdown(p);
        }
        sim_process_guardian_stop(p);
        break;
    case SIM_END_GUARDIAN:
        kill_guardian(p);
        break;
    case SIM_END_HOST:
        kill_guardian(p);
        sim_cleanups_kill(p);
        p->host_crashes++;
        sim_clock_reboot(&p->clock, rng_range(&p->rng, REBOOT_US_MIN, REBOOT_US_MAX));
        break;
    case SIM_ENDS:
        break;
    }
}

void sim_process_stop(struct sim_process *p)
{
    if (p->node != NULL) {
        sim_process_handle(p, &(struct loop_event){.kind = LOOP_EVENT_STOP});
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct sim_process *sim_process_new(struct world *w, struct sim_net *net,
                                    const struct sim_process_options *options,
                                    const struct sim_watch *watch)
{
    struct sim_process *p = NEW(struct sim_process);
    p->world = w;
    p->net = net;
    p->options = *options;
    p->watch = watch;
    rng_seed(&p->rng, world_next_seed(w));
    p->fs = sim_fs_new(world_next_seed(w), options->node.name);
    p->files = sim_files_new(p);
    sim_clock_init(&p->clock, w, &options->clock);
    sim_executor_init(&p->executor, w, p->fs, &options->disk);
    STAILQ_INIT(&p->backlog);
    LIST_INIT(&p->flights);
    sim_process_reset_loop(p);
    sim_process_connect(p);
    return p;
}

void sim_process_free(struct sim_process *p)
{
    if (p == NULL) {
        return;
    }
    p->terminating = true;
    sim_fs_crash_process(p->fs);
    sim_files_crash(p->files, false);
    node_free(p->node);
    close_scripts(p, false);
    sim_cleanups_kill(p);
    sim_http_drop_in_flight(p);
    sim_process_drop_backlog(p);
    sim_fs_free(p->fs);
    sim_files_free(p->files);
    free(p);
}

void sim_process_wipe(struct sim_process *p)
{
    ASSERT(sim_process_down(p));
    sim_fs_free(p->fs);
    p->fs = sim_fs_new(world_next_seed(p->world), p->options.node.name);
    p->executor.fs = p->fs;
    p->new_disk = true;
    p->removed = false;
    sim_files_wipe(p->files);
}

void sim_process_disable_bootstrap(struct sim_process *p)
{
    p->options.node.members.count = 0;
}

void sim_process_set_election_timeout(struct sim_process *p, uint64_t min_us, uint64_t max_us)
{
    struct raft_options *raft = &p->options.node.raft;
    raft->election_min_us = min_us;
    raft->election_max_us = max_us;
    raft->lease_us = min_us;
}

void sim_process_crash_in_recovery(struct sim_process *p, uint64_t operations)
{
    p->recovery_operations = operations;
}

/* ---- calls into the node and its scripts ----------------------------------------------------- */

bool sim_process_call(struct sim_process *p, struct bytes method, struct bytes params,
                      node_reply_fn reply, void *ctx)
{
    if (p->node == NULL || p->terminating) {
        return false;
    }
    struct loop_event event = {.kind = LOOP_EVENT_CALL, .reply = reply, .ctx = ctx};
    event.method = slice_copy(method);
    event.frame = slice_copy(params);
    sim_process_handle(p, &event);
    slice_close(&event.method);
    slice_close(&event.frame);
    return true;
}

static bool has_scripts(const struct sim_process *p)
{
    return p->node != NULL && !p->terminating && p->scripts != NULL;
}

bool sim_process_eval(struct sim_process *p, const struct script_eval *eval)
{
    if (!has_scripts(p)) {
        return false;
    }
    script_host_eval(sim_scripts_host(p->scripts), eval);
    return true;
}

void sim_process_list_open_calls(struct sim_process *p, struct buffer *out)
{
    if (has_scripts(p)) {
        script_host_list_open_calls(sim_scripts_host(p->scripts), out);
    }
}

const char *sim_process_wall_clock_reader(const struct sim_process *p)
{
    return p->wall_clock_reader[0] != 0 ? p->wall_clock_reader : NULL;
}

const char *sim_process_unordered_loop(const struct sim_process *p)
{
    return p->unordered_loop[0] != 0 ? p->unordered_loop : NULL;
}

uint64_t sim_process_http(struct sim_process *p, const struct script_http_request *request)
{
    return has_scripts(p) ? script_host_http(sim_scripts_host(p->scripts), request) : 0;
}

void sim_process_http_ack(struct sim_process *p, uint64_t request, size_t bytes)
{
    if (has_scripts(p)) {
        script_host_http_ack(sim_scripts_host(p->scripts), request, bytes);
    }
}

void sim_process_http_disconnect(struct sim_process *p, uint64_t request)
{
    if (has_scripts(p)) {
        script_host_http_disconnect(sim_scripts_host(p->scripts), request);
    }
}

void sim_process_set_scripts(struct sim_process *p, const struct script_app *scripts,
                             uint32_t count)
{
    p->options.scripts = scripts;
    p->options.scripts_count = count;
}

bool sim_process_reload(struct sim_process *p, bool force,
                        void (*done)(void *ctx, enum err err, const char *message,
                                     struct bytes results),
                        void *ctx)
{
    if (!has_scripts(p)) {
        return false;
    }
    script_host_reload(sim_scripts_host(p->scripts),
                       &(struct script_reload){.apps = p->options.scripts,
                                               .apps_count = p->options.scripts_count,
                                               .force = force,
                                               .done = done,
                                               .ctx = ctx});
    return true;
}

struct slice sim_process_metrics(const struct sim_process *p)
{
    return p->scripts != NULL ? script_host_metrics(sim_scripts_host(p->scripts))
                              : (struct slice){0};
}

/* ---- accessors ------------------------------------------------------------------------------- */

const char *sim_end_name(enum sim_end end)
{
    static const char *const names[] = {
        [SIM_END_CRASH] = "process crash",
        [SIM_END_KILLED] = "process crash, no restart",
        [SIM_END_GUARDIAN] = "process and guardian crash",
        [SIM_END_HOST] = "host crash",
        [SIM_END_STOPPED] = "graceful shutdown",
        [SIM_END_FAILED] = "fatal node error",
    };
    return names[end];
}

struct node *sim_process_node(const struct sim_process *p)
{
    return p->node;
}

bool sim_process_running(const struct sim_process *p)
{
    return p->node != NULL;
}

bool sim_process_removed(const struct sim_process *p)
{
    return p->removed;
}

bool sim_process_paused(const struct sim_process *p)
{
    return p->paused;
}

bool sim_process_down(const struct sim_process *p)
{
    return p->node == NULL && !p->restarting;
}

uint64_t sim_process_incarnations(const struct sim_process *p)
{
    return p->incarnations;
}

uint64_t sim_process_host_crashes(const struct sim_process *p)
{
    return p->host_crashes;
}

struct sim_clock *sim_process_clock(struct sim_process *p)
{
    return &p->clock;
}

struct sim_fs *sim_process_disk(struct sim_process *p)
{
    return p->fs;
}

struct sim_executor *sim_process_executor(struct sim_process *p)
{
    return &p->executor;
}
