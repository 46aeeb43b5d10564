/* Tracked tables: proxies that behave like ordinary Lua tables for the duration of a command.
 *
 * A stored table has at most one proxy, which its parent records in a table of *slots*. References
 * can therefore be compared and used as keys. The state is updated as follows:
 *
 * - A scalar is written immediately.
 * - An assigned table stays in the slot, so that later changes to it count, and st_flush() writes
 *   it at the end of the command. Until then the state holds a placeholder. The keys in the state
 *   are thus always current, and iteration and the length operator need not merge two sources.
 * - A table that has a proxy is *detached* before it is overwritten: its contents move to the Lua
 *   heap, and the proxy forwards all operations to them. The contents remain packed until they are
 *   used, so moving or discarding a record does not decode it.
 *
 * The state is a tree, so st_flush() rejects a command that leaves one table in two places.
 *
 * Nothing here may depend on the traversal order of a Lua table or on garbage collection, which
 * differ between nodes. Slots are strong references for that reason. */
#include <lauxlib.h>
#include <string.h>

#include "base/pair_map.h"
#include "machine/packed.h"
#include "machine/run.h"
#include "machine/sandbox/freeze.h"
#include "machine/sandbox/sandbox.h"
#include "machine/st_inline.h"
#include "machine/st_path.h"
#include "machine/st_proxy.h"
#include "wire/extent.h"
#include "wire/writer.h"

/* User values of a tracked table. Each is nil until it is needed. */
enum {
    SLOTS = 1,   /* key -> the proxy of a stored table, or an assigned table */
    CONTENTS,    /* detached tables: the elements, unless SLOTS overrides them */
    SORTED_KEYS, /* detached tables: the keys at the start of the latest iteration */
    USER_VALUES = SORTED_KEYS,
};

/* A lookup costs a little less than through a view, which offsets the larger proxies. */
enum { COST_PER_SLOT = 2, COST_PER_LOOKUP = 8 };

/* Registry key of the metatable. */
static const char metatable_key;
/* Registry key of the running command's assignments of tables. They form a list that alternates
 * between an attached table and a key. */
static const char assignments_key;

/* See push_slot_key(). */
enum { SMALL_KEY_MAX = 65536 };
static const char number_slots_key;

/* ---- slots ----------------------------------------------------------------------------------- */

/* Returns the proxy at index, or NULL for any other value. */
static const struct proxy *to_proxy(lua_State *L, int index)
{
    return st_is_proxy(L, index) ? lua_touserdata(L, index) : NULL;
}

static struct proxy *push_tracked(lua_State *L, struct st *st, struct bytes path)
{
    struct proxy *p = proxy_push(L, st, path, USER_VALUES);
    p->kind = PROXY_ATTACHED;
    lua_rawgetp(L, LUA_REGISTRYINDEX, &metatable_key);
    lua_setmetatable(L, -2);
    return p;
}

/* Lua hashes numbers without a seed, so a client could choose keys whose slots all collide. Except
 * for small integers, they are therefore converted to strings and kept in a nested table. Pushes
 * the key to use, and returns true if it belongs in that table. [-0, +1, m] */
static bool push_slot_key(lua_State *L, int index)
{
    struct value_key key;
    if (lua_type(L, index) != LUA_TNUMBER || !value_key_get(L, index, &key) ||
        (key.kind == VALUE_KEY_INTEGER && (uint64_t)key.integer <= SMALL_KEY_MAX)) {
        lua_pushvalue(L, index);
        return false;
    }
    char text[1 + sizeof key.integer] = {(char)key.kind};
    memcpy(text + 1, &key.integer, sizeof key.integer); /* or the bits of a float */
    lua_pushlstring(L, text, sizeof text);
    return true;
}

/* Pushes the occupant of a slot and returns true, or pushes nothing. `table` and `key` are absolute
 * indexes. [-0, +0|1, m] */
static bool push_slot(lua_State *L, int table, int key)
{
    const int top = lua_gettop(L);
    const int slot_key = top + 1;
    bool is_nested = push_slot_key(L, key);
    /* Each step pushes the table in which the next one looks. */
    bool exists = lua_getiuservalue(L, table, SLOTS) != LUA_TNIL;
    if (exists && is_nested) {
        exists = lua_rawgetp(L, -1, &number_slots_key) != LUA_TNIL;
    }
    if (exists) {
        lua_pushvalue(L, slot_key);
        exists = lua_rawget(L, -2) != LUA_TNIL;
    }
    if (!exists) {
        lua_settop(L, top);
        return false;
    }
    lua_replace(L, top + 1);
    lua_settop(L, top + 1);
    return true;
}

/* Pops a value into a slot. [-1, +0, m] */
static void set_slot(lua_State *L, int table, int key)
{
    const int value = lua_gettop(L);
    const int slot_key = value + 1;
    bool is_nested = push_slot_key(L, key);
    if (lua_getiuservalue(L, table, SLOTS) == LUA_TNIL) {
        lua_newtable(L);
        lua_pushvalue(L, -1);
        lua_setiuservalue(L, table, SLOTS);
    }
    if (is_nested && lua_rawgetp(L, -1, &number_slots_key) == LUA_TNIL) {
        lua_newtable(L);
        lua_pushvalue(L, -1);
        lua_rawsetp(L, -4, &number_slots_key); /* slots, nil, new table, new table */
    }
    lua_pushvalue(L, slot_key);
    lua_pushvalue(L, value);
    lua_rawset(L, -3);
    lua_settop(L, value - 1);
}

static bool has_slots(lua_State *L, int table)
{
    bool has = lua_getiuservalue(L, table, SLOTS) != LUA_TNIL;
    lua_pop(L, 1);
    return has;
}

/* Returns the path of parent[key], which is valid until the next access to the tree. */
static struct bytes child_path(const struct proxy *parent, const struct value_key *key)
{
    struct buffer *path = &parent->st->tree.path;
    buffer_clear(path);
    buffer_add_bytes(path, parent->place.path);
    st_path_add(path, key);
    return buffer_bytes(path);
}

/* Returns true if the value at index stands for the table that is stored at parent[key]. Any other
 * occupant of that slot was assigned by the command. */
static bool is_stored_at(lua_State *L, int index, const struct proxy *parent,
                         const struct value_key *key)
{
    const struct proxy *p = to_proxy(L, index);
    return p != NULL && p->kind == PROXY_ATTACHED &&
           bytes_equal(p->place.path, child_path(parent, key));
}

/* ---- detached tables ------------------------------------------------------------------------- */

/* Detaches the table at index, whose stored contents are `stored`, and the proxies below it. */
static void detach_from(lua_State *L, int index, struct bytes stored)
{
    struct proxy *p = lua_touserdata(L, index);
    luaL_checkstack(L, 8, NULL);
    struct reader r = reader_of(stored);
    struct extent extent = read_extent(&r);
    machine_charge(L, extent.values / ST_SCANNED_VALUES_PER_UNIT);
    value_push_packed(L, stored, extent.levels);
    lua_setiuservalue(L, index, CONTENTS);
    p->kind = PROXY_DETACHED;
    if (!has_slots(L, index)) {
        return;
    }
    int top = lua_gettop(L);
    struct st_elements elements = st_elements_of(stored);
    struct value_key key;
    struct bytes value;
    while (st_elements_next(&elements, &key, &value)) {
        machine_charge(L, COST_PER_SLOT);
        value_key_push(L, &key);
        if (push_slot(L, index, lua_gettop(L)) && is_stored_at(L, -1, p, &key)) {
            detach_from(L, lua_gettop(L), value);
        }
        lua_settop(L, top);
    }
}

/* Moves the contents of the attached table at index to the Lua heap. The command may never use
 * them, so the tracking budget pays for this. An error must end the command. [-0, +0, e] */
static void detach(lua_State *L, int index)
{
    const struct proxy *p = lua_touserdata(L, index);
    struct machine_run *run = machine_current_run(L);
    const uint64_t command_units = run->meter.left;
    run->meter.left = run->tracking_units;
    struct buffer *stored = value_buffer_push(L);
    /* An attached table exists and there is no size limit, so only the budget can run out. */
    if (st_tree_encode(&p->st->tree, p->place.path, SIZE_MAX, stored) != ERR_OK) {
        buffer_close(stored);
        st_raise_exhausted(L);
    }
    detach_from(L, index, buffer_bytes(stored));
    buffer_close(stored);
    lua_pop(L, 1);
    run->tracking_units = run->meter.left;
    run->meter.left = command_units;
}

bool st_push_contents(lua_State *L, int index)
{
    index = lua_absindex(L, index);
    const struct proxy *p = to_proxy(L, index);
    if (p == NULL || p->kind != PROXY_DETACHED) {
        return false;
    }
    lua_getiuservalue(L, index, CONTENTS);
    machine_unpack(L, -1);
    if (!has_slots(L, index)) {
        return true;
    }
    /* Move the occupants of the slots into the contents. Each slot has an element there, if only a
     * placeholder, so the loop finds all of them and adds no key. It is not charged, because it
     * runs once per table and unpacking has paid for each element. */
    const int contents = lua_gettop(L);
    const int key = contents + 1;
    luaL_checkstack(L, 8, NULL);
    lua_pushnil(L);
    while (lua_next(L, contents)) {
        lua_copy(L, key, -1); /* Replace the value with a copy of the key for lua_rawset(). */
        if (push_slot(L, index, key)) {
            lua_rawset(L, contents);
        }
        lua_settop(L, key);
    }
    lua_pushnil(L);
    lua_setiuservalue(L, index, SLOTS);
    return true;
}

void tracked_wrap(lua_State *L, int index)
{
    index = lua_absindex(L, index);
    push_tracked(L, NULL, bytes_of("", 0))->kind = PROXY_DETACHED;
    lua_pushvalue(L, index);
    lua_setiuservalue(L, -2, CONTENTS);
}

/* Returns the position of the first key within the bound, in the sorted list at index. */
static lua_Integer seek_key(lua_State *L, int keys, struct st_lower_bound from)
{
    if (from.key == NULL) {
        return 1;
    }
    lua_Integer low = 1;
    lua_Integer high = (lua_Integer)lua_rawlen(L, keys) + 1;
    while (low < high) {
        lua_Integer middle = low + (high - low) / 2;
        struct value_key key;
        lua_rawgeti(L, keys, middle);
        value_key_get(L, -1, &key);
        machine_charge_bytes(L, key.kind == VALUE_KEY_STRING ? key.string.size : 0);
        int order = value_key_compare(&key, from.key);
        lua_pop(L, 1);
        if (order < 0 || (order == 0 && !from.inclusive)) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

bool tracked_push_next(lua_State *L, struct st_lower_bound from)
{
    int top = lua_gettop(L);
    int contents = top + 1;
    int keys = top + 2;
    st_push_contents(L, 1);
    machine_contents_push(L, contents);
    lua_replace(L, contents);
    /* The first step of an iteration sorts the keys. A later step must do so if the table was
     * detached during the iteration. */
    bool is_first_step = from.key == NULL || from.inclusive;
    if (lua_getiuservalue(L, 1, SORTED_KEYS) == LUA_TNIL || is_first_step) {
        lua_pop(L, 1);
        machine_sorted_keys_push(L, contents);
        lua_pushvalue(L, keys);
        lua_setiuservalue(L, 1, SORTED_KEYS);
    }
    /* Skip the keys whose elements have been removed since the sort. */
    for (lua_Integer i = seek_key(L, keys, from); lua_rawgeti(L, keys, i) != LUA_TNIL; i++) {
        machine_charge(L, COST_PER_SLOT);
        lua_pushvalue(L, -1);
        if (lua_rawget(L, contents) != LUA_TNIL) {
            lua_rotate(L, contents, 2); /* key, value, contents, keys */
            lua_settop(L, top + 2);
            return true;
        }
        lua_pop(L, 2);
    }
    lua_settop(L, top);
    return false;
}

/* ---- reading and assigning ------------------------------------------------------------------- */

/* Pushes the value of a stored element that has no slot, from the attached table at index 1. For a
 * table, this creates the proxy and its slot. */
static void push_stored(lua_State *L, int key_index, const struct st_node *node)
{
    if (node->kind != ST_INLINE && node->kind != ST_EXPANDED) {
        proxy_push_leaf(L, node);
        return;
    }
    const struct proxy *parent = lua_touserdata(L, 1);
    struct value_key key;
    value_key_get(L, key_index, &key);
    struct proxy *p = push_tracked(L, parent->st, child_path(parent, &key));
    p->depth = parent->depth + 1;
    st_tree_remember_kind(&p->st->tree, &p->place, node->kind);
    lua_pushvalue(L, -1);
    set_slot(L, 1, key_index);
}

void tracked_push_element(lua_State *L, const struct st_node *node)
{
    int key_index = lua_gettop(L);
    if (!push_slot(L, 1, key_index)) {
        push_stored(L, key_index, node);
    }
}

static int tracked_index(lua_State *L)
{
    struct proxy *p = lua_touserdata(L, 1);
    machine_charge(L, COST_PER_SLOT);
    if (st_push_contents(L, 1)) {
        lua_pushvalue(L, 2);
        lua_gettable(L, -2);
        return 1;
    }
    if (push_slot(L, 1, 2)) {
        return 1;
    }
    machine_charge(L, COST_PER_LOOKUP);
    struct value_key key;
    if (!value_key_get(L, 2, &key)) {
        lua_pushnil(L);
        return 1;
    }
    struct st_node node = st_tree_get(&p->st->tree, &p->place, &key);
    machine_check_budget(L);
    push_stored(L, 2, &node);
    return 1;
}

/* Appends the table and key at indexes 1 and 2 to the list of assignments. */
static void record_assignment(lua_State *L, struct st *st)
{
    if (!st->has_unwritten) {
        lua_newtable(L);
        lua_rawsetp(L, LUA_REGISTRYINDEX, &assignments_key);
        st->has_unwritten = true;
    }
    lua_rawgetp(L, LUA_REGISTRYINDEX, &assignments_key);
    lua_Integer count = (lua_Integer)lua_rawlen(L, -1);
    for (int i = 1; i <= 2; i++) {
        lua_pushvalue(L, i);
        lua_rawseti(L, -2, count + i);
    }
    lua_pop(L, 1);
}

/* Assigns to the attached table p. The stack holds p, the key and the value. */
static void assign_attached(lua_State *L, struct proxy *p)
{
    enum { TABLE = 1, KEY, VALUE, OCCUPANT };
    static const uint8_t placeholder[] = {0xc2}; /* false */
    struct machine_run *run = machine_current_run(L);
    struct value_key key = proxy_check_assignment(L, p);
    bool is_table = lua_istable(L, VALUE) || st_is_proxy(L, VALUE);
    struct bytes value = {0};
    if (is_table) {
        value = bytes_of(placeholder, sizeof placeholder);
    } else if (!lua_isnil(L, VALUE)) {
        value = proxy_check_value(L, p, VALUE);
    }
    bool has_slot = push_slot(L, TABLE, KEY);
    if (has_slot && lua_rawequal(L, VALUE, OCCUPANT)) {
        return;
    }
    /* An error below would leave the slots and the state in disagreement. */
    run->is_inconsistent = true;
    bool replaces_stored = has_slot && is_stored_at(L, OCCUPANT, p, &key);
    if (replaces_stored) {
        detach(L, OCCUPANT);
    }
    /* If one assigned table replaces another, the state already holds the placeholder. */
    bool keeps_placeholder = is_table && has_slot && !replaces_stored;
    if (!keeps_placeholder) {
        proxy_store(L, p, &key, value);
    }
    if (is_table) {
        lua_pushvalue(L, VALUE);
        set_slot(L, TABLE, KEY);
        record_assignment(L, p->st);
    } else if (has_slot) {
        lua_pushnil(L);
        set_slot(L, TABLE, KEY);
    }
    run->is_inconsistent = false;
}

static int tracked_newindex(lua_State *L)
{
    machine_charge(L, COST_PER_SLOT);
    if (!st_push_contents(L, 1)) {
        assign_attached(L, lua_touserdata(L, 1));
        return 0;
    }
    if (lua_isnil(L, 3)) { /* The metering hook counts only direct assignments to Lua tables. */
        machine_current_run(L)->meter.removed++;
    }
    lua_replace(L, 1); /* contents, key, value */
    lua_settable(L, 1);
    return 0;
}

/* ---- encoding -------------------------------------------------------------------------------- */

/* The encoding of a table that has slots. */
struct merge {
    struct value_writer *w;
    struct buffer stored; /* the table as the state holds it, with placeholders */
    enum err err;
};

/* Writes the stored elements of the attached table at index 1, or the occupants of their slots. */
static enum err write_attached(lua_State *L, struct merge *merge)
{
    enum { TABLE = 1, KEY, OCCUPANT };
    struct value_writer *w = merge->w;
    const struct proxy *p = lua_touserdata(L, 1);
    struct value_writer stored = *w;
    stored.out = &merge->stored;
    stored.end_bytes_max = w->end_bytes_max - w->out->size; /* checked by value_write() */
    enum err e = proxy_write_stored(&stored, p);
    if (e != ERR_OK) {
        return e;
    }
    struct st_elements elements = st_elements_of(buffer_bytes(&merge->stored));
    if (elements.array) {
        write_array(w->out, elements.left);
    } else {
        write_map(w->out, elements.left);
    }
    struct value_key key;
    struct bytes value;
    w->depth++;
    while (e == ERR_OK && st_elements_next(&elements, &key, &value)) {
        machine_charge(L, COST_PER_SLOT);
        if (!elements.array) {
            value_key_write(w->out, &key);
        }
        value_key_push(L, &key);
        /* The stored bytes are outdated if the occupant was assigned, and may be outdated if it has
         * its own slots. */
        if (push_slot(L, TABLE, KEY) &&
            (!is_stored_at(L, OCCUPANT, p, &key) || has_slots(L, OCCUPANT))) {
            e = value_write(w, OCCUPANT);
        } else {
            write_raw(w->out, value);
        }
        if (e == ERR_OK && w->out->size > w->end_bytes_max) {
            e = err_format(w->errmsg, ERR_TOO_LARGE, "the value is too large");
        }
        lua_settop(L, TABLE);
    }
    w->depth--;
    return e;
}

/* Arguments: a tracked table and a struct merge. */
static int write_merged(lua_State *L)
{
    struct merge *merge = lua_touserdata(L, 2);
    lua_settop(L, 1);
    merge->err = st_push_contents(L, 1) ? value_write(merge->w, -1) : write_attached(L, merge);
    return 0;
}

enum err tracked_write(struct value_writer *w, int index)
{
    lua_State *L = w->L;
    const struct proxy *p = lua_touserdata(L, index);
    if (!lua_checkstack(L, 8)) {
        return err_format(w->errmsg, ERR_TOO_LARGE, "nested tables are too large");
    }
    /* Unless a slot can hold an assigned table, the state is current. */
    if (p->kind == PROXY_ATTACHED && (!p->st->has_unwritten || !has_slots(L, index))) {
        return proxy_write_stored(w, p);
    }
    if (!has_slots(L, index)) { /* The table is detached, and its contents may stay packed. */
        lua_getiuservalue(L, index, CONTENTS);
        enum err e = value_write(w, -1);
        lua_pop(L, 1);
        return e;
    }
    /* Merging allocates Lua objects, but the writer's callbacks must not raise errors. */
    struct merge merge = {.w = w};
    lua_pushcfunction(L, write_merged);
    lua_pushvalue(L, index);
    lua_pushlightuserdata(L, &merge);
    if (lua_pcall(L, 2, 0, 0) != LUA_OK) {
        merge.err = err_format(w->errmsg, ERR_INVALID, "%s", lua_tostring(L, -1));
        lua_pop(L, 1);
    }
    buffer_close(&merge.stored);
    return merge.err;
}

/* ---- flushing -------------------------------------------------------------------------------- */

static enum err reject_shared(struct value_writer *w)
{
    w->where[0] = 0;
    return err_format(w->errmsg, ERR_INVALID,
                      "st cannot hold the same table in two places; store mk.copy(t), or the key "
                      "of the original");
}

/* Rejects a table that has already been written. ctx maps the address of each such table to its
 * ordinal number. pair_map_put() returns the earlier number if the address is present. */
static enum err visit_table_once(struct value_writer *w, int index, void *ctx)
{
    struct pair_map *written = ctx;
    uint64_t number = written->count;
    const struct pair_key key = {.a = (uintptr_t)lua_topointer(w->L, index)};
    return pair_map_put(written, key, number) == number ? ERR_OK : reject_shared(w);
}

/* A table that is still attached already has a place in the state. */
static enum err write_detached_only(struct value_writer *w, int index, void *ctx)
{
    const struct proxy *p = to_proxy(w->L, index);
    return p != NULL && p->kind == PROXY_ATTACHED ? reject_shared(w) : st_write(w, index, ctx);
}

/* Raises the error of w, which failed to encode p[key]. */
static int raise_unwritable(lua_State *L, const struct proxy *p, const struct value_key *key,
                            const struct value_writer *w)
{
    struct buffer *place = value_buffer_push(L);
    struct bytes path = child_path(p, key);
    size_t root_bytes = p->st->prefix_bytes;
    st_path_format(bytes_of(path.data + root_bytes, path.size - root_bytes), place);
    return luaL_error(L, "%s (at st%s%s)", w->errmsg->text, buffer_text(place), w->where);
}

/* Stack of flush_assignments(). */
enum { FLUSH_WRITTEN = 1, FLUSH_LIST, FLUSH_TABLE, FLUSH_KEY, FLUSH_OCCUPANT };

/* Writes and pushes the occupant of a slot. Does nothing if the slot has since been emptied or its
 * table detached. */
static void flush_slot(lua_State *L, struct pair_map *written)
{
    struct proxy *p = lua_touserdata(L, FLUSH_TABLE);
    if (p->kind != PROXY_ATTACHED || !push_slot(L, FLUSH_TABLE, FLUSH_KEY)) {
        return;
    }
    struct value_key key;
    value_key_get(L, FLUSH_KEY, &key);
    /* st_tree_set() splits a bulky table, so the limits of a single entry do not apply. */
    struct errmsg errmsg = {.text = ""};
    struct value_writer w = {.end_bytes_max = SIZE_MAX,
                             .has_unlimited_maps = true,
                             .errmsg = &errmsg,
                             .table = visit_table_once,
                             .userdata = write_detached_only,
                             .ctx = written};
    if (proxy_encode(L, p, FLUSH_OCCUPANT, &w) != ERR_OK) {
        raise_unwritable(L, p, &key, &w);
    }
    proxy_store(L, p, &key, buffer_bytes(&p->st->encoded));
    lua_pushnil(L); /* The same key may occur again in the list. */
    set_slot(L, FLUSH_TABLE, FLUSH_KEY);
}

/* Argument: the set of tables that have been written. */
static int flush_assignments(lua_State *L)
{
    struct pair_map *written = lua_touserdata(L, FLUSH_WRITTEN);
    lua_rawgetp(L, LUA_REGISTRYINDEX, &assignments_key);
    for (lua_Integer i = 1; lua_rawgeti(L, FLUSH_LIST, i) != LUA_TNIL; i += 2) {
        lua_rawgeti(L, FLUSH_LIST, i + 1);
        flush_slot(L, written);
        /* The set holds addresses, so the list keeps the occupant alive in place of its key.
         * Otherwise a new table could reuse its address, on those nodes that happen to collect it.
         * If there was no occupant, this puts the key back. */
        lua_rawseti(L, FLUSH_LIST, i + 1);
        lua_settop(L, FLUSH_LIST);
    }
    return 0;
}

bool st_needs_flush(const struct st *st)
{
    return st->has_unwritten;
}

void st_flush(lua_State *L, struct st *st)
{
    struct pair_map written = {0};
    st->tree.splits_bulky = true;
    lua_pushcfunction(L, flush_assignments);
    lua_pushlightuserdata(L, &written);
    int status = lua_pcall(L, 1, 0, 0);
    st->tree.splits_bulky = false;
    pair_map_close(&written);
    tracked_end_command(L, st);
    if (status != LUA_OK) {
        lua_error(L);
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

void tracked_open(lua_State *L)
{
    static const luaL_Reg metamethods[] = {
        {"__index", tracked_index}, {"__newindex", tracked_newindex}, {NULL, NULL}};
    luaL_newlib(L, metamethods);
    lua_pushliteral(L, "st table");
    lua_setfield(L, -2, "__name");
    lua_pushboolean(L, 0);
    lua_setfield(L, -2, "__metatable");
    lua_rawsetp(L, LUA_REGISTRYINDEX, &metatable_key);
    /* Create the registry entry now, so that clearing it never allocates. */
    lua_pushboolean(L, 0);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &assignments_key);
}

void st_push_tracked(lua_State *L, struct st *st)
{
    push_tracked(L, st, st_prefix(st));
}

void tracked_end_command(lua_State *L, struct st *st)
{
    if (st->has_unwritten) {
        st->has_unwritten = false;
        lua_pushboolean(L, 0);
        lua_rawsetp(L, LUA_REGISTRYINDEX, &assignments_key);
    }
}
