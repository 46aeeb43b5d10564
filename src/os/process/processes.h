/* Implements port/process.h. Child processes of scripts are managed on a dedicated thread, so
 * spawning and pipe I/O block neither the consensus loop nor scripts. Each child runs under a
 * supervisor (os/process/supervisor.h) that enforces its deadline. */
#ifndef MK_OS_PROCESS_PROCESSES_H
#define MK_OS_PROCESS_PROCESSES_H

#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "port/process.h"

struct blocked_calls;
struct guardian_page;
struct log;

struct processes_options {
    const struct log *log; /* borrowed */
    /* Records cleanup commands; if NULL, cleanup commands are disabled. */
    struct guardian_page *page;
    /* Directory of the runners' sockets; borrowed. NULL selects RUNNER_DIRECTORY. */
    const char *runner_dir;
    struct blocked_calls *blocked_calls; /* borrowed; may be NULL */
    /* Completes a port call on the process thread. Takes ownership of the result. */
    void (*reply)(void *ctx, uint64_t call, enum err err, const char *message,
                  struct slice result_take);
    void *ctx;
};

struct processes;

/* Errors: IO. */
enum err processes_open(const struct processes_options *options, struct processes **out,
                        struct errmsg *errmsg);
/* Locks the data directory, first waiting for any supervisors from a previous run to release the
 * lock. Call before starting any child. Errors: IO; BUSY if the lock is still held after five
 * seconds. */
enum err processes_lock_dir(struct processes *all, const char *data_dir, struct errmsg *errmsg);
/* Enables the markers (cleanup_markers.h) of a member. Call before starting any child. */
void processes_track_cleanups(struct processes *all, uint64_t member);
/* Kills all children and joins the thread. Pending and later calls get no reply. Accepts NULL. */
void processes_stop(struct processes *all);
/* Stops the thread if it is running and frees the object. Accepts NULL. */
void processes_close(struct processes *all);
const struct process_port *processes_port(const struct processes *all);

#endif
