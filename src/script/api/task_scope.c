/* moonkeeper.core: the children and the deferred functions of the current task. */
#include <lauxlib.h>

#include "script/api/api.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/tasks/task.h"

static int on_children_finished(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    thread_app(L)->host->current->ending.awaited = AWAITS_NOTHING;
    return 0;
}

/* Like task_require_waitable(), but accepts a canceled task. */
static struct task *require_joiner(lua_State *L)
{
    if (!task_can_wait(L)) {
        luaL_error(L, "cannot block in this context");
    }
    return thread_app(L)->host->current;
}

/* join_children(): waits for all children. A cancellation reaches them, but does not end the wait. */
static int core_join_children(lua_State *L)
{
    struct task *task = require_joiner(L);
    if (TAILQ_EMPTY(&task->children)) {
        return 0;
    }
    task->ending.awaited = AWAITS_ALL;
    return task_wait(L, UINT64_MAX, on_children_finished, 0);
}

/* join_work(): like join_children, but waits only as the task would if its function had returned */
static int core_join_work(lua_State *L)
{
    return ending_join_work(L, require_joiner(L), on_children_finished);
}

/* locate_running_work() -> "FILE:LINE" of an mk.task.spawn or mk.timer.after that the current task
 * would have to wait for, and true for a timer; or nil. Ignores canceled tasks. */
static int core_locate_running_work(lua_State *L)
{
    const struct task *child;
    TAILQ_FOREACH (child, &thread_app(L)->host->current->children, sibling) {
        const bool is_timer = task_has(child, TRAIT_TIMER) && !task_has(child, TRAIT_REPEATS);
        if ((is_timer || task_has(child, TRAIT_BACKGROUND)) && child->canceled == ERR_OK) {
            lua_pushfstring(L, "%s:%d", child->origin.file, child->origin.line);
            lua_pushboolean(L, is_timer);
            return 2;
        }
    }
    return 0;
}

/* cancel_children(reason) */
static int core_cancel_children(lua_State *L)
{
    struct task *task = thread_app(L)->host->current;
    const char *reason = luaL_optstring(L, 1, NULL);
    struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        task_cancel(child, ERR_CANCELED, reason, task_unwind_deadline(child));
    }
    return 0;
}

/* defer(fn): runs fn when the current task exits, unless the task is killed. Deferred functions run
 * in LIFO order. */
static int core_defer(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TFUNCTION);
    struct task *task = thread_app(L)->host->current;
    if (task == NULL || !task_push(L, task)) {
        return luaL_error(L, "defer must be called from a task");
    }
    if (lua_getiuservalue(L, -1, TASK_UV_DEFERRED) != LUA_TTABLE) {
        lua_pop(L, 1);
        /* TASK_DEFERRED_RUNNING gets its entry now, so that setting it later needs no memory. */
        lua_createtable(L, 1, 1);
        lua_pushboolean(L, false);
        lua_rawseti(L, -2, TASK_DEFERRED_RUNNING);
        lua_pushvalue(L, -1);
        lua_setiuservalue(L, -3, TASK_UV_DEFERRED);
    }
    lua_pushvalue(L, 1);
    lua_rawseti(L, -2, (lua_Integer)lua_rawlen(L, -2) + 1);
    if (!task_info_is_library_function(L, 1)) {
        task->defers_count++;
    }
    return 0;
}

/* count_defers() -> the number of the script's functions that the current task has deferred */
static int core_count_defers(lua_State *L)
{
    lua_pushinteger(L, thread_app(L)->host->current->defers_count);
    return 1;
}

/* is_in_deferred() -> true if the current task is running its deferred functions */
static int core_is_in_deferred(lua_State *L)
{
    lua_pushboolean(L, task_is_in_deferred(task_require_waitable(L)));
    return 1;
}

void api_task_scope_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"join_children", core_join_children},
        {"join_work", core_join_work},
        {"locate_running_work", core_locate_running_work},
        {"cancel_children", core_cancel_children},
        {"defer", core_defer},
        {"count_defers", core_count_defers},
        {"is_in_deferred", core_is_in_deferred},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
