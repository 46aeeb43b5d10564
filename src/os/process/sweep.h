/* Empties the cgroup of moonkeeper.service after the guardian has exited. systemd can kill either
 * the main process or all processes of a unit, but cleanup commands must outlive a killed guardian,
 * and nothing else may. */
#ifndef MK_OS_PROCESS_SWEEP_H
#define MK_OS_PROCESS_SWEEP_H

#include "base/err.h"

/* Kills all other processes of a cgroup. Cleanup commands are spared until they have finished or
 * exceeded their time limits. notify receives the sd_notify(3) states that extend the stop timeout
 * accordingly. Errors: TIMEOUT (a process has survived SIGKILL). */
enum err sweep_cgroup(int cgroup_fd, void (*notify)(const char *state), struct errmsg *errmsg);

#endif
