/* Control groups (version 2), which let an unprivileged process kill descendants that have changed
 * their user ID. A cgroup is represented by a descriptor of its directory. */
#ifndef MK_OS_PROCESS_CGROUP_H
#define MK_OS_PROCESS_CGROUP_H

#include <stdbool.h>

#include "os/process/proc.h"

/* Opens the cgroup of the systemd unit that this process belongs to. Returns -1 on failure. */
int cgroup_open_unit(void);
/* Creates and opens a child. Returns -1 with errno set, which is ENOTSUP before Linux 5.14. */
int cgroup_create(int parent_fd, const char *name);
/* Moves the calling process into the cgroup. Async-signal-safe. */
bool cgroup_join(int fd);
/* Sends SIGKILL to all processes in the cgroup and its descendants. Ignores an fd of -1. */
void cgroup_kill(int fd);
/* The two steps of cgroup_kill(), for a caller that cannot open a file when the kill is due. The
 * first returns a descriptor that the caller owns, or -1, which the second ignores. */
int cgroup_open_kill(int fd);
void cgroup_write_kill(int kill_fd);
/* Calls visit for each process in the cgroup itself, except for the caller. */
void cgroup_each_other_process(int fd, process_visit_fn *visit, void *ctx);
/* Returns true unless the cgroup is known to have no processes. Returns false for an fd of -1. */
bool cgroup_is_populated(int fd);
/* Tries to remove an empty child and returns true, as it does if there is no such child. If the
 * child has processes, kills them and returns false, so the caller must try again. */
bool cgroup_destroy(int parent_fd, const char *name);

/* Returns a witness, or -1. A witness is a read-only descriptor with which any process can observe
 * the removal of the cgroup. Only an empty cgroup can be removed, and no process can join it
 * afterward. */
int cgroup_open_witness(int fd);
/* Returns false for a witness_fd of -1. */
bool cgroup_is_removed(int witness_fd);
/* Returns true if the cgroup has no processes at the moment, or has been removed. */
bool cgroup_is_empty(int witness_fd);
/* Returns true if a descriptor belongs to the cgroup file system. */
bool cgroup_is_file(int fd);

#endif
