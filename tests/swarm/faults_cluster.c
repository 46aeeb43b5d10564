/* Clock faults and operator actions. */
#include "swarm/faults_internal.h"
#include "wire/view.h"
#include "wire/writer.h"

bool fault_wall_clock(struct faults *f, uint32_t host)
{
    static const int64_t jumps_ms[] = {10000, 5 * 3600 * 1000,
                                       INT64_C(15) * 365 * 24 * 3600 * 1000};
    int64_t max_ms = jumps_ms[rng_range(&f->rng, 0, 3)];
    int64_t by_ms = (int64_t)rng_range(&f->rng, 0, 2 * (uint64_t)max_ms) - max_ms;
    cluster_note(f->cluster, host, "fault: wall clock %+lld ms", (long long)by_ms);
    sim_clock_jump_wall(sim_process_clock(cluster_host(f->cluster, host)), by_ms);
    return true;
}

bool fault_clock_rate(struct faults *f, uint32_t host)
{
    uint64_t range = 2 * (uint64_t)f->plan.rate_ppm_max + 1;
    int32_t rate = (int32_t)rng_range(&f->rng, 0, range) - f->plan.rate_ppm_max;
    cluster_note(f->cluster, host, "fault: clock rate %+d ppm", rate);
    sim_clock_set_rate(sim_process_clock(cluster_host(f->cluster, host)), rate);
    sim_process_clock_changed(cluster_host(f->cluster, host));
    return true;
}

bool fault_clock_jump(struct faults *f, uint32_t host)
{
    uint64_t ahead_us = rng_range(&f->rng, 0, 10000000);
    cluster_note(f->cluster, host, "fault: clock jumps %.3f s", (double)ahead_us / 1e6);
    sim_clock_jump(sim_process_clock(cluster_host(f->cluster, host)), ahead_us);
    sim_process_clock_changed(cluster_host(f->cluster, host));
    return true;
}

bool fault_transfer(struct faults *f, uint32_t host)
{
    uint32_t leader = cluster_leader(f->cluster);
    uint32_t target = rng_chance(&f->rng, 0.5) ? host : CLUSTER_NO_HOST;
    cluster_transfer(f->cluster, leader != CLUSTER_NO_HOST ? leader : host, target);
    return true;
}

bool fault_exit_proof_replay(struct faults *f, uint32_t host)
{
    bool replayed = false;
    for (uint32_t to = 0; to < cluster_nodes(f->cluster); to++) {
        if (to != host) {
            replayed |= sim_process_replay_exit_proof(cluster_host(f->cluster, host), to);
        }
    }
    return replayed;
}

bool fault_snapshot(struct faults *f, uint32_t host)
{
    cluster_request_snapshot(f->cluster, host, faults_random_duration(f));
    return true;
}

/* ---- members --------------------------------------------------------------------------------- */

/* Prefers non-voters, so that the cluster does not steadily shrink. */
static uint32_t pick_member(struct faults *f, uint32_t host)
{
    uint32_t hosts = cluster_nodes(f->cluster);
    for (uint32_t i = 0; i < hosts && rng_chance(&f->rng, 0.9); i++) {
        const struct membership_member *m = cluster_member(f->cluster, (host + i) % hosts);
        if (m == NULL || !m->voter) {
            return (host + i) % hosts;
        }
    }
    return host;
}

static enum cluster_change_kind pick_change(struct faults *f, uint32_t host)
{
    const struct membership_member *m = cluster_member(f->cluster, host);
    if (m == NULL) {
        return CLUSTER_ADD;
    }
    return m->voter || rng_chance(&f->rng, 0.1) ? CLUSTER_REMOVE : CLUSTER_PROMOTE;
}

bool fault_members(struct faults *f, uint32_t host)
{
    static const char *const names[] = {
        [CLUSTER_ADD] = "add", [CLUSTER_PROMOTE] = "promote", [CLUSTER_REMOVE] = "remove"};
    uint32_t leader = cluster_leader(f->cluster);
    if (leader == CLUSTER_NO_HOST) {
        return false;
    }
    struct cluster_change change = {.timeout_us = f->plan.unit_us + faults_random_duration(f)};
    change.host = pick_member(f, host);
    change.kind = pick_change(f, change.host);
    struct sim_process *subject = cluster_host(f->cluster, change.host);
    if (change.kind == CLUSTER_ADD && sim_process_removed(subject) && sim_process_down(subject)) {
        cluster_wipe(f->cluster, change.host); /* a removed member needs a new disk to rejoin */
        sim_process_boot(subject);
    }
    cluster_note(f->cluster, change.host, "requested: %s", names[change.kind]);
    uint32_t through = rng_chance(&f->rng, 0.8)
                           ? leader
                           : (uint32_t)rng_range(&f->rng, 0, cluster_nodes(f->cluster));
    cluster_request_change(f->cluster, through, change);
    return true;
}
