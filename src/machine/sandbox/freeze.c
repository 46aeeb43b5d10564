#include "machine/sandbox/freeze.h"

#include <lauxlib.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#include "lua/value.h"
#include "machine/packed.h"
#include "machine/run.h"
#include "machine/sandbox/bytecode.h"

enum { COST_PER_OBJECT = 16 }; /* for each table or function that machine_freeze() visits */

static const char constant_message[] =
    "tables created outside a command are read-only; store persistent data in st";

static int raise_frozen(lua_State *L)
{
    const char *message = lua_tostring(L, lua_upvalueindex(1));
    /* With tracked tables, assigning a constant to st does not copy it. After `st.t = DEFAULTS`,
     * `st.t.x = 1` therefore ends here, and the author needs a different remedy. */
    if (machine_current_run(L)->tracks_tables && strcmp(message, constant_message) == 0) {
        return luaL_error(L, "%s, and store mk.copy(t) to start from such a table", message);
    }
    return luaL_error(L, "%s", message);
}

void machine_contents_push(lua_State *L, int index)
{
    index = lua_absindex(L, index);
    machine_unpack(L, index);
    if (lua_getmetatable(L, index)) {
        if (lua_rawgetp(L, -1, &value_contents_key) == LUA_TTABLE) {
            lua_remove(L, -2);
            return;
        }
        lua_pop(L, 2);
    }
    lua_pushvalue(L, index);
}

static bool is_frozen(lua_State *L, int index)
{
    machine_contents_push(L, index);
    bool frozen = !lua_rawequal(L, index, -1);
    lua_pop(L, 1);
    return frozen;
}

void machine_freeze_table(lua_State *L, int index, const char *message)
{
    index = lua_absindex(L, index);
    luaL_checkstack(L, 8, NULL);
    lua_newtable(L);
    int contents = lua_gettop(L);
    if (lua_getmetatable(L, index)) { /* preserve the array marker */
        lua_setmetatable(L, contents);
    }
    lua_pushnil(L);
    while (lua_next(L, index)) {
        lua_pushvalue(L, -2);
        lua_insert(L, -2); /* key, key, value */
        lua_rawset(L, contents);
        lua_pushvalue(L, -1);
        lua_pushnil(L);
        lua_rawset(L, index); /* clearing a field is allowed while iterating */
    }
    lua_createtable(L, 0, 4);
    lua_pushvalue(L, contents);
    lua_rawsetp(L, -2, &value_contents_key);
    lua_pushvalue(L, contents);
    lua_setfield(L, -2, "__index");
    lua_pushstring(L, message);
    lua_pushcclosure(L, raise_frozen, 1);
    lua_setfield(L, -2, "__newindex");
    lua_pushboolean(L, 0);
    lua_setfield(L, -2, "__metatable");
    lua_setmetatable(L, index);
    lua_pop(L, 1);
}

/* ---- recursive freezing ---------------------------------------------------------------------- */

/* Traversal state. The whole graph is always visited, so neither the result nor the error message
 * depends on table iteration order. */
struct freeze_context {
    lua_State *L;
    int seen;    /* stack index of the set of visited functions; a visited table is frozen */
    int pending; /* stack index of the list of tables and functions to visit */
    lua_Integer pending_count;
    struct errmsg rejection; /* lexicographically smallest error, or empty */
    bool has_variable_cost;
};

static void record_error(struct freeze_context *f, const char *format, ...)
    __attribute__((format(printf, 2, 3)));
static void record_error(struct freeze_context *f, const char *format, ...)
{
    struct errmsg errmsg;
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(errmsg.text, sizeof errmsg.text, format, arguments);
    va_end(arguments);
    if (f->rejection.text[0] == 0 || strcmp(errmsg.text, f->rejection.text) < 0) {
        f->rejection = errmsg;
    }
}

/* Detects stateful iterators. All other library closures have only C functions as upvalues. */
static bool is_stateful_iterator(lua_State *L, int index)
{
    for (int i = 1; lua_getupvalue(L, index, i) != NULL; i++) {
        bool is_state = !lua_iscfunction(L, -1);
        lua_pop(L, 1);
        if (is_state) {
            return true;
        }
    }
    return false;
}

/* Queues a reachable table or Lua function, and records an error for a stateful iterator. name is
 * used in that error. */
static void add_value(struct freeze_context *f, int index, const char *name)
{
    lua_State *L = f->L;
    int type = lua_type(L, index);
    if (type == LUA_TFUNCTION && lua_iscfunction(L, index)) {
        if (is_stateful_iterator(L, index)) {
            record_error(
                f,
                "iterator '%.64s' would keep state between commands; create it inside the command",
                name);
        }
    } else if (type == LUA_TFUNCTION || type == LUA_TTABLE) {
        lua_pushvalue(L, index);
        lua_rawseti(L, f->pending, ++f->pending_count);
    }
}

/* Freezes a table, and queues its keys and values. */
static void freeze_elements(struct freeze_context *f, int index)
{
    lua_State *L = f->L;
    if (is_frozen(L, index)) {
        return;
    }
    machine_freeze_table(L, index, constant_message);
    machine_contents_push(L, index);
    lua_pushnil(L);
    while (lua_next(L, -2)) {
        int value = lua_gettop(L);
        add_value(f, value,
                  lua_type(L, value - 1) == LUA_TSTRING ? lua_tostring(L, value - 1) : "?");
        add_value(f, value - 1, "?");
        lua_pop(L, 1);
    }
    lua_pop(L, 1);
}

/* Records an error if the function assigns to one of its upvalues. Errors: VERSION. */
static enum err check_bytecode(struct freeze_context *f, int index)
{
    lua_State *L = f->L;
    struct machine_bytecode found;
    enum err e = machine_bytecode_analyze(L, index, &found);
    f->has_variable_cost = f->has_variable_cost || found.has_variable_cost;
    if (e != ERR_OK || found.assigned_upvalue == 0) {
        return e;
    }
    lua_Debug info;
    lua_pushvalue(L, index);
    lua_getinfo(L, ">S", &info);
    record_error(f,
                 "%s:%d: function assigns to '%s', a variable that outlives the command; store "
                 "persistent data in st",
                 info.short_src, info.linedefined,
                 lua_getupvalue(L, index, found.assigned_upvalue));
    lua_pop(L, 1);
    return ERR_OK;
}

/* Queues the upvalues of a function that has not been visited, and checks its bytecode. */
static enum err freeze_upvalues(struct freeze_context *f, int index)
{
    lua_State *L = f->L;
    lua_pushvalue(L, index);
    bool known = lua_rawget(L, f->seen) != LUA_TNIL;
    lua_pop(L, 1);
    if (known) {
        return ERR_OK;
    }
    lua_pushvalue(L, index);
    lua_pushboolean(L, 1);
    lua_rawset(L, f->seen);
    const char *name;
    for (int i = 1; (name = lua_getupvalue(L, index, i)) != NULL; i++) {
        add_value(f, lua_gettop(L), name);
        lua_pop(L, 1);
    }
    return check_bytecode(f, index);
}

enum err machine_freeze(lua_State *L, int index, bool *has_variable_cost, struct errmsg *errmsg)
{
    luaL_checkstack(L, 24, NULL);
    index = lua_absindex(L, index);
    lua_newtable(L);
    lua_newtable(L);
    struct freeze_context f = {.L = L, .seen = lua_gettop(L) - 1, .pending = lua_gettop(L)};
    add_value(&f, index, "?");
    enum err e = ERR_OK;
    while (e == ERR_OK && f.pending_count > 0) {
        machine_charge(L, COST_PER_OBJECT);
        int type = lua_rawgeti(L, f.pending, f.pending_count);
        lua_pushnil(L);
        lua_rawseti(L, f.pending, f.pending_count--);
        if (type == LUA_TTABLE) {
            freeze_elements(&f, lua_gettop(L));
        } else {
            e = freeze_upvalues(&f, lua_gettop(L));
        }
        lua_settop(L, f.pending);
    }
    lua_settop(L, f.seen - 1);
    *has_variable_cost = f.has_variable_cost;
    if (e != ERR_OK) {
        return err_format(errmsg, e, "unsupported Lua bytecode format");
    }
    if (f.rejection.text[0] != 0) {
        return err_format(errmsg, ERR_INVALID, "%s", f.rejection.text);
    }
    return ERR_OK;
}
