/* The status of the runners on this host. Next to its socket ACCOUNT.socket, each runner has a
 * directory ACCOUNT, in which it creates an empty file for each condition below. The node can check
 * these files without waiting for the runner. systemd removes the directory when the runner ends. */
#ifndef MK_OS_PROCESS_RUNNER_STATUS_H
#define MK_OS_PROCESS_RUNNER_STATUS_H

#include <stdbool.h>
#include <sys/types.h>

#define RUNNER_DIRECTORY "/run/moonkeeper-runner"

#define RUNNER_READY "ready" /* The runner can start programs. */
#define RUNNER_STUCK "stuck" /* A program of this runner or an earlier one has survived SIGKILL. */

/* Sets or clears a condition in the runner's directory. Returns false with errno set on failure. */
bool runner_status_set(int directory_fd, const char *condition, bool holds);
/* Returns true if the condition holds for an account. directory contains the sockets. */
bool runner_status_has(const char *directory, const char *user, const char *condition);
/* Returns true if the condition holds for any account. */
bool runner_status_any(const char *directory, const char *condition);
/* Returns true if the account with this ID has a running runner. */
bool runner_status_has_uid(const char *directory, uid_t uid);

#endif
