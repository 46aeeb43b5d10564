/* Lets a cleanup supervisor determine, without contacting the node, whether any process is still
 * running under a lease.
 *
 * Each scope (port/process.h) is a byte range of an empty in-memory file. A supervisor holds open
 * file description locks in the ranges of its scopes, which the kernel releases when it exits. A
 * cleanup command locks the byte at its position, and any other process locks the last byte.
 *
 * A group of cleanup commands is likewise a byte of the data directory, where the next node process
 * can find the locks, even under a new guardian.
 *
 * Each cleanup command has a single supervisor process, which stays idle until the command must
 * run. If that supervisor is killed, the node starts a new one. */
#ifndef MK_OS_PROCESS_SCOPES_H
#define MK_OS_PROCESS_SCOPES_H

#include "port/process.h"

/* Returns a new descriptor that holds the locks for a process, or -1 with errno set. *file_fd is the
 * shared file, which is created if it is -1. */
int scopes_join(int *file_fd, const struct process_spec *spec);
/* Closes a descriptor from scopes_join() but keeps its locks until this process and its forks have
 * exited or called exec. Returns false on failure. */
bool scopes_hold(int fd);
/* Returns true while any process that must exit before the cleanup command starts is still
 * running. */
bool scopes_is_blocked(int fd, uint64_t scope, uint32_t position);
/* Like scopes_is_blocked(), but considers only the cleanup commands of this scope. */
bool scopes_has_preceding_cleanup(int fd, uint64_t scope, uint32_t position);

/* Returns a new descriptor that holds the lock for a member of a group, or -1 with errno set. */
int scopes_join_group(int directory_fd, uint64_t group);
/* Returns true while any member of the group holds its lock. */
bool scopes_has_group(int directory_fd, uint64_t group);

#endif
