/* Error handling for failed tasks. The first rule that matches applies:
 *
 * 1. If the parent is an mk.task.scope, the scope is canceled and raises the error. This excludes
 *    helper tasks that are being joined, such as a nested scope, whose caller raises the error,
 *    and readers, whose error belongs to their program. A canceled call of a map fails the map only
 *    if one of its deferred functions has failed or was skipped.
 * 2. If another task is joining the failed task, that task receives the error.
 * 3. The error of a block, or of a task in a scope, is dropped if the caller has been canceled and
 *    could have caught it. This excludes errors that a task raises in response to the cancellation,
 *    and errors of deferred functions that fail after it.
 * 4. Otherwise the error is uncaught. It is reported, and the nearest owner among the ancestors is
 *    canceled and fails with the same error. In a superseded call, the error is only logged, and fails
 *    nothing outside of that call.
 *
 * core/role.c lists the scopes, owners and blocks. The creator of an owner acts on its failure, for example by
 * raising the error or by repeating the call, so that failure does not spread to an enclosing owner.
 *
 * A block is a task whose caller joins it and then raises its error again. That happens after the
 * block's cleanup, which can outlast a trial. An error is therefore reported as soon as it is raised if
 * nothing on its way can catch it. */
#ifndef MK_SCRIPT_TASKS_FAILURE_H
#define MK_SCRIPT_TASKS_FAILURE_H

#include "script/tasks/task.h"

enum { FAILURE_TEXT_BYTES = 1024 };

/* Returns the message of the task's failure, followed by the line at which it failed unless the
 * message already names a line. The result is either `message` or `out`. */
const char *failure_describe(const struct task *task, const char *message,
                             char out[FAILURE_TEXT_BYTES]);

/* Returns true if the task, which may be NULL, belongs to a hook call for a promotion, and not to a
 * deferred function of that call. A transfer does not wait for hooks, so their cleanup must be able
 * to outlast the leadership. */
bool failure_is_in_promotion(const struct task *task);
/* Returns true if, in addition, that leadership has ended. Its writes then fail by design. */
bool failure_is_superseded(const struct task *task);

/* Returns true for conflict and exists. To return them is not a failure, because a hook's conditional
 * write normally loses on all nodes but one. */
bool failure_is_tolerated(enum err code);
/* A Lua function that returns its arguments, which are the results of a callback. If they are nil or
 * false and an error that is not tolerated, it raises the error instead. */
int failure_check_results(lua_State *L);
/* If the results that begin at index `first` are a value of mk.kv.retry(), replaces them with nil and
 * that value. Raises: out of memory. */
void failure_convert_retry(lua_State *L, int first);
/* If those results begin with a failed response or program result that the script has not examined
 * (lua/moonkeeper/util/guarded_result.lua), or with a table that has one, replaces them with nil and
 * an error, and returns true. Raises: out of memory. */
bool failure_convert_unexamined(lua_State *L, int first);

/* Marks the start of a callback that the task calls directly, and that therefore has no owner of its
 * own. Until the next call, an uncaught error in a task that the callback has started sets
 * task->call_failed. It cancels nothing, because the tasks of earlier calls must keep running. */
void failure_begin_call(struct task *task);

/* Reports the error at index, which the running task is raising, if it will be uncaught. Cancels
 * nothing, so <close> handlers can still make async calls. Stack: [-0, +0]. */
void failure_before_unwind(lua_State *L, struct task *task, int index);
/* Applies the rules to the error at index, before the running task's cleanup can delay them.
 * Stack: [-0, +0]. */
void failure_on_raise(lua_State *L, struct task *task, int index);
/* Applies the rules to the error at index for a task that has finished, unless failure_on_raise()
 * has already passed on the error. Stack: [-0, +0]. Raises: out of memory. */
void failure_on_finish(lua_State *L, struct task *task, int index);

/* Reports the error at index, which a deferred function has raised after the task's first error. If the
 * task is a canceled call of a map, fails the map instead. Stack: [-0, +0]. */
void failure_on_later_error(lua_State *L, struct task *task, int index, const char *traceback);

/* Called for each task that a cancellation reaches, parents first. Records whether the task's error
 * could have been caught, which is no longer visible once its caller has unwound. */
void failure_on_cancel(struct task *task);

/* The problem of a callback, owned by the task that calls it. */
struct callback_problem {
    LIST_ENTRY(callback_problem) link;
    const struct app *app;
    struct task_location origin; /* definition of the function */
    char name[128];              /* replaces the origin in the subject, unless it is empty */
    char cause[400];
    char remedy[200 + SCRIPT_NAME_MAX]; /* replaces the default remedy, unless it is empty */
    uint64_t from_us, until_us;         /* period in which it is reported */
};

/* Replaces the problem of the task's callback with a copy of `problem`, or removes it for NULL. */
void failure_set_callback_problem(struct task *task, const struct callback_problem *problem);

#endif
