/* The host's lists of hooks. Any layer may look up a hook or mark it as due, because neither runs it. */
#ifndef MK_SCRIPT_CORE_HOOK_LISTS_H
#define MK_SCRIPT_CORE_HOOK_LISTS_H

#include "script/core/host.h"

/* Returns the host's hook list, or the app's private list while it is staged. */
struct hook_list *app_hook_list(struct app *app);
/* Returns true if the task owns any hook. */
bool task_owns_hooks(const struct task *owner);
/* Returns the enclosing hook task, whose owner field is the hook, or NULL. */
const struct task *hook_enclosing_call(const struct task *task);

/* Schedules hook_dispatch() on the host's loop. Calls are never started from inside Lua. */
void hook_wake(struct hook *hook);
/* Calls hook_wake() for all active hooks of an app. */
void hooks_wake_app(const struct app *app);
/* Ends app->defers_hooks, during which no call of a state or commit hook starts. Called when the
 * handler that applies settings waits or ends. */
void app_resume_hooks(struct app *app);

#endif
