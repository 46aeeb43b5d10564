/* Compares the bounded pattern matcher with Lua's string library. The input is a length byte, a
 * pattern and a subject. Results and error messages of find, match, gmatch and gsub must be
 * equal. */
#include <lauxlib.h>
#include <lualib.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

#include "lua/string_pattern.h"
#include "lua/value.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

enum { STEPS_MAX = 20000 }; /* Inputs that exceed this limit are skipped. */

static struct meter meter;

static struct meter *get_meter(lua_State *L)
{
    (void)L;
    return &meter;
}

static void exhausted(lua_State *L)
{
    luaL_error(L, "too many steps");
}

static size_t string_bytes_max(lua_State *L)
{
    (void)L;
    return 1 << 20;
}

static const struct string_budget budget = {.meter = get_meter,
                                            .exhausted = exhausted,
                                            .string_bytes_max = string_bytes_max,
                                            .skips = true};

static int find(lua_State *L)
{
    return string_pattern_find(L, &budget);
}

static int match(lua_State *L)
{
    return string_pattern_match(L, &budget);
}

static int gmatch(lua_State *L)
{
    return string_pattern_gmatch(L, &budget);
}

static int gsub(lua_State *L)
{
    return string_pattern_gsub(L, &budget);
}

/* Calls each pattern function and serializes the results into one string. */
static const char probe[] =
    "local lib, p, s = ...\n"
    "local out = {}\n"
    "local function add(...)\n"
    "  local r = table.pack(...)\n"
    "  for i = 1, r.n do r[i] = math.type(r[i]) and 'n' .. r[i] or ('%q'):format(r[i]) end\n"
    "  out[#out + 1] = table.concat(r, ',')\n"
    "end\n"
    "local function try(name, ...) add(name, pcall(lib[name], ...)) end\n"
    "try('find', s, p) try('find', s, p, 3) try('match', s, p) try('match', s, p, -2)\n"
    "try('gsub', s, p, '<%0>') try('gsub', s, p, '%1%%', 2) try('gsub', s, p, '%2')\n"
    "try('gsub', s, p, '%') try('gsub', s, p, { a = 'A', b = false }) try('gsub', s, p, 'x', 0)\n"
    "try('gsub', s, p, function(x, y) return y or x == 'a' and 'z' end)\n"
    "add(pcall(function() for x, y in lib.gmatch(s, p) do add(x, y) end end))\n"
    "add(pcall(function() for x, y in lib.gmatch(s, p, 2) do add(x, y) end end))\n"
    "return table.concat(out, '\\n')\n";

static lua_State *open_state(void)
{
    static const luaL_Reg bounded[] = {
        {"find", find}, {"match", match}, {"gmatch", gmatch}, {"gsub", gsub}, {NULL, NULL}};
    lua_State *L = luaL_newstate();
    luaL_openlibs(L);
    value_open(L);
    luaL_newlib(L, bounded);
    lua_setglobal(L, "bounded");
    return L;
}

/* Runs the probe against `library` and pushes the result. */
static void push_results(lua_State *L, const char *library, const uint8_t *data, size_t size)
{
    size_t pattern_size = size > 0 ? data[0] : 0;
    data += size > 0;
    size -= size > 0;
    pattern_size = pattern_size < size ? pattern_size : size;
    if (luaL_loadstring(L, probe) != LUA_OK) {
        abort();
    }
    lua_getglobal(L, library);
    lua_pushlstring(L, (const char *)data, pattern_size);
    lua_pushlstring(L, (const char *)data + pattern_size, size - pattern_size);
    if (lua_pcall(L, 3, 1, 0) != LUA_OK) {
        fprintf(stderr, "%s\n", lua_tostring(L, -1));
        abort();
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static lua_State *L;
    L = L != NULL ? L : open_state();
    lua_settop(L, 0);
    meter_fill(&meter, STEPS_MAX);
    push_results(L, "bounded", data, size);
    if (meter.exhausted) {
        return 0;
    }
    push_results(L, "string", data, size);
    if (!lua_rawequal(L, 1, 2)) {
        fprintf(stderr,
                "bounded:\n"
                "%s\n"
                "standard:\n"
                "%s\n",
                lua_tostring(L, 1), lua_tostring(L, 2));
        abort();
    }
    return 0;
}
