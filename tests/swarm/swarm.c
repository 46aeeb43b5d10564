#include "swarm/swarm.h"

#include "node/node_internal.h"
#include "sim/fs/disk.h"
#include "swarm/config.h"
#include "swarm/deployments.h"
#include "swarm/event_history.h"
#include "swarm/expiry.h"
#include "swarm/script.h"
#include "swarm/subscription.h"

enum { MS = 1000, RECOVERY_STEP_US = 10 * MS };

/* ---- recovery phase -------------------------------------------------------------------------- */

void swarm_clear_faults(struct cluster *c)
{
    cluster_note(c, TIMELINE_WORLD, "recovery phase: fault injection stopped");
    const struct cluster_options healthy = cluster_defaults(0);
    uint32_t hosts = cluster_nodes(c);
    for (uint32_t i = 0; i < hosts; i++) {
        struct sim_process *p = cluster_host(c, i);
        sim_process_executor(p)->rule = healthy.disk;
        sim_disk_fault(p, &(struct sim_disk_fault){.kind = SIM_DISK_OK}, NULL);
        for (uint32_t j = 0; j < hosts; j++) {
            *sim_net_rule(cluster_net(c), i, j) = healthy.net;
        }
    }
    cluster_heal(c);
    cluster_boot_all(c);
    sim_clients_start(cluster_clients(c)); /* a fault may have stopped the clients */
}

/* Returns false for a removed member or a host that stopped because of disk corruption. */
static bool must_recover(struct cluster *c, uint32_t host)
{
    struct sim_process *p = cluster_host(c, host);
    bool corrupted = sim_fs_was_flipped(sim_process_disk(p)) && !sim_process_running(p);
    return !corrupted && (cluster_leader(c) == CLUSTER_NO_HOST || cluster_is_member(c, host));
}

/* Advances the simulation by a step, restarting nodes that exited after the faults were cleared. */
static bool advance_recovery(struct cluster *c)
{
    for (uint32_t i = 0; i < cluster_nodes(c); i++) {
        if (must_recover(c, i) && sim_process_down(cluster_host(c, i))) {
            sim_process_boot(cluster_host(c, i));
        }
    }
    return cluster_run(c, RECOVERY_STEP_US);
}

static bool await_commit(struct cluster *c, uint64_t timeout_us)
{
    const struct sim_clients_stats *stats = sim_clients_stats(cluster_clients(c));
    uint64_t sets = stats->sets_done;
    uint64_t until_us = world_now_us(cluster_world(c)) + timeout_us;
    while (stats->sets_done == sets) {
        if (world_now_us(cluster_world(c)) >= until_us || !advance_recovery(c)) {
            return false;
        }
    }
    return true;
}

static bool all_running(struct cluster *c)
{
    for (uint32_t i = 0; i < cluster_nodes(c); i++) {
        if (must_recover(c, i) && !sim_process_running(cluster_host(c, i))) {
            return false;
        }
    }
    return true;
}

/* Sums the applied indexes of all running nodes. */
static uint64_t total_applied(struct cluster *c)
{
    uint64_t sum = 0;
    for (uint32_t i = 0; i < cluster_nodes(c); i++) {
        const struct node *n = sim_process_node(cluster_host(c, i));
        sum += n != NULL ? node_last_applied(n) : 0;
    }
    return sum;
}

/* Waits for convergence. Catch-up speed depends on the replication window, so the timeout applies
 * only to periods without progress. */
static bool await_convergence(struct cluster *c, uint64_t timeout_us)
{
    uint64_t highest = 0;
    uint64_t progress_us = world_now_us(cluster_world(c));
    while (!all_running(c) || !cluster_has_converged(c)) {
        uint64_t now_us = world_now_us(cluster_world(c));
        uint64_t applied = total_applied(c);
        if (applied > highest) {
            highest = applied;
            progress_us = now_us;
        }
        if (now_us >= progress_us + timeout_us || !advance_recovery(c)) {
            return false;
        }
    }
    return true;
}

/* Checks that no node reports state divergence, which none of the injected faults can cause. */
static void check_alarms(struct cluster *c)
{
    for (uint32_t i = 0; i < cluster_nodes(c); i++) {
        const struct node *n = sim_process_node(cluster_host(c, i));
        if (n != NULL && node_divergence(n) != NULL) {
            safety_fail(cluster_safety(c), i, "no false alarm", "%s", node_divergence(n));
        }
    }
}

static void run_recovery(struct cluster *c, const struct swarm_config *d,
                         struct swarm_result *result)
{
    struct safety *safety = cluster_safety(c);
    swarm_clear_faults(c);
    uint64_t healed_us = world_now_us(cluster_world(c));
    if (!await_commit(c, d->recovery_us)) {
        safety_fail(safety, 0, "liveness", "no commit within %.3f s after all faults were cleared",
                    (double)d->recovery_us / 1e6);
        return;
    }
    result->recovery_us = world_now_us(cluster_world(c)) - healed_us;
    sim_clients_stop(cluster_clients(c));
    if (!await_convergence(c, d->recovery_us)) {
        safety_fail(safety, 0, "liveness",
                    "nodes have not converged and made no progress for %.3f s",
                    (double)d->recovery_us / 1e6);
    }
    check_alarms(c);
}

static void check_deployments(struct cluster *c, struct swarm_deployments *deployments,
                              uint64_t *knobs)
{
    /* Each of seven nodes can delay a rollout by up to 10 s. */
    enum { TIMEOUT_US = 120000 * MS, STEPS_PER_POLL = 10 };
    uint64_t until_us = world_now_us(cluster_world(c)) + TIMEOUT_US;
    for (uint64_t step = 0; safety_violation(cluster_safety(c)) == NULL; step++) {
        if (step % STEPS_PER_POLL == 0 && swarm_deployments_poll(deployments)) {
            break;
        }
        if (advance_recovery(c) && world_now_us(cluster_world(c)) >= until_us) {
            safety_fail(cluster_safety(c), 0, "deployments converge", "%s", deployments->obstacle);
        }
    }
    knobs[SWARM_DEPLOYMENTS] = deployments->enabled;
    knobs[SWARM_VERSIONS_ACCEPTED] = deployments->accepted;
    knobs[SWARM_VERSIONS_FAILED] = deployments->failed;
}

/* Checks that the remaining keys expire in time, even if no other command arrives. */
static void check_expiry(struct cluster *c, const struct swarm_expiry *expiry, uint64_t delay_us,
                         uint64_t *knobs)
{
    uint64_t overdue_us = 0;
    while (safety_violation(cluster_safety(c)) == NULL &&
           swarm_expiry_next_deadline_ms(expiry) != INT64_MAX && advance_recovery(c)) {
        const uint32_t leader = cluster_leader(c);
        const bool is_early = leader != CLUSTER_NO_HOST &&
                              node_cluster_time_ms(sim_process_node(cluster_host(c, leader))) <
                                  swarm_expiry_next_deadline_ms(expiry);
        overdue_us = is_early ? 0 : overdue_us + RECOVERY_STEP_US;
        if (overdue_us > delay_us) {
            safety_fail(cluster_safety(c), 0, "keys expire at their deadline", "a key is overdue");
        }
    }
    knobs[SWARM_KEYS_EXPIRED] = expiry->expired;
}

static bool have_local_hooks_seen_election(struct cluster *c)
{
    for (uint32_t i = 0; i < cluster_nodes(c); i++) {
        if (sim_process_node(cluster_host(c, i)) != NULL && cluster_is_member(c, i) &&
            !safety_knows_election(cluster_safety(c), i, SAFETY_LOCAL_APP)) {
            return false;
        }
    }
    return true;
}

static void check_local_hooks(struct cluster *c)
{
    enum { TIMEOUT_US = 120000 * MS };
    uint64_t until_us = world_now_us(cluster_world(c)) + TIMEOUT_US;
    while (safety_violation(cluster_safety(c)) == NULL && !have_local_hooks_seen_election(c)) {
        if (advance_recovery(c) && world_now_us(cluster_world(c)) >= until_us) {
            safety_fail(cluster_safety(c), 0, "hooks receive the current election",
                        "a hook of the local app was not called");
        }
    }
}

static void check_event_history(struct cluster *c, struct swarm_event_history *history)
{
    enum { TIMEOUT_US = 120000 * MS, STEPS_PER_POLL = 25 };
    uint64_t until_us = world_now_us(cluster_world(c)) + TIMEOUT_US;
    for (uint64_t step = 0; safety_violation(cluster_safety(c)) == NULL; step++) {
        if (step % STEPS_PER_POLL == 0 && swarm_event_history_poll(history, c)) {
            break;
        }
        if (advance_recovery(c) && world_now_us(cluster_world(c)) >= until_us) {
            safety_fail(cluster_safety(c), 0, "event histories converge",
                        "the members do not list the same events");
        }
    }
}

/* Checks that a damaged node that is still running repairs itself, and then survives a power cut. */
static void check_repair(struct cluster *c, const struct faults *f, uint64_t *knobs)
{
    enum { TIMEOUT_US = 180000 * MS };
    const uint32_t host = f->damaged_host;
    knobs[SWARM_DAMAGE_DURING_REPAIR] = f->damage_during_repair;
    if (host == CLUSTER_NO_HOST || !sim_process_running(cluster_host(c, host))) {
        return;
    }
    struct sim_process *p = cluster_host(c, host);
    const uint64_t until_us = world_now_us(cluster_world(c)) + TIMEOUT_US;
    const struct node *n = sim_process_node(p);
    if (n->shutdown.stage != SHUTDOWN_NONE) {
        return; /* An injected shutdown has outlasted the recovery, and does not wait for a scrub. */
    }
    const uint64_t scrubs = n->repair.scrub.completed + 2; /* One may be in progress. */
    while (n->repair.scrub.completed < scrubs || n->repair.stage != REPAIR_NONE ||
           store_is_damaged(n->store)) {
        faults_request_scrub(p);
        if (!cluster_run(c, 100 * MS)) {
            return;
        }
        n = sim_process_node(p);
        if (n == NULL || world_now_us(cluster_world(c)) >= until_us) {
            safety_fail(cluster_safety(c), host, "damage is repaired", "the repair did not end");
            return;
        }
    }
    knobs[SWARM_REPAIRS] = n->repair.completed;
    sim_process_terminate(p, SIM_END_HOST);
    sim_process_boot(p);
    while (!sim_process_running(p) && !sim_process_down(p) && cluster_run(c, 10 * MS)) {
    }
    if (sim_process_down(p)) {
        safety_fail(cluster_safety(c), host, "damage is repaired", "the node cannot start again");
    }
}

/* ---- coverage counters ----------------------------------------------------------------------- */

static void count_options(const struct cluster_options *o, uint64_t *knobs)
{
    knobs[SWARM_NODES_1 + o->nodes - 1] = 1;
    knobs[SWARM_SPARES] = o->spares > 0;
    knobs[o->datagrams ? SWARM_DATAGRAMS : SWARM_CONNECTIONS] = 1;
    knobs[o->leases ? SWARM_CLOCKS_WITHIN : SWARM_CLOCKS_BEYOND] = 1;
    knobs[SWARM_PREVOTE_OFF] = !o->raft.prevote;
    knobs[SWARM_CHECK_QUORUM_OFF] = !o->raft.check_quorum;
    knobs[SWARM_FAST_FAILOVER_OFF] = !o->raft.fast_failover;
    knobs[SWARM_SCRIPTS] = o->scripts_count > 0;
    knobs[SWARM_EVENT_HISTORY] = o->event_history;
}

static void count_network(struct cluster *c, uint64_t *knobs)
{
    const struct sim_net_stats *net = sim_net_stats(cluster_net(c));
    knobs[SWARM_FRAMES_LOST] = net->lost;
    knobs[SWARM_FRAMES_DOUBLED] = net->duplicated;
    knobs[SWARM_FRAMES_LATE] = net->late;
    knobs[SWARM_CONNECTIONS_BROKEN] = net->breaks;
}

static void count_disks(struct cluster *c, uint64_t *knobs)
{
    for (uint32_t i = 0; i < cluster_nodes(c); i++) {
        const struct sim_fs_fault_stats stats =
            sim_fs_fault_stats(sim_process_disk(cluster_host(c, i)));
        knobs[SWARM_DISK_FAILED] += stats.failed;
        knobs[SWARM_DISK_NO_SPACE] += stats.no_space;
    }
}

static void count_raft(struct cluster *c, uint64_t *knobs)
{
    const struct safety_stats *s = safety_stats(cluster_safety(c));
    knobs[SWARM_ELECTIONS] = s->elections;
    knobs[SWARM_TIMEOUT_NOW] = s->received[RAFT_MESSAGE_TIMEOUT_NOW];
    knobs[SWARM_EXIT_PROOFS] = s->exit_proofs;
    knobs[SWARM_CONFIGS] = s->configs;
    knobs[SWARM_COMPACTIONS] = s->snapshots;
    knobs[SWARM_INSTALLS] = s->installs;
    knobs[SWARM_RESTORED] = s->restored;
    knobs[SWARM_EXITS_CRASH] = s->ends[SIM_END_CRASH];
    knobs[SWARM_EXITS_GUARDIAN] = s->ends[SIM_END_GUARDIAN];
    knobs[SWARM_EXITS_HOST] = s->ends[SIM_END_HOST];
    knobs[SWARM_EXITS_STOPPED] = s->ends[SIM_END_STOPPED];
    knobs[SWARM_EXITS_FAILED] = s->ends[SIM_END_FAILED];
    knobs[SWARM_REFUSED_CORRUPT] = s->rejected[ERR_CORRUPT];
    knobs[SWARM_REFUSED_OTHER] = s->rejected[ERR_IO] + s->rejected[ERR_NO_SPACE];
    knobs[SWARM_DUPLICATES] = s->duplicates;
}

static void count_clients(struct cluster *c, uint64_t *knobs)
{
    const struct safety_stats *s = safety_stats(cluster_safety(c));
    const struct sim_clients_stats *clients = sim_clients_stats(cluster_clients(c));
    uint64_t operations = clients->sets_done + clients->gets_done + clients->unknown;
    knobs[SWARM_SETS] = clients->sets_done;
    knobs[SWARM_GETS] = clients->gets_done;
    knobs[SWARM_UNKNOWN] = clients->unknown;
    knobs[SWARM_RETRIES] = clients->attempts > operations ? clients->attempts - operations : 0;
    knobs[SWARM_COMMITS_DELIVERED] = s->commits_delivered;
    knobs[SWARM_GAPS_DELIVERED] = s->gaps_reported;
    knobs[SWARM_SINGLETON_HOLDERS] = s->singleton_holders;
    knobs[SWARM_LEADER_SLICES] = s->leader_slices;
}

static void collect_coverage(struct cluster *c, const struct cluster_options *options,
                             const uint64_t fault_counts[FAULT_COUNT], uint64_t *knobs)
{
    count_options(options, knobs);
    count_network(c, knobs);
    count_disks(c, knobs);
    count_raft(c, knobs);
    count_clients(c, knobs);
    for (uint32_t i = 0; i < FAULT_COUNT; i++) {
        knobs[SWARM_FAULTS + i] = fault_counts[i];
    }
}

/* ---- entry point ----------------------------------------------------------------------------- */

struct cluster *swarm_begin(const struct swarm_options *options,
                            const struct cluster_options *cluster_options,
                            struct swarm_result *result)
{
    *result = (struct swarm_result){0};
    struct cluster *c = cluster_new(cluster_options);
    if (options->running_cluster != NULL) {
        *options->running_cluster = c;
    }
    return c;
}

void swarm_vary_first_slot(struct cluster *c, struct rng *rng)
{
    int64_t offset_ms = (int64_t)rng_range(rng, 0, 60000);
    for (uint32_t host = 0; host < cluster_nodes(c); host++) {
        sim_clock_jump_wall(sim_process_clock(cluster_host(c, host)), offset_ms);
    }
}

void swarm_finish(const struct swarm_options *options, struct cluster *c,
                  const struct cluster_options *cluster_options,
                  const uint64_t fault_counts[FAULT_COUNT], struct swarm_result *result,
                  struct buffer *out)
{
    bool no_violation = safety_violation(cluster_safety(c)) == NULL;
    result->history_verified = no_violation && cluster_check_history(c);
    result->ok = safety_violation(cluster_safety(c)) == NULL;
    result->trace_hash = world_trace_hash(cluster_world(c));
    result->simulated_us = world_now_us(cluster_world(c));
    collect_coverage(c, cluster_options, fault_counts, result->knobs);
    if (!result->ok) {
        cluster_report(c, out);
    }
    if (options->running_cluster != NULL) {
        *options->running_cluster = NULL;
    }
    cluster_free(c);
}

/* The checkers that follow the log. */
struct observers {
    struct swarm_subscription subscription;
    struct swarm_expiry expiry;
};

static void on_applied(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                       enum err outcome, bool duplicate)
{
    struct observers *o = ctx;
    swarm_subscription_on_applied(&o->subscription, host, pos, entry, outcome, duplicate);
    swarm_expiry_on_applied(&o->expiry, host, pos, entry, outcome, duplicate);
}

static void prepare(struct swarm_config *d, const struct swarm_options *options,
                    struct faults *faults, struct observers *observers)
{
    d->cluster.applied = on_applied;
    d->cluster.observer_ctx = observers;
    d->cluster.promised = faults_on_promise;
    d->cluster.promised_ctx = faults;
    d->cluster.in_transfer = faults_on_snapshot_step;
    d->cluster.in_transfer_ctx = faults;
    d->cluster.live = options->live;
    d->cluster.live_ctx = options->live_ctx;
}

void swarm_run(const struct swarm_options *options, struct swarm_result *result, struct buffer *out)
{
    struct rng rng;
    rng_seed(&rng, options->seed ^ UINT64_C(0x5357524d));
    struct swarm_config d = swarm_config(&rng, options->seed);
    struct swarm_script script;
    struct rng script_rng; /* separate stream, so scripts do not perturb other choices */
    rng_seed(&script_rng, options->seed ^ UINT64_C(0x4c7561));
    swarm_script_configure(&script, &script_rng, &d.cluster);
    struct swarm_deployments deployments;
    swarm_deployments_configure(&deployments, &d.cluster);
    struct swarm_event_history history;
    swarm_event_history_configure(&history, &d.cluster);
    struct faults faults = {0};
    struct observers observers = {0};
    prepare(&d, options, &faults, &observers);

    struct cluster *c = swarm_begin(options, &d.cluster, result);
    observers.subscription.cluster = c;
    observers.expiry.cluster = c;
    swarm_script_define_programs(c, &script_rng, d.plan.unit_us);
    faults_init(&faults, c, &d.plan, rng_next(&rng));
    cluster_boot_all(c);
    sim_clients_start(cluster_clients(c));
    faults_start(&faults);
    swarm_deployments_start(&deployments, c, d.safety_us);
    bool healthy = cluster_run(c, d.safety_us);
    faults_stop(&faults);
    if (healthy) {
        run_recovery(c, &d, result);
        swarm_subscription_finish(&observers.subscription, result->knobs);
        check_expiry(c, &observers.expiry, d.recovery_us, result->knobs);
        check_deployments(c, &deployments, result->knobs);
        if (d.cluster.scripts_count > 0) {
            check_local_hooks(c);
        }
        check_event_history(c, &history);
        check_repair(c, &faults, result->knobs);
    }
    swarm_finish(options, c, &d.cluster, faults.count, result, out);
    swarm_script_close(&script);
    swarm_event_history_close(&history);
    swarm_subscription_close(&observers.subscription);
}
