/* Fault injection for swarm runs: fault types, scheduling and recovery. */
#ifndef MK_SWARM_FAULTS_H
#define MK_SWARM_FAULTS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/rng.h"
#include "sim/cluster.h"
#include "sim/fs/disk.h"

/* clang-format off */
#define FAULT_TABLE(X)                                                                             \
    X(CRASH, "process crash")                                                                      \
    X(CRASH_GUARDIAN, "process and guardian crash")                                                \
    X(CRASH_HOST, "host loses power")                                                              \
    X(CRASH_ALL_HOSTS, "all hosts lose power")                                                     \
    X(CRASH_PROMISED, "power loss right after a vote or acknowledgment")                 \
    X(CRASH_TRANSFER, "power loss during a snapshot operation")                        \
    X(CRASH_RECOVERY, "power loss, repeated during recovery")                             \
    X(RESTART_LOOP, "restart loop")                                                                \
    X(STOP, "graceful shutdown")                                                                        \
    X(PAUSE, "pause (SIGSTOP)")                                                                    \
    X(PARTITION, "partition")                                                                      \
    X(ONE_WAY, "one-way partition")                                                                      \
    X(BRIDGE, "partition with a bridge node")                                         \
    X(RESTART_DURING_PROMISE, "restart during a promise, then a vote request")               \
    X(DROP_TYPE, "frame loss by type")                                                     \
    X(LATE_TYPE, "frame delay by type")                                                     \
    X(SLOW_HOST, "slow host")                                                                      \
    X(DISK_STALL, "disk stall")                                                                    \
    X(DISK_ERROR, "disk error (EIO)")                                                              \
    X(DISK_FULL, "disk full (ENOSPC)")                                                             \
    X(TORN_WRITE, "power loss during a write")                                     \
    X(LOST_NAMES, "power loss drops unsynced directory changes")                          \
    X(DAMAGE, "damaged file")                                                                      \
    X(WALL_CLOCK, "wall clock jumps")                                                              \
    X(CLOCK_RATE, "clock rate changes")                                                            \
    X(CLOCK_JUMP, "boot clock jumps beyond the drift bound")                                     \
    X(TRANSFER, "leadership transfer requested")                                                   \
    X(EXIT_PROOF_REPLAY, "exit proof replayed")                                            \
    X(SNAPSHOT, "snapshot requested")                                                              \
    X(MEMBERS, "membership change requested")
/* clang-format on */

enum fault {
#define X(name, text) FAULT_##name,
    FAULT_TABLE(X)
#undef X
        FAULT_COUNT
};
const char *fault_text(enum fault fault);

struct fault_plan {
    uint64_t unit_us;         /* minimum election timeout; the base unit for durations */
    struct sim_span interval; /* interval between faults */
    bool enabled[FAULT_COUNT];
    double request_loss;     /* probability that a request of a script, or its reply, is lost */
    int32_t rate_ppm_max;    /* maximum drift in either direction */
    struct sim_net_rule net; /* baseline network and disk behavior */
    struct sim_disk_rule disk;
    uint64_t segment_bytes;
};

/* Fault injector state. Must stay valid while the simulation runs. */
struct faults {
    struct cluster *cluster;
    struct fault_plan plan;
    struct rng rng;
    uint64_t round;              /* incremented to invalidate scheduled callbacks */
    uint64_t count[FAULT_COUNT]; /* faults injected, by type */
    uint32_t damaged_host;       /* at most one per run, so a majority can recover */
    uint64_t damage_during_repair;
    uint32_t crash_promised; /* bitmask of hosts to crash after their next vote or acknowledgment */
    uint32_t crash_transfer; /* bitmask of hosts to crash after their next snapshot step */
    uint32_t loops_left[SIM_NET_HOSTS_MAX];
    /* Optional callback before each graceful shutdown. Set it after faults_init(). */
    void (*stopping)(void *ctx, uint32_t host);
    void *stopping_ctx;
};

void faults_init(struct faults *f, struct cluster *c, const struct fault_plan *plan, uint64_t seed);
void faults_start(struct faults *f);
/* Stops injecting faults. Active faults persist until cluster_heal(). */
void faults_stop(struct faults *f);
/* Requests a scrub if the node is running. */
void faults_request_scrub(struct sim_process *p);
/* Callback for cluster_options.promised. ctx is the struct faults. */
void faults_on_promise(void *ctx, uint32_t host);
/* Callback for cluster_options.in_transfer. ctx is the struct faults. */
void faults_on_snapshot_step(void *ctx, uint32_t host);

#endif
