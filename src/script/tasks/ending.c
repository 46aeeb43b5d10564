#include "script/tasks/ending.h"

#include <lauxlib.h>

#include "script/core/hook_lists.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/tasks/failure.h"

static int main_done(lua_State *L, int status, lua_KContext ctx);

/* Message handler: saves the traceback and propagates the error. */
static int on_error(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    if (task->raising || !task_push(L, task)) {
        lua_settop(L, 1);
        return 1;
    }
    /* A cancellation is never reported, and a traceback costs far more than the unwinding. */
    bool is_cancellation = task_is_cancellation(L, task, 1);
    if (is_cancellation) {
        lua_pushnil(L);
    } else {
        luaL_traceback(L, L, NULL, 1);
    }
    if (task->ending.result != RESULT_RAISED) {
        lua_setiuservalue(L, -2, TASK_UV_TRACEBACK);
        if (task->ending.fault != FAULT_DESCENDANT) {
            task_info_locate_task(task, &task->failed_at);
        }
        failure_before_unwind(L, task, 1);
    } else if (!is_cancellation) {
        /* A deferred function failed. The task keeps its first error, so report this error now
         * unless it only repeats the cancellation. */
        const char *traceback = lua_tostring(L, -1);
        task->app->host->on_uncaught(task->app, task, task->where, report_text(L, 1), traceback,
                                     task->app->errors + 1);
    }
    lua_settop(L, 1);
    return 1;
}

/* The stack holds the message handler, then the results or error. */
static int try_done(lua_State *L, int status, lua_KContext ctx)
{
    (void)ctx;
    bool ok = status == LUA_OK || status == LUA_YIELD;
    if (!ok && thread_app(L)->host->current->raising) {
        return lua_error(L);
    }
    luaL_checkstack(L, 1, "results");
    lua_pushboolean(L, ok);
    lua_replace(L, 1);
    return lua_gettop(L);
}

int ending_try(lua_State *L)
{
    luaL_checkany(L, 1);
    lua_pushcfunction(L, on_error);
    lua_insert(L, 1);
    return try_done(L, lua_pcallk(L, lua_gettop(L) - 2, LUA_MULTRET, 1, 0, try_done), 0);
}

/* Pushes the next deferred function, or returns false if none remain. Stack: [-0, +1 on
 * success]. */
static bool next_deferred(lua_State *L, struct task *task)
{
    if (!task->is_referenced) {
        return false;
    }
    task_push(L, task);
    lua_getiuservalue(L, -1, TASK_UV_DEFERRED);
    lua_remove(L, -2);
    if (!lua_istable(L, -1)) {
        lua_pop(L, 1);
        return false;
    }
    lua_Integer n = (lua_Integer)lua_rawlen(L, -1);
    if (n == 0) {
        lua_pushboolean(L, false);
        lua_rawseti(L, -2, TASK_DEFERRED_RUNNING);
        lua_pop(L, 1);
        return false;
    }
    lua_rawgeti(L, -1, n);
    lua_pushvalue(L, -1);
    lua_rawseti(L, -3, TASK_DEFERRED_RUNNING);
    lua_pushnil(L);
    lua_rawseti(L, -3, n);
    lua_remove(L, -2);
    return true;
}

static bool has_working_child(const struct task *task)
{
    const struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        if (task_has(child, TRAIT_WORK)) {
            return true;
        }
    }
    return false;
}

/* Returns true if the task must stay alive for its work children or, in a while_leader, for hooks
 * that it registered. */
static bool has_work_left(const struct task *task)
{
    return task_has(task, TRAIT_AWAITS_WORK) && task->ending.result != RESULT_RAISED &&
           task->canceled == ERR_OK &&
           (has_working_child(task) || (task->role == TASK_LEAD && task_owns_hooks(task)));
}

bool ending_is_waiting(const struct task *task)
{
    if (task->ending.awaited == AWAITS_WORK) {
        return has_working_child(task) || has_work_left(task);
    }
    return task->ending.awaited == AWAITS_ALL && !TAILQ_EMPTY(&task->children);
}

/* Waits for work children, saving the results for early completion. The stack holds the message
 * handler, then the results. */
static int await_work(lua_State *L, struct task *task)
{
    int count = lua_gettop(L) - 1;
    if (task_has(task, TRAIT_REPLIES_EARLY) && task->on_finish != NULL) {
        luaL_checkstack(L, 4, "results");
        task_push(L, task);
        lua_createtable(L, count, 1);
        for (int i = 1; i <= count; i++) {
            lua_pushvalue(L, i + 1);
            lua_rawseti(L, -2, i);
        }
        lua_pushinteger(L, count);
        lua_setfield(L, -2, "n");
        lua_setiuservalue(L, -2, TASK_UV_RESULT);
        lua_pop(L, 1);
    }
    if (task->ending.phase == TASK_IN_FUNCTION) {
        task->ending.phase = TASK_AWAITING_WORK;
    }
    task->ending.awaited = AWAITS_WORK;
    return task_wait(L, UINT64_MAX, main_done, 0);
}

/* Runs deferred functions. The stack holds the message handler, then the results or error. */
static int run_deferred(lua_State *L, struct task *task)
{
    while (next_deferred(L, task)) {
        task->ending.phase = TASK_IN_DEFERRED;
        task_set_kill_deadline(task, task_unwind_deadline(task),
                               "killed: deferred functions timed out");
        int status = lua_pcallk(L, 0, 0, 1, 0, main_done);
        if (status != LUA_OK) {
            return main_done(L, status, 0);
        }
    }
    return has_work_left(task) ? await_work(L, task) : lua_gettop(L) - 1;
}

void ending_stop_child(struct task *child)
{
    task_cancel(child, ERR_CANCELED, "the parent task failed", task_unwind_deadline(child));
}

static bool must_stop_children(const struct task *task)
{
    bool is_interrupted = task->ending.result == RESULT_RAISED || task->canceled != ERR_OK;
    return is_interrupted && !task_is_in_deferred(task) && !TAILQ_EMPTY(&task->children);
}

static int on_children_stopped(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    struct task *task = thread_app(L)->host->current;
    task->ending.awaited = AWAITS_NOTHING;
    return run_deferred(L, task);
}

/* Cancels the children and waits for them, because the deferred functions may release what the
 * children use. The stack holds the message handler, then the results or error. */
static int stop_children(lua_State *L, struct task *task)
{
    if (task->canceled == ERR_OK) { /* A cancellation has already reached the children. */
        struct task *child;
        TAILQ_FOREACH (child, &task->children, sibling) {
            ending_stop_child(child);
        }
    }
    /* The deadline of an expiring leadership cannot be extended, so the children get only half of
     * the remaining time. */
    uint64_t until_us = UINT64_MAX;
    if (task->lead != NULL && task->lease_lost && deadline_is_set(&task->kill_deadline)) {
        until_us = host_now_us(task->app->host) / 2 + task->kill_deadline.at_us / 2;
    }
    task->ending.phase = TASK_STOPPING_CHILDREN;
    task->ending.awaited = AWAITS_ALL;
    return task_wait(L, until_us, on_children_stopped, 0);
}

static int main_done(lua_State *L, int status, lua_KContext ctx)
{
    struct task *task = thread_app(L)->host->current;
    if (status != LUA_OK && status != LUA_YIELD) {
        if (task->raising) {
            return lua_error(L);
        }
        if (task_is_in_deferred(task) && report_code(L, -1) == ERR_NOT_LEADER && task->lease_lost) {
            cleanup_problems_add_interruption(task); /* It can no longer start programs. */
        }
        /* An error in a deferred function replaces a successful result, but not an earlier error;
         * see on_error(). */
        if (task->ending.result == RESULT_RAISED) {
            lua_pop(L, 1);
        } else {
            if (lua_gettop(L) > 2) {
                lua_replace(L, 2);
            }
            lua_settop(L, 2);
            task->ending.result = RESULT_RAISED;
            failure_on_raise(L, task, 2);
        }
    }
    (void)ctx;
    task->ending.awaited = AWAITS_NOTHING;
    if (must_stop_children(task)) {
        return stop_children(L, task);
    }
    return has_work_left(task) ? await_work(L, task) : run_deferred(L, task);
}

/* Continues after the task's function. The stack holds the message handler, then the results or
 * error. */
static int function_done(lua_State *L, int status, lua_KContext ctx)
{
    struct task *task = thread_app(L)->host->current;
    const bool has_results = (status == LUA_OK || status == LUA_YIELD) && lua_gettop(L) > 1;
    if (has_results && task_has(task, TRAIT_RAISES_RESULT)) {
        /* A returned error passes through the message handler, like one that was raised. */
        lua_settop(L, 3);
        lua_pushcfunction(L, failure_check_results);
        lua_insert(L, 2);
        status = lua_pcall(L, 2, 2, 1);
        if (status == LUA_OK) {
            if (!lua_toboolean(L, 2) && lua_toboolean(L, 3)) {
                task->ending.tolerated = report_code(L, 3);
            }
            lua_settop(L, 1);
        }
    }
    return main_done(L, status, ctx);
}

int ending_run_task(lua_State *L)
{
    lua_pushcfunction(L, on_error);
    lua_insert(L, 1);
    int status = lua_pcallk(L, lua_gettop(L) - 2, LUA_MULTRET, 1, 0, function_done);
    return function_done(L, status, 0);
}
