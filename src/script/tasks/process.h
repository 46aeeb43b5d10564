/* Ownership of processes started by scripts through port/process.h. Each process belongs to a task
 * or app and is killed when its owner finishes. A process with a keeper (exclusive.h) has two
 * owners, and is killed when the first one finishes.
 *
 * To release a process is to kill it if it is still running, and to free its record once it has
 * exited. A task finishes only after its processes and their descendants have exited. Leadership
 * transfers, lock releases and reloads therefore wait for them too. */
#ifndef MK_SCRIPT_TASKS_PROCESS_H
#define MK_SCRIPT_TASKS_PROCESS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "base/err.h"
#include "port/process.h"

struct app;
struct script_host;
struct task;

struct process {
    uint64_t id;
    struct app *app;
    struct task *owner;           /* NULL if owned by the app */
    struct task *keeper;          /* the second owner, or NULL */
    bool exited;                  /* the whole process tree has exited */
    uint64_t release;             /* ID of the pending release call, or 0 */
    struct process_scopes scopes; /* empty for a cleanup command */
    struct span *span;            /* see tasks/span.h */
    LIST_ENTRY(process) link;
};
LIST_HEAD(process_list, process);

/* Maximum time to wait for a killed process to exit. The process may stay in uninterruptible I/O
 * for longer, but it cannot run any more code. */
enum { PROCESS_KILL_TIMEOUT_US = 30000000 };

/* Registers a process under an unused ID. If owner is NULL, the app owns the process. The keeper
 * may be NULL. */
void process_add(struct app *app, struct task *owner, struct task *keeper, uint64_t id,
                 const struct process_spec *spec);
/* Returns the number of an app's processes that have not exited, in all of its generations. */
uint32_t process_count_running(const struct app *app);
/* Returns true if a process in the scope (struct process_scopes) has been killed but has not exited
 * yet. */
bool process_is_dying_in(const struct script_host *host, uint64_t scope);
/* Returns true if the task or a descendant owns a process that has not been released. A process
 * with a keeper counts only for the keeper. */
bool process_exists_under(const struct task *ancestor);
/* Returns true if the process or one of its descendants may still be running. */
bool process_is_running(struct script_host *host, uint64_t id);
/* Records that the process has exited with a code or a negated signal number. */
void process_mark_exited(struct script_host *host, uint64_t id, int status);
/* Releases a process that could not be started. */
void process_fail(struct script_host *host, uint64_t id, enum err err);
/* Kills the process if necessary and frees its record after it exits. Ignores unknown IDs. */
void process_release(struct script_host *host, uint64_t id);
/* Completes a release call, which may allow the owners to finish. Ignores unknown call IDs. */
void process_on_released(struct script_host *host, uint64_t call);
/* Release all processes of a task or app. Return true if all have already exited. */
bool process_release_by_task(struct task *owner);
bool process_release_by_app(struct app *app);
/* Removes a task that is ending as the owner or keeper of its remaining processes. */
void process_detach_task(const struct task *owner);
/* Kills the processes of an app that is being freed, and drops their records without waiting. */
void process_detach_app(struct app *app);

#endif
