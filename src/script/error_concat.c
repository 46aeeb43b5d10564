/* Works around a bug in Debian 12's Lua (5.4.4-3+deb12u1): luaV_concat() continues with a pointer
 * into the freed stack if the stack moves during a __concat metamethod. The metamethod of errors
 * (report.c) cannot prevent this, because the call itself may grow the stack.
 *
 * With that release, CMakeLists.txt redirects Lua's metamethod dispatch to this file, which
 * concatenates errors without a call. The code may use only the five spare slots of each stack. It
 * must not run the collector, which shrinks stacks, so it creates strings with Lua's internal
 * functions. Delete this file when support for Debian 12 ends. */
#include <lauxlib.h>
#include <stdbool.h>

#include "script/report.h"

#ifdef MK_WRAPS_LUA_CONCAT

const char *push_format(lua_State *L, const char *format, ...) __asm__("luaO_pushfstring");
void concatenate(lua_State *L, int count) __asm__("luaV_concat");
void call_metamethod(lua_State *L) __asm__("__real_luaT_tryconcatTM");
void error_concat_dispatch(lua_State *L) __asm__("__wrap_luaT_tryconcatTM");

static bool is_error(lua_State *L, int index)
{
    if (!lua_getmetatable(L, index)) {
        return false;
    }
    luaL_getmetatable(L, REPORT_ERROR_TYPE);
    bool is_equal = lua_rawequal(L, -1, -2);
    lua_pop(L, 2);
    return is_equal;
}

/* Returns a string that the error keeps alive, or NULL. Errors have no __index metamethod. */
static const char *get_text(lua_State *L, int index, const char *key)
{
    const char *text = lua_getfield(L, index, key) == LUA_TSTRING ? lua_tostring(L, -1) : NULL;
    lua_pop(L, 1);
    return text;
}

/* Pushes an operand, or the text that report_text() gives it if it is an error. */
static void push_operand(lua_State *L, int index)
{
    if (lua_isstring(L, index)) {
        lua_pushvalue(L, index);
        return;
    }
    const char *code = get_text(L, index, "code"), *message = get_text(L, index, "message");
    if (code != NULL && message != NULL) {
        push_format(L, "%s: %s", code, message);
    } else if (code != NULL || message != NULL) {
        push_format(L, "%s", code != NULL ? code : message);
    } else {
        push_format(L, "(error object is a table value)");
    }
}

/* Replaces the first of the two operands on top of the stack with the result. [-0, +0, e] */
void error_concat_dispatch(lua_State *L)
{
    if (!(lua_isstring(L, -2) || is_error(L, -2)) || !(lua_isstring(L, -1) || is_error(L, -1))) {
        call_metamethod(L);
        return;
    }
    push_operand(L, -2);
    push_operand(L, -2);
    concatenate(L, 2);
    lua_replace(L, -3);
}

#endif
