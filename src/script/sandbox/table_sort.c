/* table.sort for simulation. In a long list, Lua's quicksort can choose its pivots by the real clock,
 * which decides the order of equal elements. Such a list gets a heapsort, which is not stable either.
 *
 * The list is at index 1 of the stack, and the comparison function or nil at index 2. */
#include <lauxlib.h>
#include <limits.h>
#include <stdbool.h>

#include "script/sandbox/sandbox.h"

enum { SHORT_LIST_MAX = 100 }; /* RANLIMIT in Lua's ltablib.c */

/* Returns true if element i precedes element j. Stack: [-0, +0]. */
static bool precedes(lua_State *L, lua_Integer i, lua_Integer j)
{
    lua_pushvalue(L, 2);
    lua_geti(L, 1, i);
    lua_geti(L, 1, j);
    bool result;
    if (lua_isnil(L, 2)) {
        result = lua_compare(L, -2, -1, LUA_OPLT);
    } else {
        lua_call(L, 2, 1);
        result = lua_toboolean(L, -1);
    }
    lua_settop(L, 2);
    return result;
}

static void swap(lua_State *L, lua_Integer i, lua_Integer j)
{
    lua_geti(L, 1, i);
    lua_geti(L, 1, j);
    lua_seti(L, 1, i);
    lua_seti(L, 1, j);
}

/* Restores the max-heap in elements 1 to last, in which only `parent` may be out of place. */
static void sift_down(lua_State *L, lua_Integer parent, lua_Integer last)
{
    while (2 * parent <= last) {
        lua_Integer child = 2 * parent;
        if (child < last && precedes(L, child, child + 1)) {
            child++;
        }
        if (!precedes(L, parent, child)) {
            return;
        }
        swap(L, parent, child);
        parent = child;
    }
}

/* sort(list, less?). Upvalue: the original function, which also reports argument errors. */
static int sort(lua_State *L)
{
    const lua_Integer count = lua_istable(L, 1) ? luaL_len(L, 1) : 0;
    const bool has_valid_order = lua_isnoneornil(L, 2) || lua_isfunction(L, 2);
    /* The original is deterministic for a short list, and raises an error in the other two
     * cases. */
    if (count <= SHORT_LIST_MAX || count >= INT_MAX || !has_valid_order) {
        return lua_tocfunction(L, lua_upvalueindex(1))(L);
    }
    lua_settop(L, 2);
    /* Lua's quicksort rejects a comparison such as <= in nearly every long list. A heapsort would
     * not notice it, and the test would hide an error that occurs on a real node. */
    if (precedes(L, 1, 1)) {
        return luaL_error(L, "invalid order function for sorting");
    }
    for (lua_Integer parent = count / 2; parent >= 1; parent--) {
        sift_down(L, parent, count);
    }
    for (lua_Integer last = count; last > 1; last--) {
        swap(L, 1, last);
        sift_down(L, 1, last - 1);
    }
    return 0;
}

void table_sort_open(lua_State *L)
{
    static const luaL_Reg functions[] = {{"sort", sort}, {NULL, NULL}};
    sandbox_wrap(L, functions);
}
