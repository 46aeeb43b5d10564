/* The steps by which every task ends. Its role (core/role.h) selects the steps that apply:
 *
 * 1. If it has succeeded so far, it waits for its work, and then stops its repeating timers. Otherwise,
 *    it cancels all of its children and waits for them, because step 2 may release what they use.
 * 2. It runs its deferred functions, which a cancellation does not interrupt. If one of them starts
 *    work, and the task has succeeded so far, it returns to step 1.
 * 3. It cancels the children that remain, and waits for them.
 *
 * A call that is canceled can still succeed, unless the cancellation has dropped some of its work.
 * failure.h describes where an error goes. */
#ifndef MK_SCRIPT_TASKS_ENDING_H
#define MK_SCRIPT_TASKS_ENDING_H

#include <lua.h>
#include <stdbool.h>

#include "base/err.h"

struct task;

/* The phases are compared by their order. */
enum task_phase {
    TASK_IN_FUNCTION,
    TASK_AWAITING_WORK,     /* step 1, after a success */
    TASK_STOPPING_CHILDREN, /* step 1, after an error or a cancellation */
    TASK_IN_DEFERRED,       /* step 2 */
    TASK_STOPPING_REST,     /* step 3 */
};

/* The children for which a task is waiting. A cancellation does not interrupt such a wait. */
enum task_awaited { AWAITS_NOTHING, AWAITS_WORK, AWAITS_ALL };

/* The result of a task's own code, which is its function and its deferred functions. */
enum task_result {
    RESULT_OK,             /* no error so far */
    RESULT_RETURNED_ERROR, /* see TRAIT_STOPS_ON_RESULT */
    RESULT_RAISED,         /* the error is stored in place of the results */
};

/* The effect of its descendants on the outcome of a task. */
enum task_fault {
    FAULT_NONE,
    FAULT_DROPPED_WORK, /* its cancellation has kept some work from finishing */
    FAULT_DESCENDANT,   /* it was canceled because of the error in TASK_UV_CHILD_ERROR */
};

/* The state of the task that would receive the error of a block. */
enum task_caller {
    CALLER_PRESENT,
    CALLER_CANCELED,
    CALLER_CANCELED_IN_CATCH, /* until then, it could have caught the error */
};

/* All zero for a new task. */
struct task_ending {
    enum task_phase phase;
    enum task_awaited awaited;
    enum task_result result;
    enum task_fault fault;
    enum task_caller caller;
    bool is_own_error;       /* the error is not a response to a cancellation */
    bool is_error_delivered; /* it has been reported, or passed to a scope */
    bool is_interrupted;     /* a planned stop has kept an mk.lock.with within it from finishing */
    enum err tolerated;      /* conflict or exists, if a callback has returned that error */
};

/* The function of every task's thread. Calls the function at index 1 with the rest of the stack, and
 * then ends the task. Returns the results, or the error if ending.result is RESULT_RAISED. */
int ending_run_task(lua_State *L);

/* try(fn, ...): like pcall, for library code that raises the error again after some cleanup. The
 * error is reported as if fn had been called directly. */
int ending_try(lua_State *L);

/* Returns true if the child is work for which the task waits in step 1. */
bool ending_awaits(const struct task *task, const struct task *child);
/* Returns true if the task is waiting for children, and some of them remain. */
bool ending_is_waiting(const struct task *task);
/* Wakes the task if it is waiting for children, and none of them remains. */
void ending_wake_if_done(struct task *task);
/* Makes the running task wait for its work, if it has any, and then continues in k. The continuation
 * must reset ending.awaited. Use only as `return ending_join_work(...)`. */
int ending_join_work(lua_State *L, struct task *task, lua_KFunction k);

/* Returns true if the task at index has interrupted or skipped a deferred function of the script, as opposed to
 * one of the library. Stack: [-0, +0]. */
bool ending_has_unfinished_deferred(lua_State *L, int index);

/* Cancels a new task if its parent is stopping its children. */
void ending_on_spawn(struct task *task);
/* Records in its canceled ancestors that the task has not finished, if it is work. */
void ending_drop_work(const struct task *task);

#endif
