/* The runner: a service that starts a node's programs under another account. systemd starts one
 * runner for each account that the administrator has allowed, so neither the node nor the runner
 * ever changes its user ID.
 *
 *   node -> proxy  ==socket==>  runner -> monitor -> supervisor -> program (in its own cgroup)
 *
 * The runner is the owner of an ordinary supervisor for each connection. It only passes on the
 * deadline, so a runner that hangs cannot keep a program alive. If the runner exits, systemd kills
 * the remaining processes and calls runner_recover(). See runner_protocol.h for the messages. */
#ifndef MK_OS_PROCESS_RUNNER_H
#define MK_OS_PROCESS_RUNNER_H

#include <sys/types.h>

#include "base/err.h"

struct runner_options {
    int listener_fd; /* listening SOCK_SEQPACKET socket */
    uid_t client;    /* the only user that may connect */
    int records_fd;  /* directory for runner_records.h and runner_status.h */
    /* Parent of the programs' cgroups. With -1, the end of a program cannot be confirmed after the
     * runner has exited, which is acceptable only in tests. */
    int cgroup_fd;
    void (*notify)(const char *state); /* receives sd_notify(3) states; may be NULL */
};

/* Serves connections until SIGTERM has arrived and no cleanup command is in progress. The process
 * must have no other threads or children, and must exit afterward. Errors: IO. */
enum err runner_run(const struct runner_options *options, struct errmsg *errmsg);
/* Kills the programs that an exited runner has left behind, and runs its pending cleanup commands.
 * Describes failed attempts on standard error. Returns true if all commands succeeded. */
bool runner_recover(const struct runner_options *options);

#endif
