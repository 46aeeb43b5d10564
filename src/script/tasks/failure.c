#include "script/tasks/failure.h"

#include <lauxlib.h>

#include "script/app.h"
#include "script/debug/dead_tasks.h"
#include "script/report.h"
#include "script/tasks/task.h"

static bool is_joined(const struct task *task)
{
    const struct task *joiner;
    TAILQ_FOREACH (joiner, &task->joiners, join_link) {
        if (joiner->handles_error) {
            return true;
        }
    }
    return false;
}

/* Cancels an ancestor because of the error at index. Stack: [-0, +0]. */
static void cancel_ancestor(lua_State *L, struct task *ancestor, int index, const char *reason)
{
    if (task_push(L, ancestor)) {
        lua_pushvalue(L, index);
        lua_setiuservalue(L, -2, TASK_UV_CHILD_ERROR);
    }
    lua_pop(L, 1);
    task_cancel(ancestor, ERR_CANCELED, reason, task_unwind_deadline(ancestor));
}

static void fail_owner(lua_State *L, const struct task *task, int index)
{
    /* The work has already given up on a canceled task, for example after a timeout. */
    if (task->is_owner || task->canceled != ERR_OK) {
        return;
    }
    struct task *owner = task->parent;
    while (owner != NULL && !owner->is_owner) {
        owner = owner->parent;
    }
    if (owner != NULL && !owner->failed && owner->canceled == ERR_OK) {
        owner->failed_by_descendant = true;
        cancel_ancestor(L, owner, index, "another task of the same work failed");
    }
}

static void report_uncaught(lua_State *L, struct task *task, int index)
{
    int top = lua_gettop(L);
    const char *message = task->kill_reason, *traceback = NULL;
    if (task->outcome != TASK_WAS_KILLED) {
        message = report_text(L, index);
        task_push(L, task);
        lua_getiuservalue(L, -1, TASK_UV_TRACEBACK);
        traceback = lua_tostring(L, -1);
    }
    /* This cancels the task too, so it is not listed as dead while its owner is restarted. */
    fail_owner(L, task, index);
    if (task->kind == TASK_MAIN) {
        app_mark_failed(task->app, message, traceback);
    }
    /* The reload reports the failure of a staged main chunk. */
    if (task->kind != TASK_MAIN || task->app->phase != APP_STAGED) {
        dead_tasks_add(task, message);
        report_error(task->app, task, task->where, message, traceback, task->app->errors + 1);
    } else {
        report_withhold(task->app, task->where, message, traceback);
    }
    lua_settop(L, top);
}

/* Returns false if the error is left to a joining task, or if it is not an error at all. */
static bool propagate(lua_State *L, struct task *task, int index)
{
    struct task *parent = task->parent;
    bool has_lost_lease = task->outcome == TASK_WAS_KILLED && task->lease_lost && !task->shielded;
    if (parent != NULL && parent->fails_with_child && parent->canceled == ERR_OK &&
        (task->is_work || !is_joined(task))) {
        cancel_ancestor(L, parent, index, "a task in the scope failed");
    } else if (task->kind == TASK_EVAL || is_joined(task) || has_lost_lease) {
        return false;
    } else {
        report_uncaught(L, task, index);
    }
    return true;
}

/* Expects the task at stack index 1 and its error at index 2. */
static int propagate_protected(lua_State *L)
{
    struct task *task = lua_touserdata(L, 1);
    bool is_cancellation = task->canceled != ERR_OK && report_code(L, 2) == task->canceled;
    task->error_is_propagated = !is_cancellation && propagate(L, task, 2);
    return 0;
}

void failure_on_raise(lua_State *L, struct task *task, int index)
{
    /* A staged app is freed as soon as it has failed, which would skip its deferred functions. */
    if (task->kind == TASK_MAIN) {
        return;
    }
    lua_pushcfunction(L, propagate_protected);
    lua_pushlightuserdata(L, task);
    lua_pushvalue(L, index);
    if (lua_pcall(L, 2, 0, 0) != LUA_OK) {
        lua_pop(L, 1); /* Out of memory. failure_on_finish() tries again. */
    }
}

void failure_on_finish(lua_State *L, struct task *task, int index)
{
    /* A kill during the cleanup is a second failure. */
    if (!task->error_is_propagated || task->outcome == TASK_WAS_KILLED) {
        propagate(L, task, index);
    }
}
