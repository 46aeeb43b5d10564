/* The memory holder is an idle process that shares the node's address space.
 *
 * The kernel frees a process's memory before reporting its exit, which would delay failover by at
 * least 40 ms per gigabyte. While the holder keeps the address space alive, the node's exit is
 * reported immediately. The guardian then kills the holder. The holder has no file descriptors or
 * children, so only the next node process has to wait for it. */
#ifndef MK_GUARDIAN_MEMORY_HOLDER_H
#define MK_GUARDIAN_MEMORY_HOLDER_H

#include <sys/types.h>

/* ThreadSanitizer would confuse the holder with the node's main thread. */
#ifdef __SANITIZE_THREAD__
#define MEMORY_HOLDER_DISABLED
#endif

/* Starts the holder as a child of the guardian. The node must call this function before creating
 * threads. *holder is set before the holder runs. On failure, *holder is 0; the only consequence is
 * slower failover. */
void memory_holder_start(pid_t guardian, pid_t *holder);

#endif
