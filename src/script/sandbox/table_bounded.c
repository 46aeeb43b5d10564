/* Bounded table.move, insert, remove and concat for apps. C functions cannot be preempted and __len
 * can return any value, so the number of elements per call is limited. */
#include <lauxlib.h>

#include "script/sandbox/sandbox.h"

enum { ELEMENTS_MAX = 10000000 };

/* Calls the original function, unless it would visit too many elements between the two indices. The
 * original is the upvalue, and reports argument errors. */
static int call_original(lua_State *L, lua_Integer from, lua_Integer to)
{
    if (to > from && (lua_Unsigned)to - (lua_Unsigned)from > ELEMENTS_MAX) {
        return luaL_error(L, "too many elements (limit is %d per call)", ELEMENTS_MAX);
    }
    return lua_tocfunction(L, lua_upvalueindex(1))(L);
}

static int return_upvalue(lua_State *L)
{
    lua_pushvalue(L, lua_upvalueindex(1));
    return 1;
}

/* Returns the length of the list at index 1. The original function evaluates the length again, so a
 * list with __len is replaced by a proxy whose length is constant. Stack: [-0, +0]. */
static lua_Integer pin_length(lua_State *L)
{
    if (lua_isnone(L, 1) || luaL_getmetafield(L, 1, "__len") == LUA_TNIL) {
        return lua_istable(L, 1) ? luaL_len(L, 1) : 0;
    }
    lua_pop(L, 1);
    const lua_Integer length = luaL_len(L, 1);
    lua_newtable(L);          /* the proxy */
    lua_createtable(L, 0, 3); /* its metatable */
    lua_pushvalue(L, 1);
    lua_setfield(L, -2, "__index");
    lua_pushvalue(L, 1);
    lua_setfield(L, -2, "__newindex");
    lua_pushinteger(L, length);
    lua_pushcclosure(L, return_upvalue, 1);
    lua_setfield(L, -2, "__len");
    lua_setmetatable(L, -2);
    lua_replace(L, 1);
    return length;
}

/* move(list, from, to, target, destination?) */
static int move(lua_State *L)
{
    return call_original(L, luaL_optinteger(L, 2, 0), luaL_optinteger(L, 3, 0));
}

/* insert(list, position?, value). Without a position, no elements are shifted. */
static int insert(lua_State *L)
{
    return lua_gettop(L) == 3 ? call_original(L, luaL_checkinteger(L, 2), pin_length(L))
                              : call_original(L, 0, 0);
}

/* remove(list, position?). Without a position, no elements are shifted. */
static int remove_element(lua_State *L)
{
    return lua_isnoneornil(L, 2) ? call_original(L, 0, 0)
                                 : call_original(L, luaL_checkinteger(L, 2), pin_length(L));
}

/* concat(list, separator?, from?, to?) */
static int concat(lua_State *L)
{
    return call_original(L, luaL_optinteger(L, 3, 1),
                         lua_isnoneornil(L, 4) ? pin_length(L) : luaL_checkinteger(L, 4));
}

void table_bounded_open(lua_State *L)
{
    static const luaL_Reg functions[] = {{"move", move},
                                         {"insert", insert},
                                         {"remove", remove_element},
                                         {"concat", concat},
                                         {NULL, NULL}};
    sandbox_wrap(L, functions);
}
