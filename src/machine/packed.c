#include "machine/packed.h"

#include <lauxlib.h>

#include "lua/value.h"
#include "machine/run.h"

enum { MEMORY_BYTES_PER_UNIT = 8 };

void machine_unpack(lua_State *L, int index)
{
    index = lua_absindex(L, index);
    luaL_checkstack(L, 8, NULL);
    if (lua_type(L, index) != LUA_TTABLE || !lua_getmetatable(L, index)) {
        return;
    }
    lua_pop(L, 1);
    if (lua_rawgetp(L, index, &value_packed_key) != LUA_TUSERDATA) {
        lua_pop(L, 1);
        return;
    }
    /* Make it an ordinary empty table. Its encoding stays on the stack for value_unpack(). */
    lua_pushnil(L);
    lua_setmetatable(L, index);
    lua_pushnil(L);
    lua_rawsetp(L, index, &value_packed_key);
    struct machine_run *run = machine_current_run(L);
    struct value_limits limits = machine_argument_limits(run);
    size_t memory_bytes = 0;
    enum err e = value_unpack(L, index, &limits, &memory_bytes);
    machine_charge(L, memory_bytes / MEMORY_BYTES_PER_UNIT);
    /* With tracked tables, the table may hold data from st, so the command must not continue. */
    if (e != ERR_OK && run->tracks_tables) {
        run->is_inconsistent = true; /* The table has lost some of its elements. */
        luaL_error(L, "a table exceeds the memory limit or has too many colliding numeric keys");
    }
    if (e != ERR_OK) {
        luaL_error(L, "arguments exceed the memory limit or have too many colliding numeric keys");
    }
    lua_pop(L, 1);
}

static int packed_index(lua_State *L)
{
    machine_unpack(L, 1);
    lua_settop(L, 2);
    lua_rawget(L, 1);
    return 1;
}

static int packed_newindex(lua_State *L)
{
    machine_unpack(L, 1);
    lua_settop(L, 3);
    lua_rawset(L, 1);
    return 0;
}

void machine_packed_open(lua_State *L)
{
    static const luaL_Reg metamethods[] = {
        {"__index", packed_index}, {"__newindex", packed_newindex}, {NULL, NULL}};
    luaL_newlib(L, metamethods);
    lua_pushboolean(L, 0);
    lua_setfield(L, -2, "__metatable");
    lua_rawsetp(L, LUA_REGISTRYINDEX, &value_packed_key);
}
