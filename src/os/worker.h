/* A thread that runs a job on wakeup or at a deadline. Drives the script host. */
#ifndef MK_OS_WORKER_H
#define MK_OS_WORKER_H

#include <stdint.h>

#include "base/err.h"
#include "port/clock.h"

struct worker;

struct worker_job {
    void *ctx;
    /* Does pending work on the worker thread. Returns the next deadline in microseconds, or
     * UINT64_MAX to wait for worker_wake(). */
    uint64_t (*run)(void *ctx, uint64_t now_us);
};

/* Starts the thread with thread_start(). name is limited to 15 characters. Errors: IO. */
enum err worker_start(const struct worker_job *job, const struct clock_port *clock,
                      const char *name, struct worker **out, struct errmsg *errmsg);
/* Schedules run(). Thread-safe; calls may be coalesced. */
void worker_wake(struct worker *w);
/* Waits for the current run(), joins the thread and frees w. Accepts NULL. */
void worker_stop(struct worker *w);

#endif
