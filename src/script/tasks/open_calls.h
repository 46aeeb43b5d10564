/* Explains open calls. A call (core/role.h) is open while its function has returned and it waits for a task
 * or a timer. That is usually intended, but it lasts forever if the script has left a loop behind. */
#ifndef MK_SCRIPT_TASKS_OPEN_CALLS_H
#define MK_SCRIPT_TASKS_OPEN_CALLS_H

#include "script/tasks/task.h"

enum { OPEN_CALL_TEXT_BYTES = 256 };

/* If the task or one of its descendants is an open call, stores a sentence with the line of the child
 * and the remedy. Otherwise, stores an empty string and returns false. */
bool open_calls_describe(const struct task *task, char out[OPEN_CALL_TEXT_BYTES]);

/* Implements script_host_list_open_calls() for one app. */
void open_calls_list(const struct app *app, struct buffer *out);

/* Reports the calls with TRAIT_WARNS_IF_OPEN that have been open for a minute. */
void open_calls_check_health(const struct app *app, struct problems *out);

#endif
