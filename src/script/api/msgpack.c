/* mk.msgpack. */
#include <lauxlib.h>

#include "lua/value.h"
#include "script/api/api.h"
#include "script/report.h"
#include "script/sandbox/preempt.h"

/* msgpack.encode(value) -> bytes. Stack: [-1, +1]. Raises: unserializable value. */
static int msgpack_encode(lua_State *L)
{
    luaL_checkany(L, 1);
    struct errmsg errmsg = {.text = ""};
    struct buffer *value = value_buffer_push(L);
    if (value_encode(L, 1, VALUE_BYTES_MAX, value, &errmsg) != ERR_OK) {
        return luaL_error(L, "%s", errmsg.text);
    }
    lua_pushlstring(L, (const char *)value->data, value->size);
    buffer_close(value);
    return 1;
}

static int decode_with(lua_State *L, const struct value_limits *limits)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    struct errmsg errmsg = {.text = ""};
    enum err e = value_decode(L, bytes_of(text, size), limits, &errmsg);
    if (e != ERR_OK) {
        return report_fail(L, e, errmsg.text);
    }
    if (lua_isnil(L, -1)) {
        value_push_null(L);
    }
    return 1;
}

/* msgpack.decode(bytes) -> value | nil, err. nil decodes to mk.null. Stack: [-1, +1 or +2]. */
static int msgpack_decode(lua_State *L)
{
    return decode_with(L, &(struct value_limits){.work_units_max = preempt_call_units(L)});
}

int api_decode_records(lua_State *L)
{
    return decode_with(L, &(struct value_limits){.keeps_values_encoded = true});
}

int api_decode_stored(lua_State *L)
{
    return decode_with(L, NULL);
}

int api_msgpack_open(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"encode", msgpack_encode}, {"decode", msgpack_decode}, {NULL, NULL}};
    luaL_newlib(L, functions);
    return 1;
}
