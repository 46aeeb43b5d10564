/* mk.json. */
#include <lauxlib.h>

#include "lua/json.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/report.h"

/* json.encode(value, {indent=0}?) -> text. Stack: [-n, +1]. Raises: unserializable value. */
static int json_encode(lua_State *L)
{
    luaL_checkany(L, 1);
    struct json_style style = {.indent = 0};
    if (!lua_isnoneornil(L, 2)) {
        luaL_checktype(L, 2, LUA_TTABLE);
        lua_getfield(L, 2, "indent");
        lua_Integer indent = luaL_optinteger(L, -1, 0);
        luaL_argcheck(L, indent >= 0 && indent <= 8, 2, "indent must be between 0 and 8");
        style.indent = (unsigned)indent;
    }
    struct errmsg errmsg = {.text = ""};
    struct buffer *value = value_buffer_push(L);
    struct buffer *text = value_buffer_push(L);
    if (value_encode(L, 1, VALUE_BYTES_MAX, value, &errmsg) != ERR_OK ||
        json_from_msgpack(buffer_bytes(value), &style, text, &errmsg) != ERR_OK) {
        return luaL_error(L, "%s", errmsg.text);
    }
    lua_pushlstring(L, (const char *)text->data, text->size);
    buffer_close(text);
    buffer_close(value);
    return 1;
}

/* json.decode(text) -> value | nil, err. null decodes to mk.null. Stack: [-1, +1 or +2]. */
static int json_decode(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    struct errmsg errmsg = {.text = ""};
    struct buffer *value = value_buffer_push(L);
    enum err e = json_to_msgpack(bytes_of(text, size), value, &errmsg);
    if (e == ERR_OK) {
        e = value_decode(L, buffer_bytes(value), NULL, &errmsg);
    }
    buffer_close(value);
    if (e != ERR_OK) {
        return report_fail(L, e, errmsg.text);
    }
    if (lua_isnil(L, -1)) {
        value_push_null(L);
    }
    return 1;
}

int api_json_open(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"encode", json_encode}, {"decode", json_decode}, {NULL, NULL}};
    luaL_newlib(L, functions);
    return 1;
}
