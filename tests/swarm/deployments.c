#include "swarm/deployments.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "lua/embed.h"
#include "wire/view.h"
#include "wire/writer.h"

#define APP "deployed"
#define HOOKS \
    SAFETY_ELECTION_HOOKS("1", "if math.random(3) == 1 then core.sleep(math.random(30)) end")
enum { MS = 1000 };

/* The sources use only moonkeeper.core, because loading the full API would dominate their run
 * time. */
static const struct variant {
    const char *origin;
    const char *source;
} variants[] = {
    {"good", HOOKS},
    {"good", "require('moonkeeper.core').sleep(20)\n" HOOKS},
    {"good", HOOKS "core.while_leader('deployed', function() core.sleep(1e6) end)"},
    {"broken", HOOKS "error 'in the main chunk'"},
    {"broken", HOOKS "core.on_reload(error)\n"
                     "core.spawn_work(error, 'in a task')"},
};

static bool has_text(struct bytes map, const char *key, const char *expected)
{
    char text[SCRIPT_NAME_MAX];
    return strcmp(view_text(map, key, text, sizeof text), expected) == 0;
}

/* Writes [machine, command, {name, ...}], leaving more_args map entries to the caller. */
static void begin_request(struct buffer *params, const char *command, uint32_t more_args)
{
    write_array(params, 3);
    write_text(params, AUTH_APPS_MACHINE);
    write_text(params, command);
    write_map(params, 1 + more_args);
    write_text_field(params, "name", APP);
}

/* Sends a request and closes params. Returns false if the node is not running. */
static bool call(struct swarm_deployments *d, uint32_t host, const char *method,
                 struct buffer *params, node_reply_fn reply)
{
    bool sent = sim_process_call(cluster_host(d->cluster, host), bytes_of_string(method),
                                 buffer_bytes(params), reply, d);
    buffer_close(params);
    return sent;
}

/* ---- workload -------------------------------------------------------------------------------- */

static void write_deployment(struct swarm_deployments *d, struct buffer *params)
{
    const struct variant *v = &variants[rng_range(&d->rng, 0, sizeof variants / sizeof *variants)];
    char hash[17];
    snprintf(hash, sizeof hash, "%016" PRIx64, rng_next(&d->rng));
    struct buffer bundle = {0};
    write_map(&bundle, 4);
    write_u64_field(&bundle, "api", 1);
    write_text_field(&bundle, "path", APP "/init.lua");
    write_text(&bundle, "files");
    write_map(&bundle, 1);
    write_text_field(&bundle, APP "/init.lua", v->source);
    write_text(&bundle, "config");
    write_map(&bundle, 1);
    write_u64_field(&bundle, "setting", rng_range(&d->rng, 0, 3));

    begin_request(params, "deploy", 5);
    write_text(params, "bundle");
    write_bin(params, buffer_bytes(&bundle));
    write_text_field(params, "hash", hash);
    write_text_field(params, "origin", v->origin);
    write_u64_field(params, "trial_ms", rng_range(&d->rng, 0, d->unit_us / MS));
    write_u64_field(params, "timeout_ms", rng_range(&d->rng, 5, 20) * d->unit_us / MS);
    buffer_close(&bundle);
}

static void on_reply(void *ctx, const struct node_reply *reply)
{
    struct swarm_deployments *d = ctx;
    d->installed |= reply->err == ERR_OK;
}

static void on_timer(void *ctx, uint64_t arg)
{
    struct swarm_deployments *d = ctx;
    struct world *world = cluster_world(d->cluster);
    if (world_now_us(world) >= d->until_us) {
        return;
    }
    uint32_t host = (uint32_t)rng_range(&d->rng, 0, cluster_nodes(d->cluster));
    uint64_t choice = rng_range(&d->rng, 0, 16);
    struct buffer params = {0};
    if (!d->installed) {
        write_array(&params, 1);
        write_str(&params, embed_find("moonkeeper/machines/apps.sm.lua"));
    } else if (choice < 3) {
        begin_request(&params, choice == 0 ? "remove" : "rollback", 0);
    } else {
        write_deployment(d, &params);
    }
    if (d->installed || cluster_leader(d->cluster) != CLUSTER_NO_HOST) {
        call(d, host, d->installed ? "propose" : "load", &params, on_reply);
    }
    buffer_close(&params);
    world_after(world, rng_range(&d->rng, d->unit_us, 10 * d->unit_us), on_timer, d, arg);
}

void swarm_deployments_configure(struct swarm_deployments *d, struct cluster_options *options)
{
    *d = (struct swarm_deployments){.unit_us = options->raft.election_min_us,
                                    .obstacle = "the query was not answered"};
    rng_seed(&d->rng, options->seed ^ UINT64_C(0x61707073));
    d->enabled = rng_chance(&d->rng, 0.35);
    options->evals |= d->enabled; /* Nodes need a script host even without local apps. */
    /* Below the minimum of limits.pending, blocking queries can starve the app manager. */
    enum { PENDING_MIN = 16 };
    if (d->enabled && options->pending_max != 0 && options->pending_max < PENDING_MIN) {
        options->pending_max = PENDING_MIN;
    }
}

void swarm_deployments_start(struct swarm_deployments *d, struct cluster *c, uint64_t duration_us)
{
    d->cluster = c;
    d->until_us = world_now_us(cluster_world(c)) + duration_us;
    if (d->enabled) {
        world_after(cluster_world(c), 3 * d->unit_us, on_timer, d, 0);
    }
}

/* ---- invariants ------------------------------------------------------------------------------ */

/* Returns true if the node runs the version with this hash, or no version if the hash is empty. */
static bool runs_version(struct node *n, const char *hash)
{
    struct buffer status = {0};
    node_status(n, &status);
    struct bytes apps = view_get(buffer_bytes(&status), "apps");
    bool matches = hash[0] == 0;
    for (uint32_t i = 0; i < view_count(apps); i++) {
        struct bytes app = view_at(apps, i);
        if (has_text(app, "app", APP)) {
            matches = has_text(app, "hash", hash) && has_text(app, "state", "running");
        }
    }
    buffer_close(&status);
    return matches;
}

static void check_versions(struct swarm_deployments *d, struct bytes versions)
{
    d->accepted = d->failed = 0;
    for (uint32_t i = 0; i < view_count(versions); i++) {
        struct bytes version = view_at(versions, i);
        bool is_accepted = has_text(version, "state", "accepted");
        d->accepted += is_accepted;
        d->failed += !is_accepted;
        if (is_accepted && has_text(version, "origin", "broken")) {
            safety_fail(cluster_safety(d->cluster), 0, "broken versions are rolled back",
                        "version %" PRIu64 " was accepted", view_u64(version, "version"));
        }
    }
}

static void on_history(void *ctx, const struct node_reply *reply)
{
    struct swarm_deployments *d = ctx;
    struct bytes app = reply->err == ERR_OK ? reply->result : (struct bytes){0};
    d->querying = false;
    if (reply->err != ERR_OK && reply->err != ERR_NOT_FOUND) {
        snprintf(d->obstacle, sizeof d->obstacle, "the query failed: %s", err_name(reply->err));
        return;
    }
    if (!view_is_nil(view_get(app, "rollout")) || cluster_leader(d->cluster) == CLUSTER_NO_HOST) {
        snprintf(d->obstacle, sizeof d->obstacle, "a rollout has not ended");
        return;
    }
    check_versions(d, view_get(app, "versions"));
    char hash[17];
    view_text(view_get(app, "current"), "hash", hash, sizeof hash);
    d->converged = true;
    for (uint32_t i = 0; i < cluster_nodes(d->cluster); i++) {
        struct node *n = sim_process_node(cluster_host(d->cluster, i));
        if (n == NULL || !cluster_is_member(d->cluster, i)) {
            continue;
        }
        if (!runs_version(n, hash)) {
            d->converged = false;
            snprintf(d->obstacle, sizeof d->obstacle,
                     "n%" PRIu32 " does not run the current version", i + 1);
        } else if (hash[0] != 0 &&
                   !safety_knows_election(cluster_safety(d->cluster), i, SAFETY_DEPLOYED_APP)) {
            d->converged = false;
            snprintf(d->obstacle, sizeof d->obstacle,
                     "the hooks on n%" PRIu32 " have missed the current election", i + 1);
        }
    }
}

bool swarm_deployments_poll(struct swarm_deployments *d)
{
    if (!d->enabled || d->converged) {
        return true;
    }
    /* Vary the host, because a script's blocking queries can exhaust a very low request limit. */
    uint32_t host = (uint32_t)rng_range(&d->rng, 0, cluster_nodes(d->cluster));
    if (!d->querying && cluster_is_member(d->cluster, host)) {
        struct buffer params = {0};
        begin_request(&params, "history", 0);
        d->querying = true;
        if (!call(d, host, "query", &params, on_history)) {
            d->querying = false;
        }
    }
    return false;
}
