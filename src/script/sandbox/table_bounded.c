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

static lua_Integer length(lua_State *L)
{
    return lua_istable(L, 1) ? luaL_len(L, 1) : 0;
}

/* move(list, from, to, target, destination?) */
static int move(lua_State *L)
{
    return call_original(L, luaL_optinteger(L, 2, 0), luaL_optinteger(L, 3, 0));
}

/* insert(list, position?, value). Without a position, no elements are shifted. */
static int insert(lua_State *L)
{
    return lua_gettop(L) == 3 ? call_original(L, luaL_checkinteger(L, 2), length(L))
                              : call_original(L, 0, 0);
}

/* remove(list, position?). Without a position, no elements are shifted. */
static int remove_element(lua_State *L)
{
    return lua_isnoneornil(L, 2) ? call_original(L, 0, 0)
                                 : call_original(L, luaL_checkinteger(L, 2), length(L));
}

/* concat(list, separator?, from?, to?) */
static int concat(lua_State *L)
{
    return call_original(L, luaL_optinteger(L, 3, 1),
                         lua_isnoneornil(L, 4) ? length(L) : luaL_checkinteger(L, 4));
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
