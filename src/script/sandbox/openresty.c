#include "script/sandbox/openresty.h"

#include <ctype.h>
#include <lauxlib.h>
#include <stdbool.h>
#include <string.h>

#include "script/sandbox/sandbox.h"

static bool is_name_char(uint8_t c)
{
    return isalnum(c) || c == '_';
}

/* Returns true if the source has the name `ngx`, followed by optional space and then by suffix. */
static bool has_ngx(struct bytes source, const char *suffix)
{
    const uint8_t *at = source.data, *end = at + source.size;
    const size_t size = strlen(suffix);
    while (at < end) {
        at = memmem(at, (size_t)(end - at), "ngx", strlen("ngx"));
        if (at == NULL) {
            return false;
        }
        const bool is_name = at == source.data || !is_name_char(at[-1]);
        at += strlen("ngx");
        while (at < end && isspace(*at)) {
            at++;
        }
        if (is_name && (size_t)(end - at) >= size && memcmp(at, suffix, size) == 0) {
            return true;
        }
    }
    return false;
}

/* Returns true if the source appears to use `ngx` without testing whether it exists. */
static bool needs_ngx(struct bytes source)
{
    /* Tokens that follow `ngx` in a test for its existence, such as `if ngx then`. */
    static const char *const tests[] = {"then", "and", "or", "==", "~=", ")"};
    if (!has_ngx(source, ".")) {
        return false;
    }
    /* A file that chooses its sockets by phase, as in pgmoon, gets `ngx` even if it tests for it.
     * It uses LuaSocket unless its user asks for OpenResty's; see get_phase() in
     * lua/moonkeeper/runtime/compat/openresty.lua. */
    if (has_ngx(source, ".socket") && has_ngx(source, ".get_phase")) {
        return true;
    }
    for (size_t i = 0; i < sizeof tests / sizeof *tests; i++) {
        if (has_ngx(source, tests[i])) {
            return false;
        }
    }
    return true;
}

void openresty_provide(lua_State *L, struct bytes source)
{
    if (!needs_ngx(source)) {
        return;
    }
    /* The chunk's _ENV becomes a table that has only `ngx`, and passes on all other globals. */
    luaL_checkstack(L, 5, NULL);
    lua_createtable(L, 0, 1);
    lua_newtable(L);
    sandbox_extend_lazily(L, "ngx");
    lua_setfield(L, -2, "ngx");
    lua_createtable(L, 0, 2);
    lua_pushglobaltable(L);
    lua_setfield(L, -2, "__index");
    lua_pushglobaltable(L);
    lua_setfield(L, -2, "__newindex");
    lua_setmetatable(L, -2);
    lua_setupvalue(L, -2, 1);
}
