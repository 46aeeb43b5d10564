#include "script/sandbox/ordered.h"

#include <lauxlib.h>
#include <stdlib.h>
#include <xxhash.h>

#include "lua/value.h"

struct ranked_key {
    struct value_key key;
    uint64_t rank; /* Hash of a string under a seed, or 0. */
};

/* The running function must have the options as its first upvalue. */
static const struct ordered_options *get_options(lua_State *L)
{
    return lua_touserdata(L, lua_upvalueindex(1));
}

/* Returns false if the key at index has no defined order. */
static bool read_key(lua_State *L, int index, uint64_t seed, struct ranked_key *out)
{
    if (!value_key_get(L, index, &out->key)) {
        return false;
    }
    out->rank = 0;
    if (seed != 0 && out->key.kind == VALUE_KEY_STRING) {
        out->rank = XXH3_64bits_withSeed(out->key.string.data, out->key.string.size, seed);
    }
    return true;
}

static int compare(const void *left, const void *right)
{
    const struct ranked_key *a = left, *b = right;
    if (a->rank != b->rank) {
        return a->rank < b->rank ? -1 : 1;
    }
    return value_key_compare(&a->key, &b->key);
}

/* Reports that the order of an iteration may depend on addresses. */
static void note_unordered_keys(lua_State *L)
{
    const struct ordered_options *options = get_options(L);
    if (options->on_unordered != NULL) {
        options->on_unordered(L);
    }
}

/* Replaces the list of keys on top of the stack with a sorted one. Stack: [-1, +1]. */
static void sort_keys(lua_State *L, lua_Integer count)
{
    int unsorted = lua_gettop(L); /* keeps the borrowed strings alive */
    const uint64_t seed = get_options(L)->seed;
    struct ranked_key *keys = lua_newuserdatauv(L, (size_t)count * sizeof *keys, 0);
    lua_createtable(L, (int)count, 0);
    /* Keys without a defined order fill the result from its end. */
    lua_Integer ordered = 0, last = count;
    for (lua_Integer i = count; i >= 1; i--) {
        lua_rawgeti(L, unsorted, i);
        if (read_key(L, -1, seed, &keys[ordered])) {
            ordered++;
            lua_pop(L, 1);
        } else {
            lua_rawseti(L, -2, last--);
        }
    }
    /* A single key without a defined order is simply the last. */
    if (count - ordered > 1) {
        note_unordered_keys(L);
    }
    qsort(keys, (size_t)ordered, sizeof *keys, compare);
    for (lua_Integer i = 0; i < ordered; i++) {
        value_key_push(L, &keys[i].key);
        lua_rawseti(L, -2, i + 1);
    }
    lua_replace(L, unsorted);
    lua_settop(L, unsorted);
}

/* Pushes the sorted keys of the table at index 1 and returns their count. Stack: [-0, +1]. */
static lua_Integer push_keys(lua_State *L)
{
    lua_Integer count = 0;
    lua_newtable(L);
    lua_pushnil(L);
    while (lua_next(L, 1) != 0) {
        lua_copy(L, -2, -1); /* replaces the value with the key */
        lua_rawseti(L, -3, ++count);
    }
    if (count > 1) {
        sort_keys(L, count);
    }
    return count;
}

/* The iterator of pairs. Upvalues: table, keys, position. Skips keys removed during iteration. */
static int iterate(lua_State *L)
{
    lua_Integer i = lua_tointeger(L, lua_upvalueindex(3));
    for (;;) {
        i++;
        if (lua_rawgeti(L, lua_upvalueindex(2), i) == LUA_TNIL) {
            return 1;
        }
        lua_pushvalue(L, -1);
        if (lua_rawget(L, lua_upvalueindex(1)) != LUA_TNIL) {
            break;
        }
        lua_settop(L, 0);
    }
    lua_pushinteger(L, i);
    lua_replace(L, lua_upvalueindex(3));
    return 2;
}

/* Continuation for a __pairs metamethod that has yielded. */
static int pairs_done(lua_State *L, int status, lua_KContext ctx)
{
    (void)L;
    (void)status;
    (void)ctx;
    return 3;
}

static int ordered_pairs(lua_State *L)
{
    luaL_checkany(L, 1);
    if (luaL_getmetafield(L, 1, "__pairs") != LUA_TNIL) {
        lua_pushvalue(L, 1);
        lua_callk(L, 1, 3, 0, pairs_done);
        return 3;
    }
    luaL_checktype(L, 1, LUA_TTABLE);
    lua_settop(L, 1);
    push_keys(L);
    lua_pushvalue(L, 1);
    lua_insert(L, -2);
    lua_pushinteger(L, 0);
    lua_pushcclosure(L, iterate, 3);
    lua_pushvalue(L, 1);
    lua_pushnil(L);
    return 3;
}

/* Finds the least ordered key above `after`, which may be NULL, in the table at index 1. Stack:
 * [-0, +0]. */
static bool find_successor(lua_State *L, const struct ranked_key *after, struct ranked_key *out)
{
    const uint64_t seed = get_options(L)->seed;
    bool found = false;
    for (lua_pushnil(L); lua_next(L, 1) != 0; lua_pop(L, 1)) {
        struct ranked_key key;
        if (read_key(L, -2, seed, &key) && (after == NULL || compare(&key, after) > 0) &&
            (!found || compare(&key, out) < 0)) {
            *out = key;
            found = true;
        }
    }
    return found;
}

/* next(t, k): scans the table on every call, so loops should use pairs. As in standard Lua, the
 * loop may have removed k. */
static int ordered_next(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TTABLE);
    lua_settop(L, 2);
    value_check_stand_in(L, 1);
    value_resolve_stand_in(L, 1);
    struct ranked_key previous, key = {0};
    bool is_first = lua_isnil(L, 2);
    if (is_first || read_key(L, 2, get_options(L)->seed, &previous)) {
        if (find_successor(L, is_first ? NULL : &previous, &key)) {
            value_key_push(L, &key.key);
            lua_pushvalue(L, -1);
            lua_rawget(L, 1);
            return 2;
        }
        lua_pushnil(L); /* No ordered key is left. */
    }
    /* The key on top of the stack is k if k has no defined order, and otherwise nil. The search for
     * the next such key continues from there, in table order. */
    for (; lua_next(L, 1) != 0; lua_pop(L, 1)) {
        if (!value_key_get(L, -2, &key.key)) {
            note_unordered_keys(L);
            return 2;
        }
    }
    lua_pushnil(L);
    return 1;
}

int ordered_raw_next(lua_State *L)
{
    luaL_checktype(L, 1, LUA_TTABLE);
    lua_settop(L, 2);
    return lua_next(L, 1) != 0 ? 2 : 0;
}

void ordered_open(lua_State *L, struct ordered_options options)
{
    static const luaL_Reg functions[] = {
        {"pairs", ordered_pairs}, {"next", ordered_next}, {NULL, NULL}};
    lua_pushglobaltable(L);
    struct ordered_options *copy = lua_newuserdatauv(L, sizeof *copy, 0);
    *copy = options;
    luaL_setfuncs(L, functions, 1);
    lua_pop(L, 1);
}
