#include "script/sandbox/display.h"

#include <lauxlib.h>

#include "lua/value.h"
#include "script/core/host.h"
#include "script/core/thread.h"
#include "script/sandbox/sandbox.h"

enum { STRING_BYTES_MAX = 256 };

/* Replaces the buffer at the top of the stack with its text. Stack: [-1, +1]. */
static const char *replace_with_text(lua_State *L, struct buffer *masked)
{
    const char *result = lua_pushlstring(L, buffer_text(masked), masked->size);
    buffer_close(masked);
    lua_remove(L, -2);
    return result;
}

const char *display_push_masked(lua_State *L, struct bytes text)
{
    struct buffer *masked = value_buffer_push(L);
    secrets_mask(thread_app(L)->secrets, text, masked);
    return replace_with_text(L, masked);
}

const char *display_push_masked_with(lua_State *L, struct bytes text, int list_index)
{
    struct buffer *masked = value_buffer_push(L);
    struct secrets *set = NULL; /* Nothing raises an error until it is freed. */
    for (lua_Integer i = 1; lua_rawgeti(L, list_index, i) == LUA_TSTRING; i++) {
        secrets_add(&set, bytes_of(lua_tostring(L, -1), lua_rawlen(L, -1)), NULL);
        lua_pop(L, 1);
    }
    lua_pop(L, 1);
    secrets_mask(set, text, masked);
    secrets_free(set);
    return replace_with_text(L, masked);
}

/* abridge(text) -> the text as one line of limited length, with the app's secrets masked */
static int abridge(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    char line[STRING_BYTES_MAX] = "";
    secrets_append_line(bytes_of(text, size), thread_app(L)->secrets, line, sizeof line);
    lua_pushstring(L, line);
    return 1;
}

/* Returns true for a table without __tostring, even if its metatable is protected. */
static int is_plain_table(lua_State *L)
{
    lua_pushboolean(L, lua_istable(L, 1) && luaL_getmetafield(L, 1, "__tostring") == LUA_TNIL);
    return 1;
}

const char *display_push_value(lua_State *L, int index, size_t *size)
{
    if (!lua_istable(L, index)) {
        return luaL_tolstring(L, index, size);
    }
    index = lua_absindex(L, index);
    luaL_checkstack(L, 4, NULL);
    if (luaL_getmetafield(L, index, "__tostring") != LUA_TNIL) {
        lua_pop(L, 1);
        return luaL_tolstring(L, index, size);
    }
    modules_require(L, "moonkeeper.runtime.format_table");
    lua_pushvalue(L, index);
    lua_pushcfunction(L, abridge);
    lua_pushcfunction(L, is_plain_table);
    lua_call(L, 3, 1);
    return luaL_checklstring(L, -1, size);
}
