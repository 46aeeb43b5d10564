/* Simulated disk thread. Runs one job at a time, each taking simulated time.
 *
 * A job's run() executes in full when the job starts, and completion is reported after a delay. A
 * crash during the delay rolls the disk back to a point within the job (fs.h). */
#ifndef MK_SIM_SIM_EXECUTOR_H
#define MK_SIM_SIM_EXECUTOR_H

#include <stdbool.h>
#include <stdint.h>

#include "port/executor.h"
#include "sim/fs/fs.h"
#include "sim/sim_net.h"
#include "sim/world.h"

struct sim_disk_rule {
    struct sim_span job; /* duration of a job */
    double stall;        /* chance that a job takes stall_extra longer */
    struct sim_span stall_extra;
};

/* Embedded in the process. */
struct sim_executor {
    struct world *world;
    struct sim_fs *fs;
    struct rng rng;
    struct sim_disk_rule rule; /* may be changed at any time */
    struct executor_port port;
    struct executor_job *first, *last; /* waiting */
    struct executor_job *running;
    bool starting;         /* the next job's start is scheduled */
    uint64_t generation;   /* incremented on reset to invalidate timers */
    uint64_t started;      /* total jobs started on this host */
    uint64_t syncs_before; /* sync count before the running job */
    uint64_t stall_until;  /* earliest job completion time */
    uint64_t slower_us;    /* extra latency per job */
    bool tear;             /* tear the write of the next job that writes, and then call torn() */
    void (*torn)(void *ctx);
    /* Completion callback, which must run job->done() on the process's loop. ordinal is the job's
     * value of `started`. synced is true if the job performed a successful sync. */
    void (*finished)(void *ctx, struct executor_job *job, uint64_t ordinal, bool synced);
    void *ctx;
};

void sim_executor_init(struct sim_executor *e, struct world *world, struct sim_fs *fs,
                       const struct sim_disk_rule *rule);
/* Discards queued and running jobs after a process exit. The caller must also crash the file
 * system. */
void sim_executor_reset(struct sim_executor *e);
/* Prevents any job from completing for stall_us. */
void sim_executor_stall(struct sim_executor *e, uint64_t stall_us);

#endif
