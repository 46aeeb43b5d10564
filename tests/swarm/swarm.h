/* Randomized swarm testing. A seed fully determines the cluster, options, faults and workload. Each
 * run has two phases.
 *
 * The safety phase injects frame loss, delay and duplication, partitions, process and host crashes,
 * pauses, disk faults, clock drift and membership changes. The only requirement is that no
 * invariant is violated.
 *
 * The recovery phase clears all faults and starts all hosts. The cluster must elect a leader and
 * commit within a time limit, and all nodes with intact disks must converge.
 *
 * Finally, the client history must be linearizable. See liveness.h and operations.h for the other
 * modes. */
#ifndef MK_SWARM_SWARM_H
#define MK_SWARM_SWARM_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "sim/cluster.h"
#include "swarm/knobs.h"

struct swarm_options {
    uint64_t seed;
    void (*live)(void *ctx, const char *line); /* optional timeline callback */
    void *live_ctx;
    /* If not NULL, points to the running cluster during swarm_run(), for use by a crash handler. */
    struct cluster **running_cluster;
};

struct swarm_result {
    bool ok;
    bool history_verified; /* false if the linearizability check was inconclusive */
    uint64_t trace_hash;
    uint64_t simulated_us;
    uint64_t recovery_us;        /* time from clearing faults to the first commit */
    uint64_t knobs[SWARM_KNOBS]; /* coverage counters */
};

/* Runs one seed. On failure, appends a report to out. */
void swarm_run(const struct swarm_options *options, struct swarm_result *result,
               struct buffer *out);

/* Creates the cluster of a run in any mode, and clears the result. */
struct cluster *swarm_begin(const struct swarm_options *options,
                            const struct cluster_options *cluster_options,
                            struct swarm_result *result);
/* Advances all wall clocks by the same part of a minute, to vary the first cron slot. */
void swarm_vary_first_slot(struct cluster *c, struct rng *rng);
/* Restores healthy network and disk behavior, and starts all hosts and the clients. */
void swarm_clear_faults(struct cluster *c);
/* Checks the client history, completes the result, appends any failure to out, and frees c. */
void swarm_finish(const struct swarm_options *options, struct cluster *c,
                  const struct cluster_options *cluster_options,
                  const uint64_t fault_counts[FAULT_COUNT], struct swarm_result *result,
                  struct buffer *out);

#endif
