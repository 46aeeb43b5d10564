/* Network faults: partitions, delays and frame loss. */
#include "swarm/faults_internal.h"

enum { NO_HOST = UINT32_MAX };

static void on_paths_heal(void *ctx, uint64_t arg)
{
    struct faults *f = ctx;
    if (faults_round_is_current(f, arg)) {
        cluster_note(f->cluster, TIMELINE_WORLD, "network faults cleared");
        sim_net_heal(cluster_net(f->cluster));
    }
}

/* Partitions the hosts in set from the rest. The bridge host stays connected to both sides. */
static void split(struct faults *f, uint32_t set, uint32_t bridge)
{
    uint32_t hosts = cluster_nodes(f->cluster);
    for (uint32_t from = 0; from < hosts; from++) {
        for (uint32_t to = 0; to < hosts; to++) {
            bool apart = (set >> from & 1) != (set >> to & 1);
            if (apart && from != bridge && to != bridge) {
                sim_net_cut(cluster_net(f->cluster), from, to, true);
            }
        }
    }
    faults_schedule(f, faults_random_duration(f) * 2, on_paths_heal, 0);
}

static uint32_t pick_host_set(struct faults *f)
{
    return (uint32_t)rng_range(&f->rng, 1, UINT64_C(1) << cluster_nodes(f->cluster));
}

bool fault_partition(struct faults *f, uint32_t host)
{
    uint32_t set = rng_chance(&f->rng, 0.3) ? UINT32_C(1) << host : pick_host_set(f);
    cluster_note(f->cluster, TIMELINE_WORLD, "fault: partition %#x", set);
    split(f, set, NO_HOST);
    return true;
}

bool fault_bridge(struct faults *f, uint32_t host)
{
    uint32_t set = pick_host_set(f);
    cluster_note(f->cluster, TIMELINE_WORLD, "fault: partition %#x with bridge n%u", set, host + 1);
    split(f, set, host);
    return true;
}

bool fault_one_way(struct faults *f, uint32_t host)
{
    uint32_t others = pick_host_set(f);
    bool outward = rng_chance(&f->rng, 0.5);
    cluster_note(f->cluster, host, "fault: cut %s %#x", outward ? "towards" : "from", others);
    for (uint32_t i = 0; i < cluster_nodes(f->cluster); i++) {
        if (i != host && (others >> i & 1) != 0) {
            sim_net_cut(cluster_net(f->cluster), outward ? host : i, outward ? i : host, true);
        }
    }
    faults_schedule(f, faults_random_duration(f) * 2, on_paths_heal, 0);
    return true;
}

static void on_restart_followers(void *ctx, uint64_t arg)
{
    struct faults *f = ctx;
    uint32_t candidate = (uint32_t)(arg & 0xff);
    uint32_t leader = cluster_leader(f->cluster);
    if (!faults_round_is_current(f, arg) || leader == CLUSTER_NO_HOST || leader == candidate) {
        return;
    }
    cluster_isolate(f->cluster, leader);
    enum sim_end how = rng_chance(&f->rng, 0.5) ? SIM_END_CRASH : SIM_END_GUARDIAN;
    for (uint32_t i = 0; i < cluster_nodes(f->cluster); i++) {
        if (i != leader && i != candidate) {
            cluster_note(f->cluster, i, "fault: %s", sim_end_name(how));
            sim_process_terminate(cluster_host(f->cluster, i), how);
            faults_schedule(f, 0, faults_on_boot, i);
        }
    }
    faults_schedule(f, f->plan.unit_us + faults_random_duration(f), on_paths_heal, 0);
}

static void on_resume_clients(void *ctx, uint64_t arg)
{
    struct faults *f = ctx;
    if (faults_round_is_current(f, arg)) {
        sim_clients_start(cluster_clients(f->cluster));
    }
}

static void on_partition_follower(void *ctx, uint64_t arg)
{
    struct faults *f = ctx;
    uint32_t host = (uint32_t)(arg & 0xff);
    uint32_t leader = cluster_leader(f->cluster);
    if (!faults_round_is_current(f, arg) || leader == CLUSTER_NO_HOST) {
        return;
    }
    uint32_t candidate = host != leader ? host : (leader + 1) % cluster_nodes(f->cluster);
    cluster_note(f->cluster, candidate, "fault: partitioned from the leader");
    sim_net_cut(cluster_net(f->cluster), leader, candidate, true);
    sim_net_cut(cluster_net(f->cluster), candidate, leader, true);
    faults_schedule(f, f->plan.unit_us * 2 + faults_random_duration(f), on_restart_followers,
                    candidate);
    faults_schedule(f, f->plan.unit_us * 15, on_paths_heal, 0);
}

/* Tests that promises survive restarts. One follower is partitioned from the leader until the
 * follower's promise expires. The leader is then isolated while it holds the lease, and all other
 * nodes restart while their promises are in effect. Clients are stopped, because a stale log would
 * make the candidate lose regardless of promises. */
bool fault_restart_during_promise(struct faults *f, uint32_t host)
{
    if (cluster_nodes(f->cluster) < 3) {
        return false;
    }
    sim_clients_stop(cluster_clients(f->cluster));
    faults_schedule(f, f->plan.unit_us / 2, on_partition_follower, host);
    faults_schedule(f, f->plan.unit_us * 15, on_resume_clients, 0);
    return true;
}

/* ---- faults by frame type -------------------------------------------------------------------- */

static unsigned pick_frame_types(struct faults *f)
{
    if (rng_chance(&f->rng, 0.5)) {
        return 1u << rng_range(&f->rng, 0, SIM_FRAME_COUNT);
    }
    return (unsigned)rng_range(&f->rng, 1, SIM_FRAMES_ALL + 1);
}

/* Applies a rule to the host's inbound or outbound paths, for one random peer or for all. */
static void apply_path_rule(struct faults *f, uint32_t host, const struct sim_net_drop *drop,
                            const struct sim_net_late *late)
{
    uint32_t hosts = cluster_nodes(f->cluster);
    bool outward = rng_chance(&f->rng, 0.5);
    uint32_t only = rng_chance(&f->rng, 0.5) ? NO_HOST : (uint32_t)rng_range(&f->rng, 0, hosts);
    for (uint32_t i = 0; i < hosts; i++) {
        if (i == host || (only != NO_HOST && i != only)) {
            continue;
        }
        uint32_t from = outward ? host : i;
        uint32_t to = outward ? i : host;
        if (drop != NULL) {
            sim_net_drop(cluster_net(f->cluster), from, to, drop);
        } else {
            sim_net_late(cluster_net(f->cluster), from, to, late);
        }
    }
    faults_schedule(f, faults_random_duration(f) * 2, on_paths_heal, 0);
}

bool fault_drop_type(struct faults *f, uint32_t host)
{
    struct sim_net_drop drop = {.types = pick_frame_types(f), .count = UINT64_MAX};
    drop.probability = 0.3 + 0.7 * rng_unit(&f->rng);
    cluster_note(f->cluster, host, "fault: dropping frames of types %#x", drop.types);
    apply_path_rule(f, host, &drop, NULL);
    return true;
}

bool fault_delay_type(struct faults *f, uint32_t host)
{
    struct sim_net_late late = {.types = pick_frame_types(f)};
    late.probability = 0.1 + 0.9 * rng_unit(&f->rng);
    late.latency.max_us = faults_random_duration(f) + 1;
    cluster_note(f->cluster, host, "fault: delaying frames of types %#x", late.types);
    apply_path_rule(f, host, NULL, &late);
    return true;
}

/* ---- slow hosts ------------------------------------------------------------------------------ */

static void on_restore_speed(void *ctx, uint64_t arg)
{
    struct faults *f = ctx;
    uint32_t host = (uint32_t)(arg & 0xff);
    if (!faults_round_is_current(f, arg)) {
        return;
    }
    for (uint32_t i = 0; i < cluster_nodes(f->cluster); i++) {
        *sim_net_rule(cluster_net(f->cluster), host, i) = f->plan.net;
        *sim_net_rule(cluster_net(f->cluster), i, host) = f->plan.net;
    }
    sim_process_executor(faults_host(f, arg))->rule = f->plan.disk;
}

bool fault_slow_host(struct faults *f, uint32_t host)
{
    const uint64_t factor = rng_range(&f->rng, 2, 100);
    cluster_note(f->cluster, host, "fault: %llu times slower", (unsigned long long)factor);
    for (uint32_t i = 0; i < cluster_nodes(f->cluster); i++) {
        sim_net_rule(cluster_net(f->cluster), host, i)->latency.max_us =
            f->plan.net.latency.max_us * factor;
        sim_net_rule(cluster_net(f->cluster), i, host)->latency.max_us =
            f->plan.net.latency.max_us * factor;
    }
    sim_process_executor(cluster_host(f->cluster, host))->rule.job.max_us =
        f->plan.disk.job.max_us * factor;
    faults_schedule(f, faults_random_duration(f) * 3, on_restore_speed, host);
    return true;
}
