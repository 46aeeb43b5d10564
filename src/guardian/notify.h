/* Minimal sd_notify(3) implementation that avoids linking libsystemd. */
#ifndef MK_GUARDIAN_NOTIFY_H
#define MK_GUARDIAN_NOTIFY_H

#include <stdbool.h>
#include <sys/types.h>

/* Sends a state such as "READY=1" to $NOTIFY_SOCKET, if set. Errors are ignored, as sd_notify(3)
 * recommends. */
void notify_systemd(const char *state);
/* Likewise, but never blocks. Returns false if systemd's queue is full, as when systemd hangs. */
bool notify_systemd_try(const char *state);
/* Sends a state on behalf of another process, which requires root, and blocks until systemd has
 * processed it; see sd_pid_notify(3) and sd_notify_barrier(3). Returns false on failure. */
bool notify_systemd_as(pid_t pid, const char *state);

#endif
