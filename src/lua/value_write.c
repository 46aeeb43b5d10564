/* The encoding half of value.h. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/json_text.h"
#include "lua/value.h"
#include "wire/writer.h"

/* A table entry whose key and value are on the Lua stack. */
struct pair {
    struct value_key key;
    int value_slot;
};

enum {
    PAIRS_INLINE = 16, /* Maps up to this size are sorted on the C stack, by insertion. */
    STACK_SLOTS = 8,   /* Free Lua stack slots that suffice for one level of a value. */
};

static int compare_pairs(const void *a, const void *b)
{
    return value_key_compare(&((const struct pair *)a)->key, &((const struct pair *)b)->key);
}

static void sort_pairs(struct pair *pairs, size_t count)
{
    if (count > PAIRS_INLINE) {
        qsort(pairs, count, sizeof *pairs, compare_pairs);
        return;
    }
    for (size_t i = 1; i < count; i++) {
        struct pair moving = pairs[i];
        size_t hole = i;
        while (hole > 0 && value_key_compare(&moving.key, &pairs[hole - 1].key) < 0) {
            pairs[hole] = pairs[hole - 1];
            hole--;
        }
        pairs[hole] = moving;
    }
}

/* Prepends ".key" or "[1]" to the error path. */
static void prepend_path(struct value_writer *w, const struct value_key *key)
{
    char step[64];
    switch (key->kind) {
    case VALUE_KEY_INTEGER:
        snprintf(step, sizeof step, "[%lld]", (long long)key->integer);
        break;
    case VALUE_KEY_FLOAT:
        snprintf(step, sizeof step, "[%.14g]", key->number);
        break;
    case VALUE_KEY_STRING:
        snprintf(step, sizeof step, ".%.*s", (int)(key->string.size > 40 ? 40 : key->string.size),
                 (const char *)key->string.data);
        break;
    }
    char rest[sizeof w->where];
    memcpy(rest, w->where, sizeof rest);
    snprintf(w->where, sizeof w->where, "%.60s%.96s", step, rest);
}

static enum err reject(struct value_writer *w, const char *what)
{
    w->where[0] = 0;
    return err_format(w->errmsg, ERR_INVALID, "%s", what);
}

enum { UNITS_PER_VALUE = 4, UNITS_PER_PAIR = 8, BYTES_PER_UNIT = 16 };

static enum err spend(struct value_writer *w, uint64_t units)
{
    if (w->meter == NULL || meter_spend(w->meter, units)) {
        return ERR_OK;
    }
    w->where[0] = 0;
    return err_format(w->errmsg, ERR_TIMEOUT, "command exceeded the instruction limit");
}

static enum err check_size(struct value_writer *w, size_t more_bytes)
{
    if (w->out->size > w->end_bytes_max || more_bytes > w->end_bytes_max - w->out->size) {
        w->where[0] = 0;
        return err_format(w->errmsg, ERR_TOO_LARGE, "the value is too large");
    }
    return ERR_OK;
}

/* Returns n if the keys are exactly 1..n, otherwise 0. */
static uint32_t array_length(lua_State *L, int table)
{
    lua_Unsigned length = lua_rawlen(L, table);
    if (length == 0 || length > UINT32_MAX) {
        return 0;
    }
    /* Check for n distinct integers within 1..n. */
    lua_Unsigned count = 0;
    lua_pushnil(L);
    while (lua_next(L, table)) {
        lua_pop(L, 1);
        /* For a key below 1, the unsigned subtraction yields a number above any length. */
        if (!lua_isinteger(L, -1) || (lua_Unsigned)lua_tointeger(L, -1) - 1 >= length) {
            lua_pop(L, 1);
            return 0;
        }
        count++;
    }
    return count == length ? (uint32_t)length : 0;
}

static enum err write_elements(struct value_writer *w, int table, uint32_t count)
{
    lua_State *L = w->L;
    write_array(w->out, count);
    for (uint32_t i = 1; i <= count; i++) {
        lua_rawgeti(L, table, i);
        enum err e = value_write(w, -1);
        lua_pop(L, 1);
        if (e != ERR_OK) {
            prepend_path(w, &(struct value_key){.kind = VALUE_KEY_INTEGER, .integer = i});
            return e;
        }
    }
    return ERR_OK;
}

/* Pushes all keys and values, sets *count_out, and charges for sorting them. Traversal order
 * differs between nodes, so the error must not depend on it. All keys are therefore checked, and
 * the invalid type with the highest number is reported. */
static enum err push_pairs(struct value_writer *w, int table, size_t *count_out)
{
    lua_State *L = w->L;
    size_t count = 0;
    size_t count_max = w->has_unlimited_maps ? SIZE_MAX : VALUE_MAP_ENTRIES_MAX;
    int rejected_type = LUA_TNONE;
    lua_pushnil(L);
    while (lua_next(L, table)) {
        int key_type = lua_type(L, -2);
        if (key_type != LUA_TSTRING && key_type != LUA_TNUMBER && key_type > rejected_type) {
            rejected_type = key_type;
        }
        count++;
        if (count > count_max || rejected_type != LUA_TNONE) {
            lua_pop(L, 1);
            continue;
        }
        if (!lua_checkstack(L, STACK_SLOTS)) {
            return err_format(w->errmsg, ERR_TOO_LARGE, "nested tables are too large");
        }
        lua_pushvalue(L, -2); /* lua_next() consumes this copy of the key, and the pair stays. */
    }
    if (rejected_type != LUA_TNONE) {
        char what[96];
        snprintf(what, sizeof what, "invalid key of type %s: keys must be numbers or strings",
                 lua_typename(L, rejected_type));
        return reject(w, what);
    }
    if (count > count_max) {
        return err_format(w->errmsg, ERR_TOO_LARGE, "the table has more than %d entries",
                          (int)VALUE_MAP_ENTRIES_MAX);
    }
    enum { SMALL_MAP_KEYS = 256 };
    *count_out = count;
    const uint32_t sort_units = count > SMALL_MAP_KEYS ? w->sort_units : 0;
    return spend(w, count * (UNITS_PER_PAIR + sort_units));
}

/* Writes the pairs that push_pairs() has left above stack index base. `pairs` is scratch space for
 * count elements. */
static enum err write_sorted(struct value_writer *w, struct pair *pairs, size_t count, int base)
{
    for (size_t i = 0; i < count; i++) {
        int slot = base + 1 + 2 * (int)i;
        bool is_key = value_key_get(w->L, slot, &pairs[i].key);
        ASSERT(is_key); /* push_pairs() checked the type, and table keys cannot be NaN. */
        pairs[i].value_slot = slot + 1;
    }
    sort_pairs(pairs, count);
    write_map(w->out, (uint32_t)count);
    for (size_t i = 0; i < count; i++) {
        enum err e = check_size(w, pairs[i].key.kind == VALUE_KEY_STRING ? pairs[i].key.string.size
                                                                         : sizeof(double));
        if (e == ERR_OK) {
            value_key_write(w->out, &pairs[i].key);
            e = value_write(w, pairs[i].value_slot);
        }
        if (e != ERR_OK) {
            prepend_path(w, &pairs[i].key);
            return e;
        }
    }
    return ERR_OK;
}

static enum err write_pairs(struct value_writer *w, int table)
{
    lua_State *L = w->L;
    int base = lua_gettop(L);
    size_t count = 0;
    enum err e = push_pairs(w, table, &count);
    if (e == ERR_OK && count == 0 && value_is_array(L, table)) {
        write_array(w->out, 0);
    } else if (e == ERR_OK && count <= PAIRS_INLINE) {
        struct pair pairs[PAIRS_INLINE];
        e = write_sorted(w, pairs, count, base);
    } else if (e == ERR_OK) {
        struct pair *pairs = alloc_resize(NULL, count, sizeof *pairs);
        e = write_sorted(w, pairs, count, base);
        free(pairs);
    }
    lua_settop(L, base);
    return e;
}

/* Writes the packed userdata on top of the stack: a depth byte followed by MessagePack. */
static enum err write_packed(struct value_writer *w)
{
    const uint8_t *packed = lua_touserdata(w->L, -1);
    struct bytes bytes = bytes_of(packed + 1, lua_rawlen(w->L, -1) - 1);
    if (w->depth + packed[0] > VALUE_DEPTH_MAX) {
        return reject(w, "a table is nested too deeply or contains itself");
    }
    enum err e = check_size(w, bytes.size);
    if (e == ERR_OK) {
        e = spend(w, bytes.size / BYTES_PER_UNIT);
    }
    if (e == ERR_OK) {
        write_raw(w->out, bytes);
    }
    return e;
}

static enum err write_table(struct value_writer *w, int table)
{
    lua_State *L = w->L;
    if (w->depth == VALUE_DEPTH_MAX) {
        return reject(w, "a table is nested too deeply or contains itself");
    }
    if (!lua_checkstack(L, STACK_SLOTS)) {
        return err_format(w->errmsg, ERR_TOO_LARGE, "nested tables are too large");
    }
    int top = lua_gettop(L);
    bool has_metatable = lua_getmetatable(L, table);
    /* A frozen table is an empty stand-in, and its metatable refers to the real contents. */
    if (has_metatable && lua_rawgetp(L, -1, &value_contents_key) == LUA_TTABLE) {
        table = lua_gettop(L);
        if (lua_getfield(L, -2, "encoding_error") == LUA_TSTRING) {
            const enum err e = reject(w, lua_tostring(L, -1));
            lua_settop(L, top);
            return e;
        }
    } else if (w->table != NULL) {
        enum err e = w->table(w, table, w->ctx);
        if (e != ERR_OK) {
            lua_settop(L, top);
            return e;
        }
    }
    if (has_metatable && lua_rawgetp(L, table, &value_packed_key) == LUA_TUSERDATA) {
        enum err e = write_packed(w);
        lua_settop(L, top);
        return e;
    }
    if (w->meter != NULL && !meter_spend_table(w->meter)) {
        lua_settop(L, top);
        return spend(w, 0); /* The meter is exhausted, so this reports the error. */
    }
    w->depth++;
    uint32_t length = array_length(L, table);
    enum err e = length > 0 ? write_elements(w, table, length) : write_pairs(w, table);
    lua_settop(L, top);
    w->depth--;
    return e;
}

static enum err write_number(struct value_writer *w, int index)
{
    if (lua_isinteger(w->L, index)) {
        write_i64(w->out, lua_tointeger(w->L, index));
        return ERR_OK;
    }
    double number = lua_tonumber(w->L, index);
    /* Canonicalize NaN, whose sign and payload vary between CPUs. */
    write_f64(w->out, number == number ? number : __builtin_nan(""));
    return ERR_OK;
}

enum err value_write(struct value_writer *w, int index)
{
    lua_State *L = w->L;
    index = lua_absindex(L, index);
    int type = lua_type(L, index);
    size_t size = 0;
    const char *text = type == LUA_TSTRING ? lua_tolstring(L, index, &size) : NULL;
    enum err e = check_size(w, size + 9); /* The longest header is 9 bytes. */
    if (e == ERR_OK) {
        e = spend(w, UNITS_PER_VALUE + size / BYTES_PER_UNIT);
    }
    if (e != ERR_OK) {
        return e;
    }
    switch (type) {
    case LUA_TNIL:
        write_nil(w->out);
        return ERR_OK;
    case LUA_TBOOLEAN:
        write_bool(w->out, lua_toboolean(L, index));
        return ERR_OK;
    case LUA_TNUMBER:
        return write_number(w, index);
    case LUA_TSTRING: {
        struct bytes string = bytes_of(text, size);
        if (text_is_utf8(string)) {
            write_str(w->out, string);
        } else {
            write_bin(w->out, string);
        }
        return ERR_OK;
    }
    case LUA_TTABLE:
        return write_table(w, index);
    case LUA_TLIGHTUSERDATA:
        if (value_is_null(L, index)) {
            write_nil(w->out);
            return ERR_OK;
        }
        break;
    case LUA_TUSERDATA:
        if (w->userdata != NULL) {
            return w->userdata(w, index, w->ctx);
        }
        break;
    default:
        break;
    }
    char what[64];
    snprintf(what, sizeof what, "cannot encode a %s", lua_typename(L, type));
    return reject(w, what);
}

static enum err encode_with(struct value_writer w, int index, struct errmsg *errmsg)
{
    struct errmsg reason = {.text = ""};
    size_t start = w.out->size;
    w.errmsg = &reason;
    if (!lua_checkstack(w.L, STACK_SLOTS)) {
        return err_format(errmsg, ERR_IO, "the Lua stack cannot grow");
    }
    enum err e = value_write(&w, index);
    if (e != ERR_OK) {
        w.out->size = start;
        return w.where[0] == 0 ? err_format(errmsg, e, "%s", reason.text)
                               : err_format(errmsg, e, "%s (at %s)", reason.text, w.where);
    }
    return ERR_OK;
}

enum err value_encode(lua_State *L, int index, size_t bytes_max, struct buffer *out,
                      struct errmsg *errmsg)
{
    size_t end = bytes_max > SIZE_MAX - out->size ? SIZE_MAX : out->size + bytes_max;
    return encode_with((struct value_writer){.L = L, .out = out, .end_bytes_max = end}, index,
                       errmsg);
}

enum err value_encode_large(lua_State *L, int index, size_t memory_bytes, struct buffer *out,
                            struct errmsg *errmsg)
{
    /* Every kind of value occupies at least two bytes of Lua memory per unit of its cost, so this
     * budget suffices for any value without shared parts. Without the meter, a few tables that
     * refer to each other many times could take seconds to fill the output. */
    struct meter meter = {.left = memory_bytes / 2};
    enum { SORT_UNITS = 24 };
    const struct value_writer w = {.L = L,
                                   .out = out,
                                   .end_bytes_max = memory_bytes,
                                   .meter = &meter,
                                   .sort_units = SORT_UNITS,
                                   .has_unlimited_maps = true};
    enum err e = encode_with(w, index, errmsg);
    return meter.exhausted ? err_format(errmsg, ERR_TOO_LARGE, "the value is too large") : e;
}
