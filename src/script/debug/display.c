#include "script/debug/display.h"

#include <lauxlib.h>
#include <strings.h>

#include "base/min.h"
#include "script/host.h"
#include "script/sandbox/sandbox.h"
#include "script/thread.h"
#include "wire/reader.h"

enum { EMBEDDED_SECRET_BYTES_MIN = 6, STRING_BYTES_MAX = 256 };

/* Like memmem(), but ignores case, which host names do not preserve. */
static const uint8_t *find_ignoring_case(const uint8_t *text, size_t size, struct bytes part)
{
    for (size_t at = 0; at + part.size <= size; at++) {
        if (strncasecmp((const char *)text + at, (const char *)part.data, part.size) == 0) {
            return text + at;
        }
    }
    return NULL;
}

/* Returns the first secret that starts within `range` bytes of the offset, as a part of the text.
 * The longest one wins a tie. The result is zeroed if there is none. */
static struct bytes find_secret(struct bytes text, size_t offset, size_t range,
                                struct bytes secrets)
{
    struct bytes first = {0};
    for (struct reader r = reader_of(secrets);
         r.err == ERR_OK && reader_left(&r) > 0 && offset < text.size;) {
        struct bytes secret = read_str_or_bin(&r, SIZE_MAX);
        if (secret.size < EMBEDDED_SECRET_BYTES_MIN && secret.size != text.size) {
            continue;
        }
        const uint8_t *at = find_ignoring_case(
            text.data + offset, min_u64(text.size - offset, range + secret.size), secret);
        if (at != NULL && (first.data == NULL || at < first.data ||
                           (at == first.data && secret.size > first.size))) {
            first = bytes_of(at, secret.size);
        }
    }
    return first;
}

void display_append(struct bytes text, struct bytes secrets, char *out, size_t capacity)
{
    static const char mask[] = "<secret>", ellipsis[] = "...";
    size_t size = strlen(out), at = 0;
    struct bytes secret = find_secret(text, at, capacity, secrets);
    while (at < text.size) {
        size_t hidden = secret.data != NULL && text.data + at == secret.data ? secret.size : 0;
        if (size + (hidden > 0 ? strlen(mask) : 1) >= capacity) {
            size -= strlen(ellipsis);
            while (size > 0 && (out[size] & 0xc0) == 0x80) { /* UTF-8 continuation byte */
                size--;
            }
            memcpy(out + size, ellipsis, sizeof ellipsis);
            return;
        }
        if (hidden > 0) {
            memcpy(out + size, mask, sizeof mask);
            size += strlen(mask);
            at += hidden;
            secret = find_secret(text, at, capacity, secrets);
        } else {
            uint8_t byte = text.data[at++];
            out[size++] = (char)(byte < ' ' || byte == 0x7f ? ' ' : byte);
        }
    }
    out[size] = 0;
}

/* Returns a string argument as display_append() shows it. */
static int abridge(lua_State *L)
{
    size_t size;
    const char *text = luaL_checklstring(L, 1, &size);
    char line[STRING_BYTES_MAX] = "";
    display_append(bytes_of(text, size), slice_bytes(thread_app(L)->secret_values), line,
                   sizeof line);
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
