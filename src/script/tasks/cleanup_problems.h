/* Health problems about cleanup that has not been done. They belong to the script host, because they
 * outlast the app that caused them: each lasts until the cleanup succeeds or an operator clears it.
 * Failed commands are read from their markers (os/process/cleanup_markers.h). */
#ifndef MK_SCRIPT_TASKS_CLEANUP_PROBLEMS_H
#define MK_SCRIPT_TASKS_CLEANUP_PROBLEMS_H

#include "base/err.h"
#include "script/tasks/deadlines.h"
#include "wire/problem.h"

struct process_failed_cleanup;
struct script_host;
struct task;

struct cleanup_problems {
    struct problems marked;   /* result of the last reading of the markers */
    struct problems unmarked; /* deferred functions, and commands that have no marker */
    struct deadline poll;     /* next reading */
    bool has_commands;        /* this node process has registered a command */
    struct errmsg untracked;  /* reason why the latest command could not be recorded, or empty */
};

/* Schedules the first check for the first run of the host. */
void cleanup_problems_init(struct script_host *host);
void cleanup_problems_close(struct script_host *host);
/* Clears all failures and interruptions, also for later node processes, and
 * returns their number. */
uint32_t cleanup_problems_clear(struct script_host *host);

/* Starts watching the markers, and updates the cleanup_untracked problem. Call it when a command is
 * registered, so that nodes without such commands are not affected. */
void cleanup_problems_track(struct script_host *host);
/* Reports a failed command. It is recorded in a marker if possible, so that it outlasts this
 * process. */
void cleanup_problems_add_failure(struct script_host *host,
                                  const struct process_failed_cleanup *failure);
/* Ends the failure of a command of this node process. */
void cleanup_problems_remove_failure(struct script_host *host, const char *label);
/* Reports the first deferred function of the script that a task under a lease has not completed, if
 * there is one. Call it when the task is killed, or when a deferred function is canceled. */
void cleanup_problems_add_interruption(struct task *task);
void cleanup_problems_check_health(const struct script_host *host, struct problems *out);

#endif
