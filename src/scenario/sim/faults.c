/* Link, clock and disk faults for simulated clusters. */
#include <string.h>

#include "scenario/sim/internal.h"
#include "sim/fs/disk.h"

enum { US_PER_MS = 1000 };
/* The drift that leases tolerate with the default of the Raft option drift_permille. */
enum { TOLERATED_DRIFT_PPM = 100 * 1000 };
/* A clock must advance, and may run up to ten times as fast as it should. */
enum { DRIFT_PPM_MIN = -999999, DRIFT_PPM_MAX = 9000000 };

/* ---- links ----------------------------------------------------------------------------------- */

/* Converts a mask of enum target_message to a mask with one bit for each enum sim_frame, whose
 * values include the values of enum raft_message_type. TARGET_OTHER selects all frames that the
 * table omits. */
static unsigned to_frame_mask(unsigned types)
{
    static const struct {
        unsigned type;
        enum raft_message_type message;
    } table[] = {
        {TARGET_VOTE, RAFT_MESSAGE_VOTE},
        {TARGET_APPEND, RAFT_MESSAGE_APPEND},
        {TARGET_SNAPSHOT, RAFT_MESSAGE_INSTALL_SNAPSHOT},
        {TARGET_TIMEOUT_NOW, RAFT_MESSAGE_TIMEOUT_NOW},
        {TARGET_VOTE_REPLY, RAFT_MESSAGE_VOTE_REPLY},
        {TARGET_APPEND_REPLY, RAFT_MESSAGE_APPEND_REPLY},
        {TARGET_SNAPSHOT_REPLY, RAFT_MESSAGE_INSTALL_SNAPSHOT_REPLY},
    };
    unsigned named = 0, frames = 0;
    for (size_t i = 0; i < sizeof table / sizeof table[0]; i++) {
        named |= 1u << table[i].message;
        if (types & table[i].type) {
            frames |= 1u << table[i].message;
        }
    }
    return types & TARGET_OTHER ? frames | (SIM_FRAMES_ALL & ~named) : frames;
}

void target_sim_cut(struct target *target, struct target_link link, bool cut)
{
    struct target_sim *t = target_sim_of(target);
    struct sim_net *net = cluster_net(t->cluster);
    if (sim_net_is_cut(net, link.from - 1, link.to - 1) != cut) {
        cluster_note(t->cluster, link.from - 1, "%s link to n%u", cut ? "cut" : "restored",
                     link.to);
        sim_net_cut(net, link.from - 1, link.to - 1, cut);
    }
}

void target_sim_delay(struct target *target, struct target_link link,
                      const struct target_delay *rule)
{
    struct target_sim *t = target_sim_of(target);
    cluster_note(t->cluster, link.from - 1, "latency %.1f-%.1f ms to n%u",
                 (double)rule->min_us / (double)US_PER_MS, (double)rule->max_us / (double)US_PER_MS,
                 link.to);
    struct sim_net *net = cluster_net(t->cluster);
    const struct sim_net_late late = {
        .types = to_frame_mask(rule->types),
        .probability = rule->probability,
        .latency = {.min_us = rule->min_us, .max_us = rule->max_us + 1}, /* half-open */
    };
    if (late.types == SIM_FRAMES_ALL && late.probability >= 1) {
        /* A rule for every frame becomes the link's latency, which also delays connection setup. */
        sim_net_delay(net, link.from - 1, link.to - 1, late.latency);
    } else {
        sim_net_late(net, link.from - 1, link.to - 1, &late);
    }
}

void target_sim_drop(struct target *target, struct target_link link, const struct target_drop *rule)
{
    struct target_sim *t = target_sim_of(target);
    const struct sim_net_drop drop = {
        .types = to_frame_mask(rule->types),
        .probability = rule->probability,
        .count = rule->count == 0 ? UINT64_MAX : rule->count,
    };
    cluster_note(t->cluster, link.from - 1, "dropping %.0f%% of matching frames to n%u",
                 rule->probability * 100, link.to);
    sim_net_drop(cluster_net(t->cluster), link.from - 1, link.to - 1, &drop);
}

void target_sim_heal(struct target *target)
{
    struct target_sim *t = target_sim_of(target);
    cluster_note(t->cluster, TIMELINE_WORLD, "network faults cleared");
    sim_net_reset(cluster_net(t->cluster));
}

struct target_rpcs target_sim_rpcs(const struct target *target, uint32_t node, unsigned types)
{
    const struct target_sim *t = target_sim_of_const(target);
    unsigned frames = to_frame_mask(types);
    struct target_rpcs sum = {0};
    uint32_t hosts = cluster_nodes(t->cluster);
    for (uint32_t from = 0; from < hosts; from++) {
        if (node != 0 && from != node - 1) {
            continue;
        }
        for (uint32_t to = 0; to < hosts; to++) {
            for (unsigned type = 0; type < SIM_FRAME_COUNT; type++) {
                if (frames & 1u << type) {
                    struct sim_net_count sent =
                        sim_net_sent(cluster_net(t->cluster), from, to, (enum sim_frame)type);
                    sum.count += sent.frames;
                    sum.bytes += sent.bytes;
                }
            }
        }
    }
    return sum;
}

/* ---- clocks and disks ------------------------------------------------------------------------ */

enum err target_sim_skew(struct target *target, uint32_t node, int64_t offset_ms, int32_t ppm,
                         struct errmsg *errmsg)
{
    struct target_sim *t = target_sim_of(target);
    if (ppm < DRIFT_PPM_MIN || ppm > DRIFT_PPM_MAX) {
        return err_format(errmsg, ERR_INVALID, "clock drift must be between %d and %d ppm, got %d",
                          DRIFT_PPM_MIN, DRIFT_PPM_MAX, ppm);
    }
    struct sim_process *p = target_sim_process(t, node);
    struct sim_clock *clock = sim_process_clock(p);
    cluster_note(t->cluster, node - 1, "clocks stepped by %lld ms, drift set to %+d ppm",
                 (long long)offset_ms, ppm);
    if (offset_ms > 0) { /* Only the wall clock can be stepped backward. */
        sim_clock_jump(clock, (uint64_t)offset_ms * US_PER_MS);
    }
    sim_clock_jump_wall(clock, offset_ms);
    sim_clock_set_rate(clock, ppm);
    /* Leases are exclusive only while all monotonic clocks advance at nearly the same rate. */
    if (offset_ms > 0 || ppm < -TOLERATED_DRIFT_PPM || ppm > TOLERATED_DRIFT_PPM) {
        safety_disable_lease_checks(cluster_safety(t->cluster));
    }
    sim_process_clock_changed(p);
    return ERR_OK;
}

int64_t target_sim_wall_ms(const struct target *target, uint32_t node)
{
    struct sim_process *p = target_sim_process(target_sim_of_const(target), node);
    return clock_wall_ms(sim_clock_port(sim_process_clock(p)));
}

void target_sim_step_wall(struct target *target, uint32_t node, int64_t by_ms)
{
    struct target_sim *t = target_sim_of(target);
    struct sim_process *p = target_sim_process(t, node);
    cluster_note(t->cluster, node - 1, "wall clock stepped by %lld ms", (long long)by_ms);
    sim_clock_jump_wall(sim_process_clock(p), by_ms);
    sim_process_clock_changed(p);
}

enum err target_sim_disk(struct target *target, uint32_t node, const struct target_disk *fault,
                         struct errmsg *errmsg)
{
    struct target_sim *t = target_sim_of(target);
    struct sim_disk_fault f = {
        .kind = sim_disk_kind_by_name(fault->kind),
        .script_disk = fault->script_disk,
        .slower_us = fault->slower_us,
        .free_bytes = fault->bytes,
        .file = fault->file,
        .offset_bytes = fault->offset,
    };
    if (f.kind == SIM_DISK_KINDS) {
        return err_format(errmsg, ERR_INVALID,
                          "unknown disk fault \"%s\"; valid faults: ok, slow, stall, fsync_fail, "
                          "write_fail, read_fail, torn, lost_names, full, flip",
                          fault->kind);
    }
    cluster_note(t->cluster, node - 1, "disk%s: %s", fault->script_disk ? " (scripts)" : "",
                 fault->kind);
    return sim_disk_fault(target_sim_process(t, node), &f, errmsg);
}
