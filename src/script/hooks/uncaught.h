/* The effects of an uncaught error on the hooks, the health and the trial of its app. */
#ifndef MK_SCRIPT_HOOKS_UNCAUGHT_H
#define MK_SCRIPT_HOOKS_UNCAUGHT_H

#include "script/core/host.h"

/* Logs and counts an uncaught error, and emits an "error" event unless an error hook caused it.
 * Unless the task is anonymous, the error also becomes a health problem. It then fails a trial,
 * except in a hook that was already failing and in leader-only work that has been removed.
 * The error of a console task is only logged.
 *
 * task and traceback may be NULL. count is the number of errors so far from the same source. */
void uncaught_handle(struct app *app, const struct task *task, const char *where,
                     const char *message, const char *traceback, uint64_t count);

#endif
