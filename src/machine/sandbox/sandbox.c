#include "machine/sandbox/sandbox.h"

#include <lauxlib.h>
#include <lualib.h>
#include <string.h>

#include "lua/value.h"
#include "machine/packed.h"
#include "machine/run.h"
#include "machine/sandbox/freeze.h"
#include "machine/st.h"

#define READ_ONLY_LIBRARY "the libraries are read-only"
#define READ_ONLY_GLOBALS "global variables are read-only; store persistent data in st"

/* The original function checks both arguments in one C expression, so the compiler decides which
 * bad argument is reported. This always reports the first. Upvalue: the original function. */
static int math_fmod(lua_State *L)
{
    luaL_checknumber(L, 1);
    return lua_tocfunction(L, lua_upvalueindex(1))(L);
}

static void push_math(lua_State *L)
{
    static const char *const names[] = {
        "abs",  "ceil", "floor", "max",  "maxinteger", "min",  "mininteger",
        "modf", "pi",   "huge",  "sqrt", "tointeger",  "type", "ult",
    };
    lua_newtable(L);
    luaL_requiref(L, LUA_MATHLIBNAME, luaopen_math, 0);
    for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
        lua_getfield(L, -1, names[i]);
        lua_setfield(L, -3, names[i]);
    }
    lua_getfield(L, -1, "fmod");
    lua_pushcclosure(L, math_fmod, 1);
    lua_setfield(L, -3, "fmod");
    lua_pop(L, 1);
}

/* Points string methods at the backing table of the sandboxed string library. */
static void set_string_methods(lua_State *L, int library)
{
    lua_pushliteral(L, "");
    lua_getmetatable(L, -1);
    machine_string_charge_arithmetic(L);
    machine_contents_push(L, library);
    lua_setfield(L, -2, "__index");
    lua_pushboolean(L, 0);
    lua_setfield(L, -2, "__metatable");
    lua_pop(L, 2);
}

/* Makes the original standard libraries unreachable. */
static void clear_standard_libraries(lua_State *L)
{
    lua_pushglobaltable(L);
    lua_pushnil(L);
    while (lua_next(L, -2)) {
        lua_pop(L, 1);
        lua_pushvalue(L, -1);
        lua_pushnil(L);
        lua_rawset(L, -4);
    }
    lua_pop(L, 1);
    lua_pushnil(L);
    lua_setfield(L, LUA_REGISTRYINDEX, LUA_LOADED_TABLE);
}

static void add_library(lua_State *L, int environment, const char *name, void (*push)(lua_State *L))
{
    push(L);
    machine_freeze_table(L, -1, READ_ONLY_LIBRARY);
    lua_setfield(L, environment, name);
}

/* Both kinds of buffer normally create their metatable on first use. That allocation would be
 * charged to the first command after a restart, making the command cost more on the restarted node
 * than on the others. [-0, +0, m] */
static void create_buffer_metatables(lua_State *L)
{
    luaL_Buffer text;
    luaL_buffinitsize(L, &text, sizeof text); /* too large for the inline storage */
    luaL_pushresult(&text);
    value_buffer_push(L);
    lua_pop(L, 2);
}

void machine_sandbox_open(lua_State *L)
{
    value_open(L);
    create_buffer_metatables(L);
    machine_packed_open(L);
    st_open(L);
    machine_base_push(L);
    int environment = lua_gettop(L);
    add_library(L, environment, "string", machine_string_push);
    add_library(L, environment, "utf8", machine_utf8_push);
    add_library(L, environment, "table", machine_table_push);
    add_library(L, environment, "math", push_math);
    lua_getfield(L, environment, "string");
    set_string_methods(L, lua_gettop(L));
    lua_pop(L, 1);
    machine_freeze_table(L, environment, READ_ONLY_GLOBALS);
    clear_standard_libraries(L);
}

/* ---- meta ---------------------------------------------------------------------------------- */

static const char meta_type;

static struct rng *get_rng(struct machine_run *run)
{
    if (!run->random_is_seeded) {
        /* rng_seed() mixes the bits with splitmix64. The multiplier prevents (index, term) from
         * colliding with (index + 1, term - 1). */
        rng_seed(&run->random, run->at.index * UINT64_C(0x9e3779b97f4a7c15) + run->at.term);
        run->random_is_seeded = true;
    }
    return &run->random;
}

/* meta.random(): in [0, 1). random(n): 1..n. random(m, n): m..n. */
static int meta_random(lua_State *L)
{
    struct rng *random = get_rng(machine_current_run(L));
    if (lua_gettop(L) == 0) {
        lua_pushnumber(L, rng_unit(random));
        return 1;
    }
    const bool has_low = lua_gettop(L) > 1;
    const int high_index = has_low ? 2 : 1;
    lua_Integer low = has_low ? luaL_checkinteger(L, 1) : 1;
    lua_Integer high = luaL_checkinteger(L, high_index);
    luaL_argcheck(L, low <= high, high_index, "interval is empty");
    uint64_t span = (uint64_t)high - (uint64_t)low;
    uint64_t offset = span == UINT64_MAX ? rng_next(random) : rng_range(random, 0, span + 1);
    lua_pushinteger(L, (lua_Integer)((uint64_t)low + offset));
    return 1;
}

/* meta.quota(class) [-0, +0, e] */
static int meta_quota(lua_State *L)
{
    const char *name = lua_type(L, 1) == LUA_TSTRING ? lua_tostring(L, 1) : "";
    bool is_exempt = strcmp(name, "exempt") == 0;
    if (!is_exempt && strcmp(name, "reserve") != 0) {
        return luaL_error(L, "meta.quota expects \"reserve\" or \"exempt\"");
    }
    machine_current_run(L)->quota_class = is_exempt ? QUOTA_EXEMPT : QUOTA_RESERVE;
    return 0;
}

static int meta_index(lua_State *L)
{
    const struct machine_run *run = machine_current_run(L);
    const char *name = lua_type(L, 2) == LUA_TSTRING ? lua_tostring(L, 2) : "";
    if (strcmp(name, "index") == 0) {
        lua_pushinteger(L, (lua_Integer)run->at.index);
    } else if (strcmp(name, "term") == 0) {
        lua_pushinteger(L, (lua_Integer)run->at.term);
    } else if (strcmp(name, "cluster_time_ms") == 0) {
        lua_pushinteger(L, run->at.cluster_time_ms);
    } else if (strcmp(name, "wall_ms") == 0) {
        lua_pushinteger(L, run->at.wall_ms);
    } else if (strcmp(name, "fence") == 0 && run->fence != 0) {
        lua_pushinteger(L, (lua_Integer)run->fence);
    } else if (strcmp(name, "user") == 0 && run->user.size > 0) {
        lua_pushlstring(L, (const char *)run->user.data, run->user.size);
    } else if (strcmp(name, "admin") == 0 && run->admin.size > 0) {
        lua_pushlstring(L, (const char *)run->admin.data, run->admin.size);
    } else if (strcmp(name, "quota_percent") == 0) {
        lua_pushinteger(L, (lua_Integer)run->quota_percent);
    } else if (strcmp(name, "quota_bytes") == 0 && run->quota_bytes != 0) {
        lua_pushinteger(L, (lua_Integer)run->quota_bytes);
    } else if (strcmp(name, "random") == 0) {
        lua_pushcfunction(L, meta_random);
    } else if (strcmp(name, "quota") == 0) {
        lua_pushcfunction(L, meta_quota);
    } else {
        lua_pushnil(L);
    }
    return 1;
}

static int meta_newindex(lua_State *L)
{
    return luaL_error(L, "meta is read-only");
}

void machine_meta_push(lua_State *L)
{
    static const luaL_Reg metamethods[] = {
        {"__index", meta_index},
        {"__newindex", meta_newindex},
        {NULL, NULL},
    };
    const void **object = lua_newuserdatauv(L, sizeof *object, 0);
    *object = &meta_type; /* Every userdata needs a type tag; see st.h. */
    luaL_newlib(L, metamethods);
    lua_pushboolean(L, 0);
    lua_setfield(L, -2, "__metatable");
    lua_setmetatable(L, -2);
}
