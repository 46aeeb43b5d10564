/* mk.msgpack and mk.base64. */
#include <lauxlib.h>

#include "base/base64.h"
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

/* base64.encode(bytes) -> text. Stack: [-1, +1]. */
static int base64_encode(lua_State *L)
{
    size_t size;
    const char *bytes = luaL_checklstring(L, 1, &size);
    struct buffer *text = value_buffer_push(L);
    base64_add(text, bytes_of(bytes, size));
    lua_pushlstring(L, text->size > 0 ? (const char *)text->data : "", text->size);
    buffer_close(text);
    return 1;
}

/* Converts text to the standard form: no line breaks, the standard alphabet, and padding. */
static void normalize_base64(struct bytes text, struct buffer *out)
{
    uint8_t *to = buffer_reserve(out, text.size + 2);
    size_t size = 0;
    for (size_t i = 0; i < text.size; i++) {
        uint8_t c = text.data[i];
        if (c != '\n' && c != '\r') {
            to[size++] = c == '-' ? '+' : c == '_' ? '/' : c;
        }
    }
    /* A group of one digit is invalid, and so is incomplete padding. */
    bool is_unpadded = size % 4 >= 2 && to[size - 1] != '=';
    while (is_unpadded && size % 4 != 0) {
        to[size++] = '=';
    }
    out->size += size;
}

/* base64.decode(text) -> bytes | nil, err. Stack: [-1, +1 or +2]. */
static int base64_decode(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    struct buffer *bytes = value_buffer_push(L);
    bool good = base64_read(bytes_of(text, size), bytes);
    if (!good) {
        struct buffer standard = {0};
        normalize_base64(bytes_of(text, size), &standard);
        good = base64_read(buffer_bytes(&standard), bytes);
        buffer_close(&standard);
    }
    lua_pushlstring(L, bytes->size > 0 ? (const char *)bytes->data : "", bytes->size);
    buffer_close(bytes);
    return good ? 1 : report_fail(L, ERR_INVALID, "invalid base64");
}

int api_base64_open(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"encode", base64_encode}, {"decode", base64_decode}, {NULL, NULL}};
    luaL_newlib(L, functions);
    return 1;
}
