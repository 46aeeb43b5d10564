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

/* Pushes the occupant of a slot and returns true, or pushes nothing. [-0, +0|1, m] */
static bool push_slot(lua_State *L, int table, int key)
{
    int top = lua_gettop(L);
    bool is_nested = push_slot_key(L, key);
    bool exists = lua_getiuservalue(L, table, SLOTS) != LUA_TNIL &&
                  (!is_nested || lua_rawgetp(L, -1, &number_slots_key) != LUA_TNIL);
    lua_pushvalue(L, top + 1);
    exists = exists && lua_rawget(L, -2) != LUA_TNIL;
    lua_replace(L, top + 1);
    lua_settop(L, exists ? top + 1 : top);
    return exists;
}

/* Pops a value into a slot. [-1, +0, m] */
static void set_slot(lua_State *L, int table, int key)
{
    int value = lua_gettop(L);
    bool is_nested = push_slot_key(L, key);
    if (lua_getiuservalue(L, table, SLOTS) == LUA_TNIL) {
        lua_newtable(L);
        lua_pushvalue(L, -1);
        lua_setiuservalue(L, table, SLOTS);
    }
    if (is_nested && lua_rawgetp(L, -1, &number_slots_key) == LUA_TNIL) {
        lua_newtable(L);
        lua_pushvalue(L, -1);
        lua_rawsetp(L, -4, &number_slots_key);
    }
    lua_pushvalue(L, value + 1);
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
    const struct proxy *p = st_is_proxy(L, index) ? lua_touserdata(L, index) : NULL;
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
        if (push_slot(L, index, top + 1) && is_stored_at(L, -1, p, &key)) {
            detach_from(L, top + 2, value);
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
    const struct proxy *p = st_is_proxy(L, index) ? lua_touserdata(L, index) : NULL;
    if (p == NULL || p->kind != PROXY_DETACHED) {
        return false;
    }
    lua_getiuservalue(L, index, CONTENTS);
    machine_unpack(L, -1);
    if (!has_slots(L, index)) {
        return true;
    }
    /* This happens once per table, and unpacking has paid for each element. Every slot has one. */
    int contents = lua_gettop(L);
    luaL_checkstack(L, 8, NULL);
    for (lua_pushnil(L); lua_next(L, contents); lua_settop(L, contents + 1)) {
        lua_copy(L, -2, -1);
        if (push_slot(L, index, contents + 1)) {
            lua_rawset(L, contents);
        }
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
    lua_Integer low = 1;
    lua_Integer high = from.key == NULL ? 1 : (lua_Integer)lua_rawlen(L, keys) + 1;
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
    /* The keys are missing in later steps if the table was detached during the iteration. */
    bool is_first_step = from.key == NULL || from.inclusive;
    if (lua_getiuservalue(L, 1, SORTED_KEYS) == LUA_TNIL || is_first_step) {
        lua_pop(L, 1);
        machine_sorted_keys_push(L, contents);
        lua_pushvalue(L, keys);
        lua_setiuservalue(L, 1, SORTED_KEYS);
    }
    for (lua_Integer i = seek_key(L, keys, from); lua_rawgeti(L, keys, i) != LUA_TNIL; i++) {
        machine_charge(L, COST_PER_SLOT);
        lua_pushvalue(L, -1);
        if (lua_rawget(L, contents) != LUA_TNIL) {
            lua_rotate(L, contents, 2);
            lua_settop(L, top + 2);
            return true;
        }
        lua_pop(L, 2);
    }
    lua_settop(L, top);
    return false;
}

/* ---- reading and assigning ------------------------------------------------------------------- */

/* Pushes the value of a stored element that has no slot. t is at index 1. */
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
    p->place.expanded_epoch = node->kind == ST_EXPANDED ? p->st->tree.epoch + 1 : 0;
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

static int tracked_newindex(lua_State *L)
{
    static const uint8_t placeholder[] = {0xc2}; /* false */
    struct proxy *p = lua_touserdata(L, 1);
    struct machine_run *run = machine_current_run(L);
    machine_charge(L, COST_PER_SLOT);
    if (st_push_contents(L, 1)) {
        if (lua_isnil(L, 3)) {
            run->meter.removed++;
        }
        lua_replace(L, 1);
        lua_settable(L, 1);
        return 0;
    }
    struct value_key key = proxy_check_assignment(L, p);
    bool is_table = lua_istable(L, 3) || st_is_proxy(L, 3);
    struct bytes value = {0};
    if (is_table) {
        value = bytes_of(placeholder, sizeof placeholder);
    } else if (!lua_isnil(L, 3)) {
        value = proxy_check_value(L, p, 3);
    }
    bool has_slot = push_slot(L, 1, 2);
    if (has_slot && lua_rawequal(L, 3, 4)) {
        return 0;
    }
    /* An error below would leave the slots and the state in disagreement. */
    run->is_inconsistent = true;
    bool replaces_stored = has_slot && is_stored_at(L, 4, p, &key);
    if (replaces_stored) {
        detach(L, 4);
    }
    bool has_placeholder = has_slot && !replaces_stored;
    if (!is_table || !has_placeholder) {
        proxy_store(L, p, &key, value);
    }
    if (is_table) {
        lua_pushvalue(L, 3);
        set_slot(L, 1, 2);
        record_assignment(L, p->st);
    } else if (has_slot) {
        lua_pushnil(L);
        set_slot(L, 1, 2);
    }
    run->is_inconsistent = false;
    return 0;
}

/* ---- encoding -------------------------------------------------------------------------------- */

/* The encoding of a table that has slots. */
struct merge {
    struct value_writer *w;
    struct buffer stored;
    enum err err;
};

/* Writes the stored elements of the attached table at index 1, or the occupants of their slots. */
static enum err write_attached(lua_State *L, struct merge *merge)
{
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
        if (push_slot(L, 1, 2) && (!is_stored_at(L, 3, p, &key) || has_slots(L, 3))) {
            e = value_write(w, 3);
        } else {
            write_raw(w->out, value);
        }
        if (e == ERR_OK && w->out->size > w->end_bytes_max) {
            e = err_format(w->errmsg, ERR_TOO_LARGE, "the value is too large");
        }
        lua_settop(L, 1);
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
    if (p->kind == PROXY_ATTACHED && (!p->st->has_unwritten || !has_slots(L, index))) {
        return proxy_write_stored(w, p);
    }
    if (!has_slots(L, index)) {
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

/* ctx is the set of tables that have been written. */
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
    const struct proxy *p = st_is_proxy(w->L, index) ? lua_touserdata(w->L, index) : NULL;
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

/* Writes and pushes the occupant of a slot, if it still has one. The table and key are at indexes 3
 * and 4. */
static void flush_slot(lua_State *L, struct pair_map *written)
{
    struct proxy *p = lua_touserdata(L, 3);
    if (p->kind != PROXY_ATTACHED || !push_slot(L, 3, 4)) {
        return;
    }
    struct value_key key;
    value_key_get(L, 4, &key);
    /* st_tree_set() splits a bulky table, so the limits of a single entry do not apply. */
    struct errmsg errmsg = {.text = ""};
    struct value_writer w = {.end_bytes_max = SIZE_MAX,
                             .has_unlimited_maps = true,
                             .errmsg = &errmsg,
                             .table = visit_table_once,
                             .userdata = write_detached_only,
                             .ctx = written};
    if (proxy_encode(L, p, 5, &w) != ERR_OK) {
        raise_unwritable(L, p, &key, &w);
    }
    proxy_store(L, p, &key, buffer_bytes(&p->st->encoded));
    lua_pushnil(L); /* The same key may occur again in the list. */
    set_slot(L, 3, 4);
}

/* Argument: the set of tables that have been written. */
static int flush_assignments(lua_State *L)
{
    struct pair_map *written = lua_touserdata(L, 1);
    lua_rawgetp(L, LUA_REGISTRYINDEX, &assignments_key);
    for (lua_Integer i = 1; lua_rawgeti(L, 2, i) != LUA_TNIL; i += 2) {
        lua_rawgeti(L, 2, i + 1);
        flush_slot(L, written);
        /* The set holds addresses, so the occupant must stay alive in place of its key. Otherwise a
         * new table could reuse its address, on those nodes that happen to collect it. */
        lua_rawseti(L, 2, i + 1);
        lua_settop(L, 2);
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
