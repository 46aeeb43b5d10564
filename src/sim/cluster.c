#include "sim/cluster.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "checker/linearizability.h"
#include "lua/embed.h"
#include "machine/machine.h"
#include "sim/http_servers.h"
#include "sim/sim_programs.h"
#include "wire/writer.h"

enum {
    REPORT_LINES = 50,
    POLL_INTERVAL_US = 1000,
    MS = 1000,
    DEFAULT_PENDING_MAX = 65536, /* must match the node_options defaults */
    DEFAULT_CACHE_BYTES = 16 << 20,
};

struct cluster {
    struct cluster_options options;
    uint32_t hosts_count;
    struct world *world;
    struct timeline *timeline;
    struct sim_net *net;
    struct safety *safety;
    struct events *events;
    struct sim_programs *programs;
    struct http_servers *http_servers;
    struct script_actions *actions;
    struct sim_clients *clients;
    struct membership members;      /* initial */
    raft_id ids[SIM_NET_HOSTS_MAX]; /* member ID of each host's current disk */
    char names[SIM_NET_HOSTS_MAX][16];
    char addresses[SIM_NET_HOSTS_MAX][32];
    struct sim_process *hosts[SIM_NET_HOSTS_MAX];
    enum err change_outcome; /* After a violation, the reply can outlast cluster_change(). */
};

struct cluster_options cluster_defaults(uint64_t seed)
{
    return (struct cluster_options){
        .seed = seed,
        .nodes = 3,
        .raft =
            {
                .election_min_us = 150 * MS,
                .election_max_us = 300 * MS,
                .heartbeat_us = 50 * MS,
                .lease_us = 150 * MS,
                .drift_permille = 100,
                .window_entries = 256,
                .window_bytes = 1 << 20,
                .append_entries_max = 64,
                .append_bytes_max = 256 << 10,
                .uncommitted_bytes_max = 4 << 20,
                .transfer_timeout_us = 150 * MS,
                .disk_timeout_us = 300 * MS,
                .prevote = true,
                .check_quorum = true,
                .fast_failover = true,
            },
        .net = {.latency = {.min_us = 200, .max_us = 2000}},
        .disk = {.job = {.min_us = 100, .max_us = 1000}},
        .segment_bytes = 256 << 10,
        .leases = true,
        .clients =
            {
                .clients = 3,
                .registers = 4,
                .pause = {.min_us = 1 * MS, .max_us = 40 * MS},
                .timeout = {.min_us = 200 * MS, .max_us = 600 * MS},
                .gets = 0.4,
                .lease_gets = 0.5,
                .keyed = 0.7,
                .attempts_max = 12,
                .value_bytes = 8,
            },
    };
}

/* Assigns each host its name, ID and address, and adds all but the spares to c->members. */
static void assign_identities(struct cluster *c)
{
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        snprintf(c->names[i], sizeof c->names[i], "n%u", i + 1);
        c->ids[i] = i + 1; /* small IDs keep the timeline readable */
        snprintf(c->addresses[i], sizeof c->addresses[i], "10.0.0.%u:7118", i + 1);
        if (i >= c->options.nodes) {
            continue; /* spare host */
        }
        struct membership_member *m = &c->members.at[c->members.count++];
        *m = (struct membership_member){.id = c->ids[i], .voter = true};
        memcpy(m->name, c->names[i], sizeof c->names[i]);
        memcpy(m->address, c->addresses[i], sizeof c->addresses[i]);
    }
}

static struct node_options make_node_options(const struct cluster *c, uint32_t i)
{
    const struct cluster_options *o = &c->options;
    const struct bytes kv = embed_find("moonkeeper/machines/kv.sm.lua");
    ASSERT(kv.size > 0);
    struct node_options options = {
        .name = c->names[i],
        .peer_address = c->addresses[i],
        .cluster = CLUSTER_NAME,
        .members = c->members,
        .raft = o->raft,
        .segment_bytes = o->segment_bytes,
        .session_ttl_ms = o->session_ttl_ms,
        .initial_cluster_version = o->max_cluster_version == 0 ? MACHINES_CLUSTER_VERSION : 0,
        .max_cluster_version = o->max_cluster_version,
        .history_bytes_max = o->history_bytes_max,
        .stall_tolerance_ms = o->stall_tolerance_ms,
        .range_bytes_max = o->range_bytes_max,
        .cache_bytes_max = o->cache_bytes_max,
        .pending_max = o->pending_max,
        .proposal_bytes_max = o->proposal_bytes_max,
        .snapshot = o->snapshot,
        .coverage = o->coverage,
        .kv_source = o->kv_source != NULL ? o->kv_source : (const char *)kv.data,
        .kv_source_size = o->kv_source != NULL ? o->kv_source_size : kv.size,
    };
    /* Without member IDs, the node must bootstrap or join the cluster. */
    const bool is_spare = i >= o->nodes;
    if (o->bootstrap || is_spare) {
        for (uint32_t m = 0; m < options.members.count; m++) {
            options.members.at[m].id = 0;
        }
    }
    return options;
}

static void make_host(struct cluster *c, uint32_t i)
{
    const struct cluster_options *o = &c->options;
    struct rng rng;
    rng_seed(&rng, world_next_seed(c->world));
    /* Boot clocks are unrelated, whereas wall clocks differ by up to ten seconds. */
    const uint64_t boot_us = rng_range(&rng, 1000 * MS, 1000000 * (uint64_t)MS);
    const int64_t wall_ms = (int64_t)rng_range(&rng, 1700000000000, 1700000010000);
    struct sim_process_options options = {
        .host = i,
        .ids = c->ids,
        .hosts = c->hosts_count,
        .keys = o->keys,
        .all = c->hosts,
        .node = make_node_options(c, i),
        .clock = {.rate_ppm = o->rate_ppm[i], .boot_us = boot_us, .wall_ms = wall_ms},
        .disk = o->disk,
        .start_time = {.min_us = 1 * MS, .max_us = 10 * MS},
        .reap_time = {.min_us = 100, .max_us = 2 * MS},
        .round_delay = {.min_us = 0, .max_us = 50},
        .restart_min_us = 10 * MS,
        .restart_max_us = 1000 * MS,
        .events = c->events,
        .scripts = o->scripts,
        .scripts_count = o->scripts_count,
        .programs = c->programs,
        .http_servers = c->http_servers,
        .actions = c->actions,
        .zones = o->zones,
        .evals = o->evals,
        .event_history = o->event_history,
        .script_limits = o->script_limits,
        .should_crash = o->should_crash,
        .should_crash_ctx = o->should_crash_ctx,
    };
    c->hosts[i] = sim_process_new(c->world, c->net, &options, safety_watch(c->safety));
}

static struct safety_limits make_safety_limits(const struct cluster_options *o)
{
    return (struct safety_limits){
        .pending = o->pending_max != 0 ? o->pending_max : DEFAULT_PENDING_MAX,
        .cache_bytes = o->cache_bytes_max != 0 ? o->cache_bytes_max : DEFAULT_CACHE_BYTES,
        .uncommitted_bytes = o->raft.uncommitted_bytes_max,
        .window_bytes = o->raft.window_bytes,
        .append_bytes = o->raft.append_bytes_max,
    };
}

static struct safety *make_safety(struct cluster *c)
{
    const struct cluster_options *options = &c->options;
    const uint32_t initial_voters = (uint32_t)((UINT64_C(1) << options->nodes) - 1); /* bitmask */
    return safety_new(c->world, c->timeline,
                      &(struct safety_options){
                          .hosts = c->hosts_count,
                          .unique_values = options->clients.clients > 0,
                          .voters = initial_voters,
                          .ids = c->ids,
                          .all = c->hosts,
                          .leases = options->leases,
                          .drift_permille = options->raft.drift_permille,
                          .leader_work = options->leases,
                          .script_limits = options->script_limits,
                          .limits = make_safety_limits(options),
                          .marks = options->marks,
                          .promised = options->promised,
                          .promised_ctx = options->promised_ctx,
                          .in_transfer = options->in_transfer,
                          .in_transfer_ctx = options->in_transfer_ctx,
                          .rejected = options->rejected,
                          .applied = options->applied,
                          .observer_ctx = options->observer_ctx,
                      });
}

struct cluster *cluster_new(const struct cluster_options *options)
{
    const uint32_t hosts = options->nodes + options->spares;
    ASSERT(options->nodes >= 1 && hosts <= SIM_NET_HOSTS_MAX);
    struct cluster *c = NEW(struct cluster);
    c->options = *options;
    c->hosts_count = hosts;
    c->world = world_new(options->seed);
    c->timeline = timeline_new(options->live, options->live_ctx);
    if (options->for_scripts) {
        timeline_for_scripts(c->timeline);
    }
    c->net = sim_net_new(c->world, &(struct sim_net_options){
                                       .hosts = hosts,
                                       .datagrams = options->datagrams,
                                       .rule = options->net,
                                       .reconnect_delay = {.min_us = 10 * MS, .max_us = 200 * MS},
                                       .break_after = {.min_us = 100 * MS, .max_us = 3000 * MS},
                                   });
    c->safety = make_safety(c);
    c->events = events_new(c->world);
    c->programs = sim_programs_new();
    c->http_servers = http_servers_new();
    c->actions = script_actions_new(c->world);
    assign_identities(c);
    for (uint32_t i = 0; i < hosts; i++) {
        make_host(c, i);
    }
    c->clients = sim_clients_new(c->world, c->safety, c->hosts, hosts, &options->clients);
    return c;
}

void cluster_free(struct cluster *c)
{
    if (c == NULL) {
        return;
    }
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        sim_process_free(c->hosts[i]);
    }
    sim_clients_free(c->clients);
    safety_free(c->safety);
    events_free(c->events);
    sim_programs_free(c->programs);
    http_servers_free(c->http_servers);
    script_actions_free(c->actions);
    sim_net_free(c->net);
    timeline_free(c->timeline);
    world_free(c->world);
    free(c);
}

/* ---- running -------------------------------------------------------------------------------- */

bool cluster_run(struct cluster *c, uint64_t duration_us)
{
    return world_run_until(c->world, world_now_us(c->world) + duration_us);
}

/* Returns false if the deadline has already passed, or if the simulation stops. */
static bool run_until_next_poll(struct cluster *c, uint64_t deadline_us)
{
    return world_now_us(c->world) < deadline_us && cluster_run(c, POLL_INTERVAL_US);
}

/* Returns NULL if the host has no running node. */
static const struct node *running_node(const struct cluster *c, uint32_t host)
{
    return sim_process_node(c->hosts[host]);
}

uint32_t cluster_leader(const struct cluster *c)
{
    uint32_t leader = CLUSTER_NO_HOST;
    raft_term term = 0;
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        const struct node *n = running_node(c, i);
        if (n != NULL && raft_role(node_raft(n)) == RAFT_LEADER &&
            raft_current_term(node_raft(n)) > term) {
            term = raft_current_term(node_raft(n));
            leader = i;
        }
    }
    return leader;
}

raft_term cluster_term(const struct cluster *c)
{
    raft_term term = 0;
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        const struct node *n = running_node(c, i);
        if (n != NULL && raft_current_term(node_raft(n)) > term) {
            term = raft_current_term(node_raft(n));
        }
    }
    return term;
}

/* Returns true if the leader is not paused and has committed an entry of its own term. */
static bool leader_is_ready(const struct cluster *c, uint32_t leader)
{
    if (leader == CLUSTER_NO_HOST || sim_process_paused(c->hosts[leader])) {
        return false;
    }
    const struct raft *core = node_raft(running_node(c, leader));
    return raft_term_at(core, raft_commit_index(core)) == raft_current_term(core);
}

uint32_t cluster_await_leader(struct cluster *c, uint64_t timeout_us)
{
    uint64_t deadline_us = world_now_us(c->world) + timeout_us;
    while (!leader_is_ready(c, cluster_leader(c))) {
        if (!run_until_next_poll(c, deadline_us)) {
            return CLUSTER_NO_HOST;
        }
    }
    return cluster_leader(c);
}

const struct membership_member *cluster_member(const struct cluster *c, uint32_t host)
{
    uint32_t leader = cluster_leader(c);
    if (leader == CLUSTER_NO_HOST) {
        return NULL;
    }
    return membership_find(node_members(running_node(c, leader)), c->ids[host]);
}

bool cluster_is_member(const struct cluster *c, uint32_t host)
{
    return cluster_member(c, host) != NULL;
}

/* Returns true if all members that are running and not paused have applied the index. */
static bool all_applied(const struct cluster *c, raft_index index)
{
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        const struct node *n = running_node(c, i);
        if (n != NULL && cluster_is_member(c, i) && !sim_process_paused(c->hosts[i]) &&
            node_last_applied(n) < index) {
            return false;
        }
    }
    return true;
}

bool cluster_await_progress(struct cluster *c, uint64_t timeout_us)
{
    uint64_t deadline_us = world_now_us(c->world) + timeout_us;
    const struct sim_clients_stats *stats = sim_clients_stats(c->clients);
    uint64_t sets = stats->sets_done;
    while (stats->sets_done == sets || !all_applied(c, safety_committed(c->safety))) {
        if (!run_until_next_poll(c, deadline_us)) {
            return false;
        }
    }
    return true;
}

bool cluster_has_converged(const struct cluster *c)
{
    uint32_t leader = cluster_leader(c);
    if (!leader_is_ready(c, leader)) {
        return false;
    }
    raft_index last = raft_last_index(node_raft(running_node(c, leader)));
    const struct state_hash hash = state_hash(node_state(running_node(c, leader)));
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        const struct node *n = running_node(c, i);
        if (n == NULL || !cluster_is_member(c, i)) {
            continue;
        }
        if (node_last_applied(n) != last || raft_last_index(node_raft(n)) != last ||
            !state_hash_equal(state_hash(node_state(n)), hash)) {
            return false;
        }
    }
    return true;
}

bool cluster_await_convergence(struct cluster *c, uint64_t timeout_us)
{
    uint64_t deadline_us = world_now_us(c->world) + timeout_us;
    while (!cluster_has_converged(c)) {
        if (!run_until_next_poll(c, deadline_us)) {
            return false;
        }
    }
    return true;
}

/* ---- actions --------------------------------------------------------------------------------- */

void cluster_boot_all(struct cluster *c)
{
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        if (sim_process_down(c->hosts[i])) {
            sim_process_boot(c->hosts[i]);
        }
    }
}

void cluster_isolate(struct cluster *c, uint32_t host)
{
    cluster_note(c, host, "isolated");
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        if (i != host) {
            sim_net_cut(c->net, host, i, true);
            sim_net_cut(c->net, i, host, true);
        }
    }
}

void cluster_heal(struct cluster *c)
{
    cluster_note(c, TIMELINE_WORLD, "all faults cleared");
    sim_net_heal(c->net);
    for (uint32_t i = 0; i < c->hosts_count; i++) {
        sim_fs_heal(sim_process_disk(c->hosts[i]));
        sim_process_resume(c->hosts[i]);
    }
}

/* Rounds up, so that the timeout is neither shortened nor 0. */
static void write_timeout_ms(struct buffer *params, uint64_t timeout_us)
{
    write_u64(params, timeout_us / MS + 1);
}

static void ignore_reply(void *ctx, const struct node_reply *reply)
{
    (void)ctx;
    (void)reply;
}

void cluster_transfer(struct cluster *c, uint32_t host, uint32_t target)
{
    struct buffer params = {0};
    write_array(&params, 2);
    if (target == CLUSTER_NO_HOST) {
        write_nil(&params);
    } else {
        write_text(&params, c->names[target]);
    }
    write_timeout_ms(&params, c->options.raft.transfer_timeout_us);
    sim_process_call(c->hosts[host], bytes_of_string("transfer"), buffer_bytes(&params),
                     ignore_reply, NULL);
    buffer_close(&params);
}

void cluster_request_snapshot(struct cluster *c, uint32_t host, uint64_t timeout_us)
{
    struct buffer params = {0};
    write_array(&params, 1);
    write_timeout_ms(&params, timeout_us);
    sim_process_call(c->hosts[host], bytes_of_string("snapshot"), buffer_bytes(&params),
                     ignore_reply, NULL);
    buffer_close(&params);
}

/* ---- members -------------------------------------------------------------------------------- */

static const char *const change_methods[] = {
    [CLUSTER_ADD] = "members_add",
    [CLUSTER_PROMOTE] = "members_promote",
    [CLUSTER_REMOVE] = "members_remove",
};

static bool send_change_request(struct cluster *c, uint32_t through, struct cluster_change change,
                                node_reply_fn reply, void *ctx)
{
    struct buffer params = {0};
    write_array(&params, change.kind == CLUSTER_ADD ? 3 : 2);
    write_text(&params, c->names[change.host]);
    if (change.kind == CLUSTER_ADD) {
        write_text(&params, c->addresses[change.host]);
    }
    write_timeout_ms(&params, change.timeout_us);
    bool sent = sim_process_call(c->hosts[through], bytes_of_string(change_methods[change.kind]),
                                 buffer_bytes(&params), reply, ctx);
    buffer_close(&params);
    return sent;
}

void cluster_request_change(struct cluster *c, uint32_t through, struct cluster_change change)
{
    send_change_request(c, through, change, ignore_reply, NULL);
}

static void record_outcome(void *ctx, const struct node_reply *reply)
{
    *(enum err *)ctx = reply->err;
}

enum err cluster_change(struct cluster *c, uint32_t through, struct cluster_change change)
{
    c->change_outcome = ERR_COUNT; /* no reply yet */
    if (!send_change_request(c, through, change, record_outcome, &c->change_outcome)) {
        return ERR_UNREACHABLE;
    }
    while (c->change_outcome == ERR_COUNT) {
        if (!cluster_run(c, POLL_INTERVAL_US)) {
            break;
        }
    }
    ASSERT(c->change_outcome != ERR_COUNT || safety_violation(c->safety) != NULL);
    return c->change_outcome;
}

/* Returns true if a wipe has replaced the disk of every initial member. */
static bool are_original_disks_gone(const struct cluster *c)
{
    for (uint32_t i = 0; i < c->options.nodes; i++) {
        if (c->ids[i] == c->members.at[i].id) {
            return false;
        }
    }
    return true;
}

void cluster_wipe(struct cluster *c, uint32_t host)
{
    cluster_note(c, host, "disk wiped");
    c->ids[host] += SIM_NET_HOSTS_MAX; /* an ID that no host has had */
    sim_net_new_disk(c->net, host);
    sim_process_wipe(c->hosts[host]);
    /* With all disks empty, the initial members would bootstrap a second cluster, so an operator
     * must remove the bootstrap list. */
    const bool is_initial_member = host < c->options.nodes;
    if (is_initial_member && are_original_disks_gone(c)) {
        sim_process_disable_bootstrap(c->hosts[host]);
    }
    safety_reset_disk(c->safety, host);
}

/* ---- timeline and checks --------------------------------------------------------------------- */

void cluster_set_live(struct cluster *c, void (*live)(void *ctx, const char *line), void *ctx)
{
    timeline_set_live(c->timeline, live, ctx);
}

void cluster_show_scripts(struct cluster *c)
{
    timeline_for_scripts(c->timeline);
}

void cluster_timeline(struct cluster *c, uint32_t lines_max, struct buffer *out)
{
    timeline_print(c->timeline, lines_max, out);
}

void cluster_note(struct cluster *c, uint32_t host, const char *format, ...)
{
    char text[TIMELINE_NOTE_MAX];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    timeline_note(c->timeline,
                  (struct timeline_at){.time_us = world_now_us(c->world), .host = host}, "%s",
                  text);
}

void cluster_report(struct cluster *c, struct buffer *out)
{
    const struct safety_violation *v = safety_violation(c->safety);
    if (v == NULL) {
        return;
    }
    timeline_print(c->timeline, REPORT_LINES, out);
    buffer_add_format(out, "\nviolated: %s\nseed %llu, %.6f s, n%u: %s\n", v->rule,
                      (unsigned long long)c->options.seed, (double)v->time_us / 1e6, v->host + 1,
                      v->text);
}

bool cluster_check_history(struct cluster *c)
{
    struct lin_verdict verdict = {0};
    enum err e = linearizable_check(sim_clients_history(c->clients), &lin_kv, NULL, &verdict);
    ASSERT(e == ERR_OK);
    if (verdict.result == LIN_ILLEGAL) {
        safety_fail(c->safety, 0, "linearizable history", "%s", buffer_text(&verdict.explanation));
    }
    bool legal = verdict.result == LIN_LEGAL;
    lin_verdict_close(&verdict);
    return legal;
}

/* ---- accessors ------------------------------------------------------------------------------- */

struct world *cluster_world(struct cluster *c)
{
    return c->world;
}

struct sim_net *cluster_net(struct cluster *c)
{
    return c->net;
}

struct safety *cluster_safety(struct cluster *c)
{
    return c->safety;
}

struct sim_programs *cluster_programs(const struct cluster *c)
{
    return c->programs;
}

struct script_actions *cluster_actions(const struct cluster *c)
{
    return c->actions;
}

const struct events *cluster_events(const struct cluster *c)
{
    return c->events;
}

struct sim_clients *cluster_clients(struct cluster *c)
{
    return c->clients;
}

struct sim_process *cluster_host(struct cluster *c, uint32_t host)
{
    ASSERT(host < c->hosts_count);
    return c->hosts[host];
}

const struct membership *cluster_members(const struct cluster *c)
{
    return &c->members;
}

uint32_t cluster_nodes(const struct cluster *c)
{
    return c->hosts_count;
}

struct http_servers *cluster_http_servers(const struct cluster *c)
{
    return c->http_servers;
}
