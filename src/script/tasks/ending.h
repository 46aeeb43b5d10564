/* How a task ends. After its function, a task passes through these steps:
 *
 * 1. If it has succeeded so far, it waits for its work (core/role.h). Otherwise, it cancels all of its
 *    children and waits for them, because its deferred functions may release what they use.
 * 2. It runs its deferred functions, which a cancellation does not interrupt.
 *
 * failure.h describes where an error goes. */
#ifndef MK_SCRIPT_TASKS_ENDING_H
#define MK_SCRIPT_TASKS_ENDING_H

#include <lua.h>
#include <stdbool.h>

#include "base/err.h"

struct task;

enum task_phase {
    TASK_IN_FUNCTION,
    TASK_AWAITING_WORK,
    TASK_STOPPING_CHILDREN,
    TASK_IN_DEFERRED,
};

/* The children for which a task is in a wait that a cancellation does not interrupt. */
enum task_awaited { AWAITS_NOTHING, AWAITS_WORK, AWAITS_ALL };

/* What has come of a task's own code, which is its function and its deferred functions. */
enum task_result {
    RESULT_OK,     /* no error so far */
    RESULT_RAISED, /* the error is stored in place of the results */
};

/* What its descendants have contributed. */
enum task_fault {
    FAULT_NONE,
    FAULT_DESCENDANT, /* it was canceled because of the error in TASK_UV_CHILD_ERROR */
};

/* What has become of the task that would receive the error of a block. */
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
    enum err tolerated;      /* conflict or exists, if a callback has returned that error */
};

/* The function of every task's thread. Calls the function at index 1 with the rest of the stack, and
 * then ends the task. Returns the results, or the error if ending.result is RESULT_RAISED. */
int ending_run_task(lua_State *L);

/* try(fn, ...): like pcall, for library code that raises the error again after some cleanup. The
 * error is reported as if fn had been called directly. */
int ending_try(lua_State *L);

/* Cancels a task because its parent is stopping its children. */
void ending_stop_child(struct task *child);

/* Returns true if the task is waiting for children, and some of them remain. */
bool ending_is_waiting(const struct task *task);

#endif
