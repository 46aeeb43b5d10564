/* Health problems about cleanup that has not been done. They belong to the script host, because the
 * generation of the app that caused them has often ended. Those of this node process are shown for 10
 * minutes, and those of earlier processes until an operator clears them. */
#ifndef MK_SCRIPT_TASKS_CLEANUP_PROBLEMS_H
#define MK_SCRIPT_TASKS_CLEANUP_PROBLEMS_H

#include "base/err.h"
#include "script/tasks/deadlines.h"
#include "wire/problem.h"

struct app;
struct script_host;
struct task;

enum { CLEANUP_PROBLEMS_MAX = 16 };

/* The oldest problem is first, and gives way if the list is full. */
struct cleanup_problems {
    uint32_t count;
    struct cleanup_problem {
        enum problem_code code;
        uint64_t until_us;
        char subject[256];
        char cause[512];
    } at[CLEANUP_PROBLEMS_MAX];
    struct deadline expiry;
    struct problems inherited; /* Failed commands of earlier node processes. */
    struct deadline poll;      /* Next check of those commands. */
    struct errmsg untracked;   /* Why the latest command could not be recorded, or empty. */
};

/* Schedules the first check for the first run of the host. */
void cleanup_problems_init(struct script_host *host);
void cleanup_problems_close(struct script_host *host);
/* Clears all cleanup_failed problems, also for later node processes, and returns their number. */
uint32_t cleanup_problems_clear(struct script_host *host);

/* Updates the cleanup_untracked problem. Call it when a command is registered, so that nodes without
 * such commands are not affected. */
void cleanup_problems_check_tracking(struct script_host *host);
/* Reports the failure of a cleanup command, which `key` identifies within the app. */
void cleanup_problems_add_failure(struct app *app, const char *key, const char *cause);
/* Reports the first deferred function of the script that a task under a lease has not completed, if
 * there is one. Call it when the task is killed, or when a deferred function is canceled. */
void cleanup_problems_add_interruption(struct task *task);
void cleanup_problems_check_health(const struct script_host *host, struct problems *out);

#endif
