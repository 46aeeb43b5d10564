/* Runs each swarm seed (swarm.h) in its own process. */
#ifndef MK_SWARM_SUITE_H
#define MK_SWARM_SUITE_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "swarm/swarm.h"

struct swarm_suite;

struct swarm_suite_options {
    uint64_t first_seed, seeds;
    uint32_t jobs;      /* 0: one per CPU, or 1 when tracing */
    bool liveness;      /* use the liveness mode (liveness.h) */
    bool operations;    /* use the operations mode (operations.h) */
    bool twice;         /* run each seed twice and compare trace hashes */
    const char *trace;  /* trace file to append to, or NULL */
    uint64_t limit_ms;  /* real-time limit per run; 0 for the default */
    uint64_t fails_max; /* stop after this many failed seeds; 0 for no limit */
    /* Called after each seed. report is empty on success. */
    void (*done)(void *ctx, const struct swarm_suite *s, uint64_t seed, struct bytes report);
    void *ctx;
};

struct swarm_suite_knob {
    uint64_t times; /* total over all seeds */
    uint64_t seeds; /* seeds with a nonzero count */
};

/* Aggregated results. */
struct swarm_suite {
    uint64_t done, passed, failed; /* seeds */
    uint64_t inconclusive;         /* inconclusive linearizability checks */
    uint64_t trace_hash;           /* order-independent sum over all seeds */
    uint64_t simulated_us, duration_us;
    uint64_t recovery_max_us;
    struct swarm_suite_knob knobs[SWARM_KNOBS];
};

/* Runs the seeds. Errors: IO (pipe or fork failed). */
enum err swarm_suite_run(const struct swarm_suite_options *options, struct swarm_suite *out,
                         struct errmsg *errmsg);

#endif
