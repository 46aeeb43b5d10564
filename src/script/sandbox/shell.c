/* Entry points for os.execute and io.popen, implemented in the lazily loaded
 * lua/moonkeeper/runtime/shell.lua. Arguments are checked here so that errors point to the calling
 * script line. */
#include <lauxlib.h>
#include <lualib.h>
#include <string.h>

#include "script/sandbox/sandbox.h"
#include "script/tasks/task.h"

/* Continuation of call_shell(). Returns all results. */
static int on_finished(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    return lua_gettop(L);
}

/* Calls shell[name] with the values on the stack. */
static int call_shell(lua_State *L, const char *name)
{
    int arguments = lua_gettop(L);
    modules_require(L, "moonkeeper.runtime.shell");
    lua_getfield(L, -1, name);
    lua_replace(L, -2);
    lua_insert(L, 1);
    lua_callk(L, arguments, LUA_MULTRET, 0, on_finished);
    return lua_gettop(L);
}

/* Raises an error if the task cannot block. `equivalent` is the mk function with the same limit. */
static void require_waitable(lua_State *L, const char *name, const char *equivalent)
{
    if (!task_can_wait(L)) {
        luaL_error(L,
                   "%s, like %s, cannot block across a C-call boundary (table.sort, require, a "
                   "metamethod called from C, ...)",
                   name, equivalent);
    }
}

/* os.execute(command?) -> true | nil, "exit" | "signal", number | nil, err */
static int os_execute(lua_State *L)
{
    luaL_optstring(L, 1, NULL);
    lua_settop(L, 1);
    if (!lua_isnil(L, 1)) { /* Without a command, the call only asks whether a shell exists. */
        require_waitable(L, "os.execute", "mk.exec.run");
    }
    return call_shell(L, "execute");
}

/* io.popen(command, "r" | "w"?) -> file | nil, err */
static int io_popen(lua_State *L)
{
    luaL_checkstring(L, 1);
    const char *mode = luaL_optstring(L, 2, "r");
    luaL_argcheck(L, strcmp(mode, "r") == 0 || strcmp(mode, "w") == 0, 2, "invalid mode");
    lua_settop(L, 2);
    lua_pushstring(L, mode);
    lua_replace(L, 2);
    require_waitable(L, "io.popen", "mk.exec.spawn");
    return call_shell(L, "popen");
}

/* Stack: [-0, +0]. */
static void set_library_function(lua_State *L, const char *library, const char *name,
                                 lua_CFunction function)
{
    lua_getglobal(L, library);
    lua_pushcfunction(L, function);
    lua_setfield(L, -2, name);
    lua_pop(L, 1);
}

void shell_open(lua_State *L)
{
    set_library_function(L, LUA_OSLIBNAME, "execute", os_execute);
    set_library_function(L, LUA_IOLIBNAME, "popen", io_popen);
}
