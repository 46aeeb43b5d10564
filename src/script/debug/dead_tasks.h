/* Reports background tasks that ended with an uncaught error. Hooks, handlers and timers run again
 * after an error, but nothing restarts a spawned task, so the health problem reported for such a
 * task does not expire. */
#ifndef MK_SCRIPT_DEBUG_DEAD_TASKS_H
#define MK_SCRIPT_DEBUG_DEAD_TASKS_H

#include "script/tasks/task.h"

/* Records a task's uncaught error if it is a background task. Keeps one record per origin
 * and call_key. */
void dead_tasks_add(const struct task *task, const char *message);

/* Removes the records with the same origin as a task that has just been spawned, except records
 * with another call_key: a task for one key of mk.kv.follow does not redo the work for another. */
void dead_tasks_on_spawn(const struct task *task);
/* Removes the record of a task whose error the script has retrieved. */
void dead_tasks_on_join(const struct task *task);
/* Removes the records of tasks that would have stopped with this scope or canceled parent. */
void dead_tasks_on_finish(const struct task *task);

/* Adds one problem for each origin that has records. */
void dead_tasks_check_health(const struct app *app, struct problems *out);
void dead_tasks_close(struct app *app);

#endif
