/* Spawns a script's child process with pipes. */
#ifndef MK_OS_PROCESS_SPAWN_H
#define MK_OS_PROCESS_SPAWN_H

#include "os/process/supervisor.h"
#include "port/process.h"

/* Pipe descriptors are non-blocking, or -1 if unused. */
struct spawned {
    struct supervisor *supervisor;
    int input;
    int output[PROCESS_STREAMS];
};

/* Spawns a child without waiting for exec. lock_fd is the locked data directory, or -1. See
 * supervisor_spec for runner, and scopes_join() for scopes_file_fd. Errors: IO. */
enum err spawn(struct supervisors *all, const struct process_spec *spec, const char *runner,
               int lock_fd, const struct cleanup_markers *markers, int *scopes_file_fd,
               struct spawned *out, struct errmsg *errmsg);

#endif
