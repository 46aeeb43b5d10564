/* Process file descriptors (Linux 5.3). glibc has wrappers for these calls only since 2.36. */
#ifndef MK_OS_PROCESS_PIDFD_H
#define MK_OS_PROCESS_PIDFD_H

#include <stddef.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Returns a close-on-exec descriptor that becomes readable when the process exits, or -1. */
static inline int pidfd_of(pid_t pid)
{
    return (int)syscall(SYS_pidfd_open, pid, 0);
}

/* Sends a signal to the process, unless it has exited. */
static inline void pidfd_kill(int pidfd, int signal_number)
{
    syscall(SYS_pidfd_send_signal, pidfd, signal_number, NULL, 0);
}

#endif
