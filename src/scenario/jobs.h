/* Runs jobs in parallel child processes, isolating crashes, assertion failures and infinite loops.
 * Results are returned through pipes.
 *
 * Children are killed if this process exits. No other code may wait for children while jobs are
 * running. */
#ifndef MK_SCENARIO_JOBS_H
#define MK_SCENARIO_JOBS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

enum { JOBS_MAX = 256 };

/* Outcome of a job. */
struct jobs_result {
    uint64_t number;
    struct bytes result; /* data written to the result pipe */
    struct bytes errors; /* stderr output; only the tail if large */
    int exit_code;       /* valid if signal is 0 */
    int signal;          /* terminating signal, or 0 */
    bool timed_out;      /* killed for taking longer than limit_ms */
    bool is_interrupted; /* killed by an interrupt, so the outcome says nothing about the job */
    uint64_t duration_us;
};

struct jobs_options {
    uint32_t jobs; /* maximum concurrent processes */
    uint64_t count;
    uint64_t limit_ms; /* timeout per job; 0 for none */
    /* Runs a job in the child, writes its result to pipe_end and returns the exit code. */
    int (*work)(void *ctx, uint64_t number, int pipe_end);
    /* Called in the parent as each job finishes. Return false to stop starting new jobs. */
    bool (*on_finish)(void *ctx, const struct jobs_result *end);
    void *ctx;
};

/* Starts jobs 0 to count - 1 in order and waits for all started jobs. Errors: IO (pipe or fork
 * failed). */
enum err jobs_run(const struct jobs_options *options, struct errmsg *errmsg);

/* Does the work that each child would otherwise repeat, because its caches are lost when it exits.
 * Also prepares the heap for them. jobs_run() calls this if it has enough jobs. */
void jobs_warm_caches(void);

/* Catches SIGINT and SIGTERM, unless they are ignored. After either, jobs_run() kills the running
 * jobs, and never starts another. */
void jobs_catch_interrupts(void);
bool jobs_are_interrupted(void);
/* Stops catching the signals. If one was caught, it now terminates the process. */
void jobs_release_interrupts(void);

/* Returns the number of CPUs available to this process. */
uint32_t jobs_cpu_count(void);

/* Writes all data. Returns false on error. */
bool jobs_write(int pipe_end, struct bytes data);

#endif
