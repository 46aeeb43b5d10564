#include "script/tasks/ending.h"

#include <lauxlib.h>

#include "base/text.h"
#include "script/core/hook_lists.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/hooks/hook.h"
#include "script/tasks/failure.h"

/* The stack of a task after its function has finished. The message handler is followed by the
 * results, or by the error that the task has raised. */
enum { HANDLER_INDEX = 1, RESULT_INDEX, SECOND_RESULT_INDEX };

static int on_step_done(lua_State *L, int status, lua_KContext ctx);

/* ---- errors ---------------------------------------------------------------------------------- */

/* Returns true if an error that is raised now cannot become the task's result. Either the task has
 * raised one before, or it is a block that is cleaning up after the error of a descendant. */
static bool has_earlier_error(const struct task *task)
{
    return task->ending.result == RESULT_RAISED ||
           (task->ending.fault == FAULT_DESCENDANT && task_has(task, TRAIT_BLOCK) &&
            task_is_in_deferred(task));
}

/* Sets app->missing_module from a message handler. The errors of a searcher or a module have
 * frames of their own, so require itself raises only if it has found nothing. Stack: [-0, +0]. */
static void record_missing_module(lua_State *L, struct app *app)
{
    const int top = lua_gettop(L);
    lua_Debug raiser;
    app->missing_module[0] = 0;
    if (lua_getstack(L, 1, &raiser) == 0) {
        return;
    }
    lua_getinfo(L, "f", &raiser);
    lua_getfield(L, LUA_REGISTRYINDEX, REQUIRE_KEY);
    if (lua_rawequal(L, -1, -2) && lua_getlocal(L, &raiser, 1) != NULL &&
        lua_type(L, -1) == LUA_TSTRING) {
        text_copy(app->missing_module, sizeof app->missing_module, lua_tostring(L, -1));
    }
    lua_settop(L, top);
}

/* Message handler. Saves the traceback and the line of the task's first error, and reports the
 * errors that cannot wait for the end of the task. Returns the error unchanged. */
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
    if (!has_earlier_error(task)) {
        lua_setiuservalue(L, -2, TASK_UV_TRACEBACK);
        /* A task that a descendant has failed keeps the line of that descendant. */
        if (task->ending.fault != FAULT_DESCENDANT) {
            task_info_locate_task(task, &task->failed_at);
            if (!is_cancellation && task->app->state == APP_STARTING) {
                record_missing_module(L, task->app);
            }
        }
        failure_before_unwind(L, task, 1);
    } else if (!is_cancellation && !failure_is_superseded(task)) {
        /* A deferred function failed. The task keeps its first error, so handle this error now
         * unless it only repeats the cancellation. */
        failure_on_later_error(L, task, 1, lua_tostring(L, -1));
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

/* Makes the error on top of the stack the task's result and applies the rules of failure.h to it,
 * unless the task has already raised one. */
static void store_raised_error(lua_State *L, struct task *task)
{
    if (task_is_in_deferred(task) && report_code(L, -1) == ERR_NOT_LEADER && task->lease_lost) {
        /* The deferred function was cut short, because it can start no program without the
         * lease. */
        cleanup_problems_add_interruption(task);
    }
    if (task->ending.result == RESULT_RAISED) {
        lua_pop(L, 1);
        return;
    }
    if (lua_gettop(L) > RESULT_INDEX) {
        lua_replace(L, RESULT_INDEX);
    }
    lua_settop(L, RESULT_INDEX);
    task->ending.result = RESULT_RAISED;
    failure_on_raise(L, task, RESULT_INDEX);
}

/* ---- children -------------------------------------------------------------------------------- */

static bool has_succeeded_so_far(const struct task *task)
{
    return task->ending.result == RESULT_OK && task->canceled == ERR_OK;
}

bool ending_awaits(const struct task *task, const struct task *child)
{
    /* A task that stops its repeating timers waits for one only once it is stopping, because it
     * would never finish by itself. */
    if (task_has(child, TRAIT_REPEATS) && task_has(task, TRAIT_STOPS_TIMERS)) {
        return child->canceled != ERR_OK || child->state == TASK_RELEASING;
    }
    return task_has(child, TRAIT_WORK);
}

static bool has_work(const struct task *task)
{
    const bool awaits_hooks = task_has(task, TRAIT_AWAITS_HOOKS) && has_succeeded_so_far(task);
    const struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        /* The last call of a hook can outlast its removal. */
        if (ending_awaits(task, child) || (awaits_hooks && task_has(child, TRAIT_HOOK_CALL))) {
            return true;
        }
    }
    return awaits_hooks && task_owns_hooks(task);
}

bool ending_is_waiting(const struct task *task)
{
    if (task->ending.awaited == AWAITS_WORK) {
        return has_work(task);
    }
    return task->ending.awaited == AWAITS_ALL && !TAILQ_EMPTY(&task->children);
}

void ending_wake_if_done(struct task *task)
{
    if (task->ending.awaited != AWAITS_NOTHING && !ending_is_waiting(task)) {
        task_wake(task, WAKE_CALL);
    }
}

int ending_join_work(lua_State *L, struct task *task, lua_KFunction k)
{
    if (!has_work(task)) {
        return k(L, LUA_OK, 0);
    }
    if (task_has(task, TRAIT_CALL)) {
        task_enqueue_waiter(task, &task->app->open_calls);
    }
    task->ending.awaited = AWAITS_WORK;
    return task_wait(L, UINT64_MAX, k, 0);
}

static void stop_child(struct task *child)
{
    const bool has_failed = child->parent->ending.result != RESULT_OK;
    task_cancel(child, ERR_CANCELED, has_failed ? "the parent task failed" : "parent task finished",
                task_unwind_deadline(child));
}

/* Cancels the task's repeating timers. Returns false if it has none. */
static bool stop_repeating_timers(const struct task *task)
{
    bool is_found = false;
    struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        if (task_has(child, TRAIT_REPEATS)) {
            stop_child(child);
            is_found = true;
        }
    }
    return is_found;
}

void ending_on_spawn(struct task *task)
{
    const enum task_phase phase = task->parent->ending.phase;
    if (phase == TASK_STOPPING_CHILDREN || phase == TASK_STOPPING_REST) {
        stop_child(task); /* A descendant has started a timer. */
    }
}

void ending_drop_work(const struct task *task)
{
    if (!task_has(task, TRAIT_WORK)) {
        return;
    }
    /* A cancellation visits parents first. If it finds a parent already marked, the ancestors of
     * that parent are marked too, and the walk can stop. Otherwise, a chain would take quadratic
     * time. */
    const bool is_being_canceled = task->notice == NOTICE_PENDING;
    /* A repeating timer never finishes, so stopping it or its current call drops nothing. */
    while (!task_has(task, TRAIT_REPEATS) && task->parent != NULL &&
           task->parent->canceled != ERR_OK) {
        if (task->parent->ending.fault == FAULT_NONE) {
            task->parent->ending.fault = FAULT_DROPPED_WORK;
        } else if (task->parent->ending.fault == FAULT_DROPPED_WORK && is_being_canceled) {
            return;
        }
        task = task->parent;
    }
}

/* ---- the steps ------------------------------------------------------------------------------- */

/* Saves the results for a task that replies before it waits. */
static void save_results(lua_State *L, struct task *task)
{
    const int count = lua_gettop(L) - HANDLER_INDEX;
    luaL_checkstack(L, 4, "results");
    task_push(L, task);
    lua_createtable(L, count, 1);
    for (int i = 1; i <= count; i++) {
        lua_pushvalue(L, HANDLER_INDEX + i);
        lua_rawseti(L, -2, i);
    }
    lua_pushinteger(L, count);
    lua_setfield(L, -2, "n");
    lua_setiuservalue(L, -2, TASK_UV_RESULT);
    lua_pop(L, 1);
}

/* Step 1 after a success. Continues in on_step_done(). */
static int await_work(lua_State *L, struct task *task)
{
    if (task_has(task, TRAIT_REPLIES_EARLY) && task->on_finish != NULL) {
        save_results(L, task);
    }
    /* The time limit of deferred functions does not apply to the work that they have started. */
    task_clear_deferred_limit(task);
    task->ending.phase = TASK_AWAITING_WORK;
    return ending_join_work(L, task, on_step_done);
}

/* Cancels all children and waits for them, as step 1 or step 3. Continues in on_step_done(). */
static int stop_children(lua_State *L, struct task *task, enum task_phase phase)
{
    struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        stop_child(child);
    }
    /* The deadline of an expiring leadership cannot be extended, so the children leave half of the
     * remaining time to the deferred functions. */
    uint64_t until_us = UINT64_MAX;
    const bool has_lost_leadership = task->lead != NULL && task->lease_lost;
    if (phase == TASK_STOPPING_CHILDREN && has_lost_leadership &&
        deadline_is_set(&task->kill_deadline)) {
        until_us = host_now_us(task->app->host) / 2 + task->kill_deadline.at_us / 2;
    }
    task->ending.phase = phase;
    task->ending.awaited = AWAITS_ALL;
    return task_wait(L, until_us, on_step_done, 0);
}

/* Moves the next deferred function from the list to TASK_DEFERRED_RUNNING, and pushes it. Returns
 * false if none remain. Stack: [-0, +1 on success]. */
static bool take_next_deferred(lua_State *L, struct task *task)
{
    /* A task that has never been pushed has deferred nothing. Pushing it to find that out would
     * keep it from becoming a spare. */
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

/* Returns true if a deferred function has yet to start. Stack: [-0, +0]. */
static bool has_deferred(lua_State *L, struct task *task)
{
    task_push(L, task);
    lua_getiuservalue(L, -1, TASK_UV_DEFERRED);
    const bool is_found = lua_rawlen(L, -1) > 0;
    lua_pop(L, 2);
    return is_found;
}

bool ending_has_unfinished_deferred(lua_State *L, int index)
{
    const int top = lua_gettop(L);
    bool is_found = false;
    if (lua_getiuservalue(L, index, TASK_UV_DEFERRED) == LUA_TTABLE) {
        const lua_Integer last = (lua_Integer)lua_rawlen(L, -1);
        for (lua_Integer i = TASK_DEFERRED_RUNNING; i <= last; i++) {
            if (lua_rawgeti(L, -1, i) == LUA_TFUNCTION && !task_info_is_library_function(L, -1)) {
                is_found = true;
                break;
            }
            lua_pop(L, 1);
        }
    }
    lua_settop(L, top);
    return is_found;
}

/* Returns true if the task must wait in step 1. Once its other work has finished, this stops its
 * repeating timers, which are then the work that remains. */
static bool must_await_work(lua_State *L, struct task *task)
{
    /* A task that replies early sends its reply when it waits in step 1. Between two deferred
     * functions that is too soon, because the later one can still fail. */
    if (task_is_in_deferred(task) && task_has(task, TRAIT_REPLIES_EARLY) && has_deferred(L, task)) {
        return false;
    }
    if (!task_has(task, TRAIT_AWAITS_WORK) || !has_succeeded_so_far(task)) {
        return false;
    }
    if (has_work(task)) {
        return true;
    }
    return stop_repeating_timers(task);
}

/* Takes the next step, after a wait or a call of the task's code ends with `status`. */
static int on_step_done(lua_State *L, int status, lua_KContext ctx)
{
    (void)ctx;
    struct task *task = thread_app(L)->host->current;
    task->ending.awaited = AWAITS_NOTHING;
    for (;;) {
        if (status != LUA_OK && status != LUA_YIELD) {
            if (task->raising) {
                return lua_error(L);
            }
            store_raised_error(L, task);
        }
        if (must_await_work(L, task)) {
            return await_work(L, task);
        }
        const bool is_before_cleanup = task->ending.phase < TASK_STOPPING_CHILDREN;
        if (is_before_cleanup && !has_succeeded_so_far(task) && !TAILQ_EMPTY(&task->children)) {
            return stop_children(L, task, TASK_STOPPING_CHILDREN);
        }
        if (!take_next_deferred(L, task)) {
            break;
        }
        task->ending.phase = TASK_IN_DEFERRED;
        task_set_deferred_limit(task);
        status = lua_pcallk(L, 0, 0, HANDLER_INDEX, 0, on_step_done);
    }
    if (task_has(task, TRAIT_JOINS_ALL) && !TAILQ_EMPTY(&task->children)) {
        return stop_children(L, task, TASK_STOPPING_REST);
    }
    return lua_gettop(L) - HANDLER_INDEX;
}

/* Applies the task's role to results that are nil or false and an error. Returns the new status. */
static int handle_returned_error(lua_State *L, struct task *task)
{
    const enum err code = report_code(L, SECOND_RESULT_INDEX);
    if (failure_is_tolerated(code)) {
        task->ending.tolerated = code;
    } else if (task_has(task, TRAIT_STOPS_ON_RESULT)) {
        task->ending.result = RESULT_RETURNED_ERROR;
    } else if (task_has(task, TRAIT_RAISES_RESULT)) {
        /* The error passes through the message handler, like a raised error. */
        lua_settop(L, SECOND_RESULT_INDEX);
        lua_pushcfunction(L, lua_error);
        lua_replace(L, RESULT_INDEX);
        return lua_pcall(L, 1, 0, HANDLER_INDEX);
    }
    return LUA_OK;
}

/* Returns true if the results are nil or false, followed by an error. Stack: [-0, +0]. */
static bool are_results_an_error(lua_State *L)
{
    return lua_gettop(L) >= SECOND_RESULT_INDEX && !lua_toboolean(L, RESULT_INDEX) &&
           lua_toboolean(L, SECOND_RESULT_INDEX);
}

static bool is_commit_call(const struct task *task)
{
    const struct hook *hook = task->owner;
    return task_has(task, TRAIT_HOOK_CALL) && hook->kind == HOOK_COMMIT;
}

/* Continues ending_run_task() after the task's function ends with `status`. */
static int on_function_done(lua_State *L, int status, lua_KContext ctx)
{
    struct task *task = thread_app(L)->host->current;
    const bool has_returned = status == LUA_OK || status == LUA_YIELD;
    if (has_returned && task_has(task, TRAIT_RAISES_RESULT)) {
        failure_convert_retry(L, RESULT_INDEX);
    }
    if (has_returned && is_commit_call(task)) {
        failure_convert_unexamined(L, RESULT_INDEX);
    }
    if (has_returned && are_results_an_error(L)) {
        luaL_checkstack(L, 4, "results");
        status = handle_returned_error(L, task);
    }
    return on_step_done(L, status, ctx);
}

int ending_run_task(lua_State *L)
{
    lua_pushcfunction(L, on_error);
    lua_insert(L, HANDLER_INDEX);
    int status = lua_pcallk(L, lua_gettop(L) - 2, LUA_MULTRET, HANDLER_INDEX, 0, on_function_done);
    return on_function_done(L, status, 0);
}
