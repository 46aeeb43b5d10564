#include "script/protobuf/text_buffer.h"

#include <lauxlib.h>

#define METATABLE "text_buffer"

struct text_buffer *text_buffer_check(lua_State *L, int index)
{
    return luaL_checkudata(L, index, METATABLE);
}

void text_buffer_clear(struct text_buffer *b)
{
    buffer_close(&b->text);
    budget_charge_set(&b->charge, b->charge.account, 0);
}

enum err text_buffer_charge(struct text_buffer *b)
{
    struct budget_account *account = b->charge.account;
    size_t added_bytes = b->text.size - b->charge.bytes;
    if (b->text.size > BUDGET_SMALL_BYTES &&
        (added_bytes > budget_headroom(account) || budget_is_exceeded(account))) {
        text_buffer_clear(b);
        return ERR_BUSY;
    }
    budget_add(account, added_bytes);
    b->charge.bytes = b->text.size;
    return ERR_OK;
}

/* buffer:clear() */
static int clear(lua_State *L)
{
    text_buffer_clear(text_buffer_check(L, 1));
    return 0;
}

/* Creates and registers the metatable. Stack: [-0, +1]. */
static void push_new_metatable(lua_State *L)
{
    static const luaL_Reg methods[] = {{"clear", clear}, {NULL, NULL}};
    /* A script that could reach the metatable could run its own finalizer without a budget.
     * luaL_newlib() stores false for a NULL function, and that __metatable hides the table. */
    static const luaL_Reg metamethods[] = {{"__gc", clear}, {"__metatable", NULL}, {NULL, NULL}};
    luaL_newlib(L, metamethods);
    luaL_newlib(L, methods);
    lua_setfield(L, -2, "__index");
    /* Any step above can run out of memory. The table is registered last, so that later buffers
     * cannot get an incomplete one. */
    lua_pushvalue(L, -1);
    lua_setfield(L, LUA_REGISTRYINDEX, METATABLE);
}

struct text_buffer *text_buffer_push(lua_State *L, struct budget_account *account)
{
    struct text_buffer *b = lua_newuserdatauv(L, sizeof *b, 0);
    *b = (struct text_buffer){.charge.account = account};
    if (luaL_getmetatable(L, METATABLE) == LUA_TNIL) {
        lua_pop(L, 1);
        push_new_metatable(L);
    }
    lua_setmetatable(L, -2);
    return b;
}
