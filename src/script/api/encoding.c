/* mk.base64, mk.hex and the percent-encoding of mk.url. Each function takes linear time, and is
 * about as fast as string.upper. */
#include <lauxlib.h>

#include "base/base64.h"
#include "base/hex.h"
#include "base/url.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/tasks/preempt.h"

/* Returns the first argument, and charges the task for converting it. Stack: [-0, +0]. */
static struct bytes check_input(lua_State *L)
{
    enum { FREE_BYTES_MAX = 4096, BYTES_PER_INSTRUCTION = 8 };
    size_t size;
    const char *input = luaL_checklstring(L, 1, &size);
    if (size > FREE_BYTES_MAX) { /* Reading the CPU clock costs more than a short conversion. */
        preempt_check_budget(L, size / BYTES_PER_INSTRUCTION);
    }
    return bytes_of(input, size);
}

/* Pushes the contents of a buffer and closes it. Stack: [-0, +1]. */
static int push_output(lua_State *L, struct buffer *out)
{
    lua_pushlstring(L, out->size > 0 ? (const char *)out->data : "", out->size);
    buffer_close(out);
    return 1;
}

/* Stack: [-0, +2]; the result is on top. */
static int encode_with(lua_State *L, void (*add)(struct buffer *out, struct bytes data))
{
    struct bytes input = check_input(L);
    struct buffer *out = value_buffer_push(L);
    add(out, input);
    return push_output(L, out);
}

/* Stack: [-0, +2 or +3]; the results are on top. The message never quotes the input, which may be a
 * secret. */
static int decode_with(lua_State *L, bool (*decode)(struct bytes text, struct buffer *out),
                       const char *message)
{
    struct bytes input = check_input(L);
    struct buffer *out = value_buffer_push(L);
    if (!decode(input, out)) {
        buffer_close(out);
        return report_fail(L, ERR_INVALID, message);
    }
    return push_output(L, out);
}

/* base64.encode(bytes) -> text */
static int encode_base64(lua_State *L)
{
    return encode_with(L, base64_add);
}

/* base64.encode_url(bytes) -> text */
static int encode_base64_url(lua_State *L)
{
    return encode_with(L, base64_add_url);
}

/* base64.decode(text) -> bytes | nil, err */
static int decode_base64(lua_State *L)
{
    return decode_with(L, base64_read_any, "invalid base64");
}

/* hex.encode(bytes) -> text */
static int encode_hex(lua_State *L)
{
    return encode_with(L, hex_add);
}

/* hex.decode(text) -> bytes | nil, err */
static int decode_hex(lua_State *L)
{
    return decode_with(L, hex_read, "invalid hexadecimal text: expected pairs of 0-9 and a-f");
}

/* url.encode(bytes) -> text */
static int encode_url(lua_State *L)
{
    return encode_with(L, url_encode);
}

/* url.decode(text) -> bytes | nil, err */
static int decode_url(lua_State *L)
{
    return decode_with(L, url_decode,
                       "invalid percent-encoding: expected two hexadecimal digits after %");
}

void api_encoding_add(lua_State *L)
{
    static const luaL_Reg base64[] = {{"encode", encode_base64},
                                      {"encode_url", encode_base64_url},
                                      {"decode", decode_base64},
                                      {NULL, NULL}};
    static const luaL_Reg hex[] = {{"encode", encode_hex}, {"decode", decode_hex}, {NULL, NULL}};
    static const luaL_Reg url[] = {{"encode", encode_url}, {"decode", decode_url}, {NULL, NULL}};
    luaL_newlib(L, base64);
    lua_setfield(L, -2, "base64");
    luaL_newlib(L, hex);
    lua_setfield(L, -2, "hex");
    luaL_newlib(L, url);
    lua_setfield(L, -2, "url");
}
