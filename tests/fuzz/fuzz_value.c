/* Fuzzes MessagePack-to-Lua conversion. Decoding must use bounded memory, and accepted values must
 * have a stable canonical encoding. */
#include <lauxlib.h>
#include <stddef.h>
#include <stdint.h>

#include "base/assert.h"
#include "lua/json.h"
#include "lua/value.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check(lua_State *L, struct bytes input)
{
    static const struct value_limits limits = {
        .memory_bytes_max = 16 * 1024 * 1024,
        .depth_max = VALUE_DEPTH_MAX,
    };
    if (value_decode(L, input, &limits, NULL) != ERR_OK) {
        ASSERT(lua_gettop(L) == 0);
        return;
    }
    struct buffer once = {0};
    struct buffer twice = {0};
    struct buffer text = {0};
    if (value_encode(L, -1, SIZE_MAX, &once, NULL) == ERR_OK) {
        lua_settop(L, 0);
        /* value_copy() must produce the same encoding without using Lua. */
        struct reader r = reader_of(input);
        uint32_t depth;
        ASSERT(value_copy(&r, VALUE_DEPTH_MAX, NULL, &text, &depth));
        ASSERT(bytes_equal(buffer_bytes(&once), buffer_bytes(&text)));
        buffer_clear(&text);
        ASSERT(value_decode(L, buffer_bytes(&once), &limits, NULL) == ERR_OK);
        ASSERT(value_encode(L, -1, SIZE_MAX, &twice, NULL) == ERR_OK);
        ASSERT(bytes_equal(buffer_bytes(&once), buffer_bytes(&twice)));
        /* Parsing may fail here because JSON has its own limits (see json.h). */
        if (json_from_msgpack(buffer_bytes(&once), NULL, &text, NULL) == ERR_OK) {
            json_to_msgpack(buffer_bytes(&text), &twice, NULL);
        }
    }
    buffer_close(&once);
    buffer_close(&twice);
    buffer_close(&text);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    lua_State *L = luaL_newstate();
    value_open(L);
    check(L, bytes_of(data, size));
    lua_close(L);
    return 0;
}
