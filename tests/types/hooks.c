/* Shows the calls and returns of the scripts on simulated nodes to checker.lua.
 *
 * Wrappers around the API would change error locations and instruction counts. The linker therefore
 * redirects lua_sethook() to this file, which adds call and return events to the hooks of the
 * scheduler. The checker has a separate Lua state, and refers to a script's values by their slots on
 * the stack of that script. */
#include <lauxlib.h>
#include <lualib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/assert.h"
#include "lua/value.h"
#include "script/core/host.h"
#include "script/core/thread.h"

void __real_lua_sethook(lua_State *L, lua_Hook hook, int mask, int count);
void __wrap_lua_sethook(lua_State *L, lua_Hook hook, int mask, int count);
lua_Hook __real_lua_gethook(lua_State *L);
lua_Hook __wrap_lua_gethook(lua_State *L);

/* The results of checker.lua, which stay on the stack of its state. */
enum { SLOT_WATCHED = 1, SLOT_ON_CALL, SLOT_ON_RETURN };
enum { FRAMES_MAX = 16381, HOOKS_MAX = 3, HEADROOM_BYTES = 256 << 10 };

/* The hooks slow Lua down by a quarter, and a long test mostly repeats itself. */
static unsigned calls_left = 300000;
static lua_State *checker, *script;
/* Running calls of watched functions. A tail call keeps the frame but replaces the function. */
static struct frame {
    const void *address;
    lua_Integer id;
} frames[FRAMES_MAX];

/* Pops a function, and returns an ID that is the same in every Lua state. */
static lua_Integer pop_function_id(lua_State *L)
{
    lua_CFunction native = lua_tocfunction(L, -1);
    if (native != NULL) {
        lua_pop(L, 1);
        return (lua_Integer)(intptr_t)native;
    }
    lua_Debug ar;
    lua_getinfo(L, ">S", &ar);
    return (lua_Integer)(XXH3_64bits(ar.source, ar.srclen) + (uint64_t)ar.linedefined);
}

/* ---- functions for the checker --------------------------------------------------------------- */

/* read(slot) -> type, and the value of a string or boolean, or the ID and address of a function */
static int read_slot(lua_State *L)
{
    int slot = (int)luaL_checkinteger(L, 1);
    const char *type =
        lua_islightuserdata(script, slot) ? "lightuserdata" : luaL_typename(script, slot);
    lua_pushstring(L, lua_isinteger(script, slot) ? "integer" : type);
    if (lua_type(script, slot) == LUA_TSTRING) {
        lua_pushstring(L, lua_tostring(script, slot));
    } else if (lua_isboolean(script, slot)) {
        lua_pushboolean(L, lua_toboolean(script, slot));
    } else if (lua_isfunction(script, slot)) {
        lua_pushvalue(script, slot);
        lua_pushinteger(L, pop_function_id(script));
        lua_pushinteger(L, (lua_Integer)(intptr_t)lua_topointer(script, slot));
    }
    return lua_gettop(L) - 1;
}

/* field(slot, name) -> slot. Respects __index, but a stand-in must not notice the read. */
static int get_field(lua_State *L)
{
    lua_pushvalue(script, (int)luaL_checkinteger(L, 1));
    value_resolve_stand_in(script, -1);
    lua_getfield(script, -1, luaL_checkstring(L, 2));
    lua_remove(script, -2);
    ASSERT(lua_checkstack(script, LUA_MINSTACK));
    lua_pushinteger(L, lua_gettop(script));
    return 1;
}

/* next(slot, key_slot?) -> slot of the next key, which the slot of its value follows */
static int get_next(lua_State *L)
{
    if (lua_isnoneornil(L, 2)) {
        lua_pushnil(script);
    } else {
        lua_settop(script, (int)luaL_checkinteger(L, 2));
    }
    ASSERT(lua_checkstack(script, LUA_MINSTACK));
    lua_pushinteger(L, lua_gettop(script));
    return lua_next(script, (int)luaL_checkinteger(L, 1)) != 0;
}

static void expect_ok(int status)
{
    if (status != LUA_OK) {
        fprintf(stderr, "the type checker failed: %s\n", lua_tostring(checker, -1));
        abort();
    }
}

/* Runs before the test runner forks, so that the declarations are read once. */
__attribute__((constructor)) static void open_checker(void)
{
    static const char api_source[] = "@moonkeeper/init.lua";
    static const luaL_Reg functions[] = {
        {"read", read_slot}, {"field", get_field}, {"next", get_next}, {NULL, NULL}};
    checker = luaL_newstate();
    luaL_openlibs(checker);
    expect_ok(luaL_loadfile(checker, SOURCE_DIR "/tests/types/checker.lua"));
    luaL_newlib(checker, functions);
    lua_pushliteral(checker, SOURCE_DIR);
    lua_pushinteger(checker, (lua_Integer)XXH3_64bits(api_source, sizeof api_source - 1));
    expect_ok(lua_pcall(checker, 3, SLOT_ON_RETURN, 0));
}

/* ---- hooks ----------------------------------------------------------------------------------- */

/* Calls handler(id, slot, count). The slot holds the function, and count arguments or results follow. */
static void notify(lua_State *L, lua_Debug *ar, int handler, lua_Integer id)
{
    const struct memory *memory = &thread_app(L)->memory;
    int top = lua_gettop(L);
    lua_getinfo(L, "fr", ar);
    /* Reading a field can allocate, and an error must not unwind through the checker. */
    if (memory->used_bytes + HEADROOM_BYTES < memory->limit_bytes &&
        lua_checkstack(L, ar->ntransfer + LUA_MINSTACK)) {
        for (int i = 0; i < ar->ntransfer; i++) {
            lua_getlocal(L, ar, ar->ftransfer + i);
        }
        script = L;
        lua_pushvalue(checker, handler);
        lua_pushinteger(checker, id);
        lua_pushinteger(checker, top + 1);
        lua_pushinteger(checker, lua_gettop(L) - top - 1);
        expect_ok(lua_pcall(checker, 3, 0, 0));
    }
    lua_settop(L, top);
}

static void on_event(lua_State *L, lua_Debug *ar, lua_Hook original)
{
    if (ar->event == LUA_HOOKCOUNT || ar->event == LUA_HOOKLINE) {
        original(L, ar);
        return;
    }
    if (calls_left == 0) {
        return;
    }
    struct frame *frame = &frames[(uintptr_t)ar->i_ci % FRAMES_MAX];
    if (frame->address == ar->i_ci && ar->event != LUA_HOOKTAILCALL) {
        frame->address = NULL; /* On a call, this forgets a function that raised an error. */
        if (ar->event == LUA_HOOKRET) {
            notify(L, ar, SLOT_ON_RETURN, frame->id);
        }
    }
    if (ar->event == LUA_HOOKRET) {
        return;
    }
    calls_left--;
    lua_getinfo(L, "f", ar);
    lua_Integer id = pop_function_id(L);
    lua_rawgeti(checker, SLOT_WATCHED, id);
    lua_Integer events = lua_tointeger(checker, -1);
    lua_pop(checker, 1);
    if ((events & LUA_MASKRET) != 0 && frame->address != ar->i_ci) {
        *frame = (struct frame){.address = ar->i_ci, .id = id};
    }
    if ((events & LUA_MASKCALL) != 0) {
        notify(L, ar, SLOT_ON_CALL, id);
    }
}

/* A hook has no context, so each hook of the scheduler needs a separate substitute. */
static lua_Hook originals[HOOKS_MAX];
#define DEFINE_SUBSTITUTE(i)                                \
    static void substitute_##i(lua_State *L, lua_Debug *ar) \
    {                                                       \
        on_event(L, ar, originals[i]);                      \
    }
DEFINE_SUBSTITUTE(0)
DEFINE_SUBSTITUTE(1)
DEFINE_SUBSTITUTE(2)
static const lua_Hook substitutes[HOOKS_MAX] = {substitute_0, substitute_1, substitute_2};

/* The test itself is excluded, because it runs library modules against fakes. */
static bool is_on_simulated_node(lua_State *L)
{
    return lua_getallocf(L, NULL) == memory_resize &&
           thread_app(L)->host->options.preempt == NULL && strcmp(thread_app(L)->name, "test") != 0;
}

void __wrap_lua_sethook(lua_State *L, lua_Hook hook, int mask, int count)
{
    mask &= ~(LUA_MASKCALL | LUA_MASKRET); /* The mask may come from lua_gethookmask(). */
    if (calls_left > 0 && hook != NULL && is_on_simulated_node(L)) {
        size_t i = 0;
        while (originals[i] != NULL && originals[i] != hook) {
            i++;
            ASSERT(i < HOOKS_MAX);
        }
        originals[i] = hook;
        hook = substitutes[i];
        mask |= LUA_MASKCALL | LUA_MASKRET;
    }
    __real_lua_sethook(L, hook, mask, count);
}

lua_Hook __wrap_lua_gethook(lua_State *L)
{
    lua_Hook hook = __real_lua_gethook(L);
    for (size_t i = 0; i < HOOKS_MAX; i++) {
        if (hook == substitutes[i]) {
            return originals[i];
        }
    }
    return hook;
}
