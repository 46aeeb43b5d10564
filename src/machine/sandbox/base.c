/* Base library, `mk` table and length operator for state machines. */
#include <lauxlib.h>
#include <lualib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "base/nearest.h"
#include "lua/value.h"
#include "machine/packed.h"
#include "machine/run.h"
#include "machine/sandbox/cost.h"
#include "machine/sandbox/freeze.h"
#include "machine/sandbox/opcode.h"
#include "machine/sandbox/sandbox.h"
#include "machine/sandbox/source.h"
#include "machine/st.h"
#include "wire/extent.h"

enum { COST_PER_LENGTH = 2, COST_PER_KEY = 4 };

/* ---- length -------------------------------------------------------------------------------- */

static bool has_element(lua_State *L, int table, lua_Integer i)
{
    bool has = lua_rawgeti(L, table, i) != LUA_TNIL;
    lua_pop(L, 1);
    return has;
}

/* Finds a table border deterministically by exponential and then binary search. For a sequence,
 * this is its length. Lua's length operator consults the array part size, which depends on
 * insertion order and the string hash seed. */
static lua_Integer find_border(lua_State *L, int table)
{
    lua_Integer low = 0;
    lua_Integer high = 1;
    while (has_element(L, table, high)) {
        low = high;
        if (high > LUA_MAXINTEGER / 2) {
            high = LUA_MAXINTEGER;
            break;
        }
        high *= 2;
    }
    while (high - low > 1) {
        lua_Integer middle = low + (high - low) / 2;
        if (has_element(L, table, middle)) {
            low = middle;
        } else {
            high = middle;
        }
    }
    return low;
}

lua_Integer machine_length(lua_State *L, int index)
{
    switch (lua_type(L, index)) {
    case LUA_TTABLE: {
        machine_charge(L, COST_PER_LENGTH);
        machine_contents_push(L, index);
        lua_Integer length = find_border(L, lua_gettop(L));
        lua_pop(L, 1);
        return length;
    }
    case LUA_TSTRING:
        return (lua_Integer)lua_rawlen(L, index);
    default:
        if (st_push_contents(L, index)) {
            lua_Integer length = machine_length(L, lua_gettop(L));
            lua_pop(L, 1);
            return length;
        }
        if (st_is_proxy(L, index)) {
            return st_length(L, index);
        }
        return luaL_error(L, "attempt to get length of a %s value", luaL_typename(L, index));
    }
}

/* _LEN ^ x */
static int length_operator(lua_State *L)
{
    lua_pushinteger(L, machine_length(L, 2));
    return 1;
}

/* -_LEN: returns "". This is the last operand of every concatenation (operands.h), so the others
 * are still unconverted in the caller's registers. A __concat metamethod cannot do this: Debian
 * 12's Lua uses freed memory if the stack moves during one. */
static int prepare_concatenation(lua_State *L)
{
    lua_Debug caller;
    lua_getstack(L, 1, &caller);
    const uint32_t concat = machine_cost_next_instruction(&caller);
    luaL_argcheck(L, opcode_of(concat) == OPCODE_CONCAT, 1, "not in a concatenation");
    /* The instruction joins B registers starting at A, and the last one receives this function's
     * result. lua_getlocal() numbers the registers from 1, so the others are A + 1 to A + B - 1. */
    size_t size_bytes = 0;
    for (int i = 1; i < operand_b(concat); i++) {
        lua_settop(L, 0);
        lua_getlocal(L, &caller, operand_a(concat) + i);
        int type = lua_type(L, 1);
        if (type == LUA_TSTRING) {
            size_bytes += lua_rawlen(L, 1);
        } else if (type == LUA_TNUMBER && !lua_isinteger(L, 1)) {
            machine_normalize_nan(L, 1);
            lua_setlocal(L, &caller, operand_a(concat) + i);
        }
    }
    machine_cost_charge_string(L, size_bytes);
    lua_pushliteral(L, "");
    return 1;
}

/* Pushes _LEN, which the rewritten source uses for `#` and `..` (source.h). */
static void push_length_operator(lua_State *L)
{
    static const char type;
    const void **object = lua_newuserdatauv(L, sizeof *object, 0);
    *object = &type; /* Every userdata needs a type tag; see st.h. */
    lua_newtable(L);
    lua_pushcfunction(L, length_operator);
    lua_setfield(L, -2, "__pow");
    lua_pushcfunction(L, prepare_concatenation);
    lua_setfield(L, -2, "__unm");
    lua_pushboolean(L, 0);
    lua_setfield(L, -2, "__metatable");
    lua_setmetatable(L, -2);
}

/* ---- pairs --------------------------------------------------------------------------------- */

static int compare_keys(const void *a, const void *b)
{
    return value_key_compare(a, b);
}

/* Upvalues: table, sorted keys, position. Keys added or removed during iteration are skipped. */
static int next_sorted(lua_State *L)
{
    lua_Integer done = lua_tointeger(L, lua_upvalueindex(3));
    for (;;) {
        done++;
        if (lua_rawgeti(L, lua_upvalueindex(2), done) == LUA_TNIL) {
            return 1;
        }
        lua_pushvalue(L, -1);
        if (lua_rawget(L, lua_upvalueindex(1)) != LUA_TNIL) {
            break;
        }
        lua_pop(L, 2);
    }
    lua_pushinteger(L, done);
    lua_replace(L, lua_upvalueindex(3));
    return 2;
}

/* Counts the keys, and raises an error if one cannot be sorted. Iteration order differs between
 * nodes, so the error names the highest such type instead of the first one found. */
static size_t count_elements(lua_State *L, int table)
{
    size_t count = 0;
    int rejected_type = LUA_TNONE;
    if (!meter_spend_table(&machine_current_run(L)->meter)) {
        st_raise_exhausted(L);
    }
    lua_pushnil(L);
    while (lua_next(L, table)) {
        lua_pop(L, 1);
        int type = lua_type(L, -1);
        if (type != LUA_TNUMBER && type != LUA_TSTRING && type > rejected_type) {
            rejected_type = type;
        }
        count++;
    }
    if (rejected_type != LUA_TNONE) {
        luaL_error(L, "pairs requires number or string keys, got %s",
                   lua_typename(L, rejected_type));
    }
    return count;
}

void machine_sorted_keys_push(lua_State *L, int table)
{
    size_t count = count_elements(L, table);
    machine_charge(L, COST_PER_KEY * count);
    /* Use a userdata so that an error below cannot leak the array. */
    struct value_key *keys = lua_newuserdatauv(L, (count + 1) * sizeof *keys, 0);
    bool sorted = true;
    size_t string_bytes = 0;
    size_t i = 0;
    lua_pushnil(L);
    while (lua_next(L, table)) {
        lua_pop(L, 1);
        bool is_key = value_key_get(L, -1, &keys[i]);
        ASSERT(is_key); /* checked by count_elements() */
        if (keys[i].kind == VALUE_KEY_STRING) {
            string_bytes += keys[i].string.size;
        }
        sorted = sorted && (i == 0 || value_key_compare(&keys[i - 1], &keys[i]) < 0);
        i++;
    }
    /* Always charge for sorting, because the initial order differs between nodes. Each key is
     * involved in about log2(count) comparisons. */
    unsigned levels = count > 0 ? 64 - (unsigned)__builtin_clzll(count) : 0;
    machine_charge(L, (count + string_bytes / MACHINE_BYTES_PER_UNIT) * levels);
    if (!sorted) {
        qsort(keys, count, sizeof *keys, compare_keys);
    }
    lua_createtable(L, (int)count, 0);
    for (i = 0; i < count; i++) {
        value_key_push(L, &keys[i]);
        lua_rawseti(L, -2, (lua_Integer)i + 1);
    }
    lua_remove(L, -2);
}

static int base_pairs(lua_State *L)
{
    if (st_is_proxy(L, 1)) {
        return st_pairs(L);
    }
    luaL_checktype(L, 1, LUA_TTABLE);
    lua_settop(L, 1);
    machine_contents_push(L, 1);
    lua_pushvalue(L, -1);
    machine_sorted_keys_push(L, lua_gettop(L) - 1);
    lua_remove(L, -2);
    lua_pushinteger(L, 0);
    lua_pushcclosure(L, next_sorted, 3);
    lua_pushvalue(L, 1);
    lua_pushnil(L);
    return 3;
}

/* ---- errors -------------------------------------------------------------------------------- */

/* Returns true for limit errors, which scripts cannot catch. */
static bool is_fatal_error(lua_State *L)
{
    struct machine_run *run = machine_current_run(L);
    return run->meter.exhausted || run->out_of_memory || run->is_inconsistent;
}

/* Returns the results of pcall or xpcall, or raises an error that must not be caught. The stack
 * holds true, followed by the function's results or its error. */
static int finish_call(lua_State *L, int status)
{
    struct machine_run *run = machine_current_run(L);
    if (machine_is_memory_error(run->machines, status) && !run->meter.exhausted) {
        run->out_of_memory = true;
    }
    if (is_fatal_error(L)) {
        return lua_error(L);
    }
    if (status == LUA_OK) {
        return lua_gettop(L);
    }
    run->is_rejecting = false;
    machine_charge(L, run->error_units);
    lua_pushboolean(L, 0);
    lua_insert(L, -2);
    return 2;
}

/* Marks the error as a deliberate rejection, and lets the original function raise it. Upvalue: the
 * original error or assert. */
static int base_error(lua_State *L)
{
    machine_current_run(L)->is_rejecting = true;
    return lua_tocfunction(L, lua_upvalueindex(1))(L);
}

/* Upvalue: the original function. */
static int base_assert(lua_State *L)
{
    return lua_toboolean(L, 1) ? lua_gettop(L) : base_error(L);
}

static int base_pcall(lua_State *L)
{
    luaL_checkany(L, 1);
    lua_pushboolean(L, 1);
    lua_insert(L, 1);
    return finish_call(L, lua_pcall(L, lua_gettop(L) - 2, LUA_MULTRET, 0));
}

/* Upvalue: the script's handler. */
static int handle_error(lua_State *L)
{
    /* An error in the handler calls the handler again without passing through finish_call(), so it
     * must be charged here. */
    struct machine_run *run = machine_current_run(L);
    meter_spend(&run->meter, run->error_units);
    if (!is_fatal_error(L)) {
        lua_pushvalue(L, lua_upvalueindex(1));
        lua_insert(L, 1);
        lua_call(L, 1, 1);
    }
    return 1;
}

static int base_xpcall(lua_State *L)
{
    luaL_checktype(L, 2, LUA_TFUNCTION);
    int arguments = lua_gettop(L) - 2;
    lua_pushvalue(L, 2);
    lua_pushcclosure(L, handle_error, 1);
    lua_pushvalue(L, 1); /* f, script's handler, arguments..., handler, f */
    lua_replace(L, 2);
    lua_replace(L, 1); /* handler, f, arguments... */
    int status = lua_pcall(L, arguments, LUA_MULTRET, 1);
    lua_pushboolean(L, 1);
    lua_replace(L, 1);
    return finish_call(L, status);
}

/* ---- other functions ------------------------------------------------------------------------- */

static int base_tostring(lua_State *L)
{
    luaL_checkany(L, 1);
    if (value_is_null(L, 1)) {
        lua_pushliteral(L, "null");
        return 1;
    }
    int type = lua_type(L, 1);
    if (type != LUA_TNIL && type != LUA_TBOOLEAN && type != LUA_TNUMBER && type != LUA_TSTRING) {
        return luaL_error(L, "cannot convert %s to a string deterministically",
                          st_is_proxy(L, 1) ? "st table" : luaL_typename(L, 1));
    }
    machine_charge(L, type == LUA_TNUMBER ? MACHINE_COST_NUMBER_TO_STRING : 1);
    machine_normalize_nan(L, 1);
    luaL_tolstring(L, 1, NULL);
    return 1;
}

/* Upvalue: the original function. */
static int base_tonumber(lua_State *L)
{
    if (lua_type(L, 1) == LUA_TSTRING) {
        machine_charge_bytes(L, lua_rawlen(L, 1));
    }
    return lua_tocfunction(L, lua_upvalueindex(1))(L);
}

static int base_type(lua_State *L)
{
    luaL_checkany(L, 1);
    lua_pushstring(L, st_is_proxy(L, 1) ? "table" : luaL_typename(L, 1));
    return 1;
}

/* range(t, from?, to?): iterates over the elements with from <= key < to. */
static int mk_range(lua_State *L)
{
    return st_range(L);
}

/* Pushes a buffer containing the argument as MessagePack. [-0, +1, e] */
static struct buffer *push_encoded(lua_State *L)
{
    luaL_checkany(L, 1);
    lua_settop(L, 1);
    struct errmsg errmsg = {.text = ""};
    struct buffer *out = value_buffer_push(L);
    struct value_writer w = {
        .L = L,
        .out = out,
        .end_bytes_max = VALUE_BYTES_MAX,
        .errmsg = &errmsg,
        .meter = &machine_current_run(L)->meter,
        .userdata = st_write,
    };
    if (value_write(&w, 1) != ERR_OK) {
        buffer_close(out);
        luaL_error(L, "%s", errmsg.text);
    }
    return out;
}

/* size(value): returns the MessagePack size in bytes. */
static int mk_size(lua_State *L)
{
    struct buffer *encoded = push_encoded(L);
    lua_pushinteger(L, (lua_Integer)encoded->size);
    buffer_close(encoded);
    return 1;
}

/* copy(value): returns a deep copy that is unaffected by later writes to st. */
static int mk_copy(lua_State *L)
{
    enum { LARGE_BYTES = 4096 };
    if (!lua_istable(L, 1) && !st_is_proxy(L, 1)) {
        lua_settop(L, 1);
        return 1;
    }
    struct buffer *encoded = push_encoded(L);
    struct value_limits limits = machine_argument_limits(machine_current_run(L));
    struct reader r = reader_of(buffer_bytes(encoded));
    size_t memory_bytes = 0;
    machine_charge_bytes(L, encoded->size);
    if (encoded->size > LARGE_BYTES) { /* Most copies are only returned or stored: decode lazily. */
        struct extent table = read_extent(&r);
        machine_charge(L, table.values);
        value_push_packed(L, table.bytes, table.levels);
        buffer_close(encoded);
        return 1;
    }
    enum err e = value_read(L, &r, &limits, &memory_bytes);
    buffer_close(encoded);
    if (e != ERR_OK) {
        return luaL_error(L,
                          "copy exceeds the memory limit or has too many colliding numeric keys");
    }
    return 1;
}

/* array(t?) */
static int mk_array(lua_State *L)
{
    machine_unpack(L, 1);
    return value_array(L);
}

enum { WORDS_MAX = 16, WORD_BYTES_MAX = 32 };

/* A parsed list of space-separated words. It only provides a suggestion for an error message, so it
 * may omit or shorten words. */
struct words {
    char text[WORDS_MAX][WORD_BYTES_MAX];
    const char *at[WORDS_MAX];
    size_t count;
};

/* Finds the next word of a space-separated list and advances past it. Returns false at the end. */
static bool next_word(const char **list, struct bytes *out)
{
    const char *start = *list;
    while (*start == ' ') {
        start++;
    }
    *list = strchrnul(start, ' ');
    *out = bytes_of(start, (size_t)(*list - start));
    return out->size > 0;
}

static void split_words(const char *list, struct words *out)
{
    struct bytes word;
    out->count = 0;
    while (out->count < WORDS_MAX && next_word(&list, &word)) {
        snprintf(out->text[out->count], WORD_BYTES_MAX, "%.*s", (int)word.size,
                 (const char *)word.data);
        out->at[out->count] = out->text[out->count];
        out->count++;
    }
}

static bool is_known(const struct value_key *key, const char *list)
{
    struct bytes word;
    while (next_word(&list, &word)) {
        if (key->kind == VALUE_KEY_STRING && bytes_equal(key->string, word)) {
            return true;
        }
    }
    return false;
}

/* Raises the error of mk.only for a key that is not in the list. */
static int reject_argument(lua_State *L, const struct value_key *key, const char *list)
{
    struct words words;
    split_words(list, &words);
    value_key_push(L, key);
    const char *name = lua_tostring(L, -1);
    const char *suggestion = nearest_name(name, words.at, words.count);
    /* Lua builds the message from pieces that depend on its release, and the allocator charges for
     * the pieces that reach MACHINE_COST_MESSAGE_BYTES. Shortening the name keeps all but the last
     * piece below that size. */
    name = lua_pushlstring(L, name, strnlen(name, 2 * WORD_BYTES_MAX));
    lua_createtable(L, 0, 2);
    lua_pushliteral(L, "rejected");
    lua_setfield(L, -2, "code");
    if (suggestion != NULL) {
        lua_pushfstring(L, "unknown argument '%s'; did you mean '%s'?", name, suggestion);
    } else if (words.count > 0) {
        lua_pushfstring(L, "unknown argument '%s'; expected: %s", name, list);
    } else {
        lua_pushfstring(L, "unknown argument '%s'; no arguments are accepted", name);
    }
    lua_setfield(L, -2, "message");
    machine_current_run(L)->is_rejecting = true;
    return lua_error(L);
}

/* only(args, "key value"): rejects unlisted keys, so that a misspelled condition is not silently
 * ignored. Reports the smallest such key, because iteration order differs between nodes. */
static int mk_only(lua_State *L)
{
    machine_normalize_nan(L, 2);
    const char *list = luaL_checkstring(L, 2);
    struct value_key key, unknown = {0};
    bool found = false;
    if (lua_type(L, 1) != LUA_TTABLE) {
        machine_current_run(L)->is_rejecting = true;
        return luaL_error(L, "arguments must be a table, got %s",
                          value_is_null(L, 1) ? "nil" : luaL_typename(L, 1));
    }
    lua_settop(L, 2);
    machine_unpack(L, 1);
    machine_contents_push(L, 1);
    lua_pushnil(L);
    while (lua_next(L, 3)) {
        lua_pop(L, 1);
        machine_charge(L, 1);
        if (value_key_get(L, -1, &key) && !is_known(&key, list) &&
            (!found || value_key_compare(&key, &unknown) < 0)) {
            unknown = key;
            found = true;
        }
    }
    return found ? reject_argument(L, &unknown, list) : 0;
}

static void push_mk(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"array", mk_array}, {"copy", mk_copy}, {"only", mk_only},
        {"range", mk_range}, {"size", mk_size}, {NULL, NULL},
    };
    luaL_newlib(L, functions);
    value_push_null(L);
    lua_setfield(L, -2, "null");
    machine_freeze_table(L, -1, "mk is read-only");
}

void machine_base_push(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"pairs", base_pairs},       {"pcall", base_pcall}, {"xpcall", base_xpcall},
        {"tostring", base_tostring}, {"type", base_type},   {NULL, NULL},
    };
    static const char *const stock[] = {"assert", "error", "ipairs", "select"};
    static const luaL_Reg rejecting[] = {{"assert", base_assert}, {"error", base_error}};

    luaL_newlib(L, functions);
    luaL_requiref(L, LUA_GNAME, luaopen_base, 0);
    /* The new table is at -2 and Lua's library at -1. The wrappers must also replace the functions
     * in the latter, where Lua looks up the name for the message of a bad argument. The second loop
     * copies them from there. */
    for (size_t i = 0; i < sizeof rejecting / sizeof *rejecting; i++) {
        lua_getfield(L, -1, rejecting[i].name);
        lua_pushcclosure(L, rejecting[i].func, 1);
        lua_setfield(L, -2, rejecting[i].name);
    }
    for (size_t i = 0; i < sizeof stock / sizeof *stock; i++) {
        lua_getfield(L, -1, stock[i]);
        lua_setfield(L, -3, stock[i]);
    }
    lua_getfield(L, -1, "tonumber");
    lua_pushcclosure(L, base_tonumber, 1);
    lua_setfield(L, -3, "tonumber");
    lua_pop(L, 1);
    push_mk(L);
    lua_setfield(L, -2, "mk");
    push_length_operator(L);
    lua_setfield(L, -2, MACHINE_LENGTH_NAME);
}
