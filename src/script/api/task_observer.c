/* moonkeeper.core: tells Lua when a task spawns a child or is joined, so that the task's locks can
 * follow (lua/moonkeeper/api/lease/holds.lua). Tasks without locks pay only for a flag. raw_next()
 * is here because that observer uses it to search tables for locks. */
#include <lauxlib.h>

#include "script/api/api.h"
#include "script/core/thread.h"
#include "script/sandbox/ordered.h"
#include "script/tasks/task.h"

/* Registry key: the app's observer. */
static const char observer_key;

/* observe_task(task, observer): calls observer.on_spawn(child) when the task spawns a child other
 * than a daemon. If the task returns, a join yields the results of observer.on_join(task, ...)
 * instead of its own. An app has one observer, which must not block. */
static int core_observe_task(lua_State *L)
{
    struct task *task = luaL_checkudata(L, 1, TASK_TYPE);
    luaL_checktype(L, 2, LUA_TTABLE);
    lua_settop(L, 2);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &observer_key);
    task->is_observed = true;
    return 0;
}

/* raw_next(table, key): like next, but also fast in the simulator. Its order differs between runs. */
static int core_raw_next(lua_State *L)
{
    return ordered_raw_next(L);
}

/* Pushes a function of the observer, and leaves room for its arguments. Stack: [-0, +1]. */
static void push_callback(lua_State *L, const char *name)
{
    luaL_checkstack(L, 4, name);
    lua_rawgetp(L, LUA_REGISTRYINDEX, &observer_key);
    lua_getfield(L, -1, name);
    lua_remove(L, -2);
}

void api_task_observer_on_spawn(lua_State *L)
{
    const struct task *creator = thread_app(L)->host->current;
    if (creator != NULL && creator->is_observed) {
        push_callback(L, "on_spawn");
        lua_pushvalue(L, -2);
        lua_call(L, 1, 0);
    }
}

int api_task_observer_on_join(lua_State *L, int count)
{
    const struct task *task = lua_touserdata(L, 1);
    if (!task->is_observed) {
        return count;
    }
    const int base = lua_gettop(L) - count;
    push_callback(L, "on_join");
    lua_pushvalue(L, 1);
    lua_rotate(L, base + 1, 2); /* Moves the callback and the task below the results. */
    lua_call(L, count + 1, LUA_MULTRET);
    return lua_gettop(L) - base;
}

void api_task_observer_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"observe_task", core_observe_task}, {"raw_next", core_raw_next}, {NULL, NULL}};
    luaL_setfuncs(L, functions, 0);
}
