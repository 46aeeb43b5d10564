/* moonkeeper.core: the outcomes of tasks, and errors with their locations in the script. */
#include <lauxlib.h>

#include "base/hash.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/tasks/dropped_request.h"
#include "script/tasks/failure.h"
#include "script/tasks/open_calls.h"
#include "script/tasks/task.h"

/* ---- the state and outcome of a task --------------------------------------------------------- */

/* is_awaited_by(task, joins_only?) -> true if the task is the current one, or waits for it without a time
 * limit. With joins_only, it does not count if the task is waiting for its children. */
static int core_is_awaited_by(lua_State *L)
{
    const struct task *task = api_check_task(L, 1);
    const bool is_ignored = lua_toboolean(L, 2) && task->ending.awaited != AWAITS_NOTHING;
    lua_pushboolean(L, !is_ignored && task_is_waiting_for(task, task_require_waitable(L)));
    return 1;
}

/* failed(task) -> true if the task raised an error, was canceled or was killed */
static int core_failed(lua_State *L)
{
    struct task *task = api_check_task(L, 1);
    lua_pushboolean(L, task->state == TASK_ENDED && task->outcome != TASK_RETURNED);
    return 1;
}

/* standing(task) -> "succeeding" | "canceled" | "failed", for a task that may still be running. "failed"
 * means that its own code has ended with an error, which can be a cancellation. */
static int core_standing(lua_State *L)
{
    const struct task *task = api_check_task(L, 1);
    if (task->ending.result != RESULT_OK || task->kill_requested) {
        lua_pushliteral(L, "failed");
    } else {
        lua_pushstring(L, task->canceled == ERR_OK ? "succeeding" : "canceled");
    }
    return 1;
}

/* begin_call(key?): starts the call of a callback in the current task (tasks/failure.h) */
static int core_begin_call(lua_State *L)
{
    struct task *task = task_require_waitable(L);
    const char *key = lua_tostring(L, 1);
    task->call_key = key != NULL ? hash_bytes(bytes_of_string(key)) : 0;
    failure_begin_call(task);
    return 0;
}

/* call_failed() -> true if a task that was started since begin_call() has had an uncaught error */
static int core_call_failed(lua_State *L)
{
    lua_pushboolean(L, task_require_waitable(L)->call_failed);
    return 1;
}

/* is_canceled(task) -> true if the task has been canceled, even if it has yet to end */
static int core_is_canceled(lua_State *L)
{
    lua_pushboolean(L, api_check_task(L, 1)->canceled != ERR_OK);
    return 1;
}

/* Returns true if the function of the task and its deferred functions have ended without an error.
 * The task must also be at index 1. */
static bool has_finished_own_code(lua_State *L, const struct task *task)
{
    return task->ending.phase >= TASK_STOPPING_CHILDREN && task->ending.result != RESULT_RAISED &&
           task->ending.fault == FAULT_NONE && !ending_has_unfinished_deferred(L, 1);
}

/* Returns the result of outcome() for the task, which must also be at index 1. */
static const char *name_outcome(lua_State *L, const struct task *task)
{
    if (task->role == TASK_RUN && task->ending.is_interrupted) {
        return "interrupted";
    }
    if (task->ending.fault == FAULT_DESCENDANT) {
        return "child_failed";
    }
    if (task->state != TASK_ENDED) {
        return "pending";
    }
    if (task->outcome == TASK_WAS_KILLED) {
        return has_finished_own_code(L, task) ? "lingered" : "failed";
    }
    if (task->outcome == TASK_WAS_CANCELED) {
        return "canceled";
    }
    return task->outcome == TASK_RETURNED ? "returned" : "failed";
}

/* outcome(task) -> "pending" | "returned" | "lingered" | "canceled" | "failed" | "child_failed" |
 * "interrupted". A task has lingered if it was killed only because its leftover programs or helpers did not
 * stop in time. The last two outcomes are known before the task has ended; see note_unfinished(). */
static int core_outcome(lua_State *L)
{
    lua_pushstring(L, name_outcome(L, api_check_task(L, 1)));
    return 1;
}

/* note_unfinished(): reports that some work of the current task has not finished. During a shutdown or a
 * restart of the app, the enclosing run of a queue or call of a commit hook then counts as interrupted. */
static int core_note_unfinished(lua_State *L)
{
    const struct app *app = thread_app(L);
    if (host_is_shutting_down(app->host) || app->phase == APP_STOPPING) {
        for (struct task *task = app->host->current; task != NULL; task = task->parent) {
            task->ending.is_interrupted = true;
        }
    }
    return 0;
}

/* ---- errors and their locations -------------------------------------------------------------- */

/* explain_timeout(task, text) -> the text, followed by the task or timer that keeps a call within the
 * task open, if there is one */
static int core_explain_timeout(lua_State *L)
{
    char cause[OPEN_CALL_TEXT_BYTES];
    const bool is_open = open_calls_describe(api_check_task(L, 1), cause);
    lua_pushfstring(L, "%s%s%s", luaL_checkstring(L, 2), is_open ? ": " : "", cause);
    return 1;
}

/* locate(fn?) -> "FILE:LINE" of a function of the script, or else of the line that is running */
static int core_locate(lua_State *L)
{
    struct task_location at;
    if (!task_info_locate_function(L, 1, &at)) {
        task_info_locate_task(thread_app(L)->host->current, &at);
    }
    lua_pushfstring(L, "%s:%d", at.file, at.line);
    return 1;
}

/* error(code, message, reason?) -> an error object; see wire/reason.h for the reasons */
static int core_error(lua_State *L)
{
    enum err code = err_from_name(luaL_checkstring(L, 1));
    luaL_argcheck(L, code != ERR_COUNT, 1, "unknown error code");
    const char *reason = luaL_optstring(L, 3, NULL);
    report_push(L, code, luaL_optstring(L, 2, NULL));
    report_set_reason(L, reason);
    return 1;
}

/* check_results(...) -> the given results of a callback. Raises the error if they report a failure. */
static int core_check_results(lua_State *L)
{
    return failure_check_results(L);
}

/* check_examined(...): raises the error if the results of a callback have an unexamined failure */
static int core_check_examined(lua_State *L)
{
    return failure_convert_unexamined(L, 1) ? lua_error(L) : 0;
}

/* stand_in(contents, metatable) -> an empty table with the metatable; see value_contents_key */
static int core_stand_in(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TTABLE);
    luaL_checktype(L, 2, LUA_TTABLE);
    lua_pushvalue(L, 1);
    lua_rawsetp(L, 2, &value_contents_key);
    lua_newtable(L);
    lua_pushvalue(L, 2);
    lua_setmetatable(L, -2);
    return 1;
}

/* resolve_stand_in(value) -> the contents of a stand-in, or any other value unchanged */
static int core_resolve_stand_in(lua_State *L)
{
    lua_settop(L, 1);
    value_resolve_stand_in(L, 1);
    return 1;
}

/* begin_request(): announces a request of the script; see script/tasks/dropped_request.h */
static int core_begin_request(lua_State *L)
{
    dropped_request_check(L);
    return 0;
}

/* usage_error(message): raises an error that is attributed to the calling line of the script */
static int core_usage_error(lua_State *L)
{
    return report_usage_error(L, luaL_checkstring(L, 1));
}

void api_task_outcome_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"is_awaited_by", core_is_awaited_by},
        {"failed", core_failed},
        {"is_canceled", core_is_canceled},
        {"standing", core_standing},
        {"begin_call", core_begin_call},
        {"call_failed", core_call_failed},
        {"outcome", core_outcome},
        {"note_unfinished", core_note_unfinished},
        {"explain_timeout", core_explain_timeout},
        {"locate", core_locate},
        {"error", core_error},
        {"check_examined", core_check_examined},
        {"check_results", core_check_results},
        {"stand_in", core_stand_in},
        {"resolve_stand_in", core_resolve_stand_in},
        {"begin_request", core_begin_request},
        {"usage_error", core_usage_error},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
