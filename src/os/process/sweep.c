#include "os/process/sweep.h"

#include <inttypes.h>
#include <poll.h>
#include <stdio.h>

#include "base/min.h"
#include "os/loop.h"
#include "os/process/cgroup.h"
#include "os/process/supervisor_internal.h"

enum { INTERVAL_MS = 20, STOP_MARGIN_US = 10000000 };

/* Findings of one pass over the cgroup. */
struct pass {
    size_t cleanups_count; /* Supervisors and proxies of cleanup commands. */
    uint64_t limit_us;     /* Longest time that one of them needs. */
};

static uint64_t now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

/* Returns true if the process or an ancestor supervises a cleanup command. Also returns true if an
 * ancestor exits during the search, which leaves the decision to the next pass. */
static bool may_belong_to_cleanup(pid_t pid)
{
    while (pid > 0 && supervisor_cleanup_limit_us(pid) == 0) {
        pid = process_parent(pid);
    }
    return pid != 0; /* 0 is the parent of the root, and -1 means that a process has vanished. */
}

static void kill_unless_cleanup(void *ctx, pid_t pid)
{
    struct pass *pass = ctx;
    uint64_t limit_us = supervisor_cleanup_limit_us(pid);
    if (limit_us != 0) {
        pass->cleanups_count++;
    }
    pass->limit_us = max_u64(pass->limit_us, limit_us);
    if (supervisor_is_running_as(pid)) {
        /* Supervisors and monitors are only resumed. A cleanup command starts when the monitors of
         * the work have exited, so killing one would let the command overlap with a process that is
         * slow to die. */
        kill(pid, SIGCONT);
    } else if (!may_belong_to_cleanup(pid)) {
        kill(pid, SIGKILL);
    }
}

/* Kills the programs that do not belong to a cleanup command, until the commands have finished or
 * exceeded their time limits. */
static void wait_for_cleanups(int cgroup_fd, void (*notify)(const char *state))
{
    size_t fewest = SIZE_MAX;
    uint64_t until_us = UINT64_MAX;
    while (now_us() < until_us) {
        struct pass pass = {0};
        cgroup_each_other_process(cgroup_fd, kill_unless_cleanup, &pass);
        if (pass.cleanups_count == 0) {
            return;
        }
        /* Commands can wait for each other, so the time starts again whenever one has finished. */
        if (pass.cleanups_count < fewest) {
            fewest = pass.cleanups_count;
            until_us = now_us() + pass.limit_us + SUPERVISOR_STUCK_US;
            char state[64];
            snprintf(state, sizeof state, "EXTEND_TIMEOUT_USEC=%" PRIu64,
                     pass.limit_us + STOP_MARGIN_US);
            notify(state);
        }
        poll(NULL, 0, INTERVAL_MS);
    }
}

static void kill_process(void *ctx, pid_t pid)
{
    pid_t *found = ctx;
    *found = pid;
    kill(pid, SIGKILL);
}

enum err sweep_cgroup(int cgroup_fd, void (*notify)(const char *state), struct errmsg *errmsg)
{
    wait_for_cleanups(cgroup_fd, notify);
    /* One pass is not enough, because a process can fork before the signal arrives. */
    const uint64_t until_us = now_us() + SUPERVISOR_STUCK_US;
    for (;;) {
        pid_t found = 0;
        cgroup_each_other_process(cgroup_fd, kill_process, &found);
        if (found == 0) {
            return ERR_OK;
        }
        if (now_us() >= until_us) {
            return err_format(errmsg, ERR_TIMEOUT, "process %d cannot be killed", (int)found);
        }
        poll(NULL, 0, 1);
    }
}
