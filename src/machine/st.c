#include "machine/st.h"

#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "machine/run.h"
#include "machine/st_path.h"
#include "machine/st_proxy.h"
#include "wire/extent.h"

enum {
    /* Cost of a lookup and of an iteration step, in equivalent VM instructions. */
    COST_PER_ACCESS = 16,
    COST_PER_STEP = 32,
    COST_PER_TRACKED_STEP = 24, /* offsets the cost of the larger proxies */
    CHILD_CACHE_MAX = 64,
};

const char st_proxy_type;

int st_raise_exhausted(lua_State *L)
{
    machine_record_line(L);
    return luaL_error(L, "command exceeded the instruction limit");
}

bool st_is_proxy(lua_State *L, int index)
{
    if (lua_type(L, index) != LUA_TUSERDATA) {
        return false;
    }
    const struct proxy *p = lua_touserdata(L, index);
    return p->type == &st_proxy_type;
}

static struct proxy *check_proxy(lua_State *L, int index)
{
    if (!st_is_proxy(L, index)) {
        luaL_typeerror(L, index, "st table");
    }
    return lua_touserdata(L, index);
}

struct proxy *proxy_push(lua_State *L, struct st *st, struct bytes path, int user_values)
{
    struct proxy *p = lua_newuserdatauv(L, sizeof *p + path.size, user_values);
    *p = (struct proxy){.type = &st_proxy_type, .st = st};
    memcpy(p->path, path.data, path.size);
    p->place.path = bytes_of(p->path, path.size);
    return p;
}

static struct proxy *push_view(lua_State *L, struct st *st, struct bytes path, uint32_t depth)
{
    struct proxy *p = proxy_push(L, st, path, 0);
    p->depth = depth;
    lua_rawgetp(L, LUA_REGISTRYINDEX, &st_proxy_type);
    lua_setmetatable(L, -2);
    return p;
}

static int raise_no_table(lua_State *L)
{
    return luaL_error(L, "this table is no longer part of st");
}

/* ---- reading ------------------------------------------------------------------------------- */

void proxy_push_leaf(lua_State *L, const struct st_node *node)
{
    if (node->kind == ST_NO_TABLE) {
        raise_no_table(L);
    }
    if (node->kind == ST_ABSENT) {
        lua_pushnil(L);
        return;
    }
    machine_charge(L, node->value.size / MACHINE_BYTES_PER_UNIT);
    struct reader r = reader_of(node->value);
    size_t memory_bytes = 0;
    if (reader_peek(&r) == WIRE_NIL) {
        value_push_null(L);
        return;
    }
    if (value_read(L, &r, NULL, &memory_bytes) != ERR_OK) {
        luaL_error(L, "stored value is not valid MessagePack");
    }
}

/* Pushes a new proxy for the table parent[key]. */
static void push_child(lua_State *L, struct proxy *parent, const struct value_key *key,
                       enum st_node_kind kind)
{
    struct st *st = parent->st;
    struct buffer *path = &st->tree.path;
    buffer_clear(path);
    buffer_add_bytes(path, parent->place.path);
    st_path_add(path, key);
    struct proxy *p = push_view(L, st, buffer_bytes(path), parent->depth + 1);
    st_tree_remember_kind(&st->tree, &p->place, kind);
}

/* Pushes the cached proxy of a top-level table. Returns NULL on a cache miss. */
static struct proxy *push_cached_child(lua_State *L, struct st *st, int key_index)
{
    lua_rawgeti(L, LUA_REGISTRYINDEX, st->children_ref);
    lua_pushvalue(L, key_index);
    if (lua_rawget(L, -2) == LUA_TNIL) {
        lua_pop(L, 2);
        return NULL;
    }
    lua_remove(L, -2);
    return lua_touserdata(L, -1);
}

/* Caches the proxy on top of the stack under the key at key_index. */
static void cache_child(lua_State *L, struct st *st, int key_index)
{
    lua_rawgeti(L, LUA_REGISTRYINDEX, st->children_ref);
    lua_pushvalue(L, key_index);
    lua_pushvalue(L, -3);
    lua_rawset(L, -3);
    lua_pop(L, 1);
    st->children_count++;
}

/* Pushes a view of the table parent[key]. key_index holds the same key as a Lua value. Only the
 * views of top-level tables are cached. */
static void push_table(lua_State *L, struct proxy *parent, const struct value_key *key,
                       int key_index, enum st_node_kind kind)
{
    struct st *st = parent->st;
    if (parent->depth > 0) {
        push_child(L, parent, key, kind);
        return;
    }
    struct proxy *cached = push_cached_child(L, st, key_index);
    if (cached != NULL) {
        st_tree_remember_kind(&st->tree, &cached->place, kind);
        return;
    }
    /* The cache differs between nodes, so a miss must cost no more than a hit. */
    const struct meter saved = *st->tree.meter;
    meter_fill(st->tree.meter, UINT64_MAX);
    push_child(L, parent, key, kind);
    *st->tree.meter = saved;
    cache_child(L, st, key_index);
}

static void push_node(lua_State *L, struct proxy *parent, const struct value_key *key,
                      int key_index, const struct st_node *node)
{
    if (node->kind == ST_INLINE || node->kind == ST_EXPANDED) {
        push_table(L, parent, key, key_index, node->kind);
    } else {
        proxy_push_leaf(L, node);
    }
}

static int proxy_index(lua_State *L)
{
    struct proxy *p = check_proxy(L, 1);
    struct st *st = p->st;
    machine_charge(L, COST_PER_ACCESS);
    struct value_key key;
    if (!value_key_get(L, 2, &key)) {
        lua_pushnil(L);
        return 1;
    }
    /* A top-level table that is known to be expanded still exists, so it needs no lookup. */
    if (p->depth == 0) {
        const struct proxy *cached = push_cached_child(L, st, 2);
        if (cached != NULL && st_tree_is_known_expanded(&st->tree, &cached->place)) {
            return 1;
        }
    }
    struct st_node node = st_tree_get(&st->tree, &p->place, &key);
    machine_check_budget(L);
    push_node(L, p, &key, 2, &node);
    return 1;
}

lua_Integer st_length(lua_State *L, int index)
{
    struct proxy *p = check_proxy(L, index);
    uint64_t length = 0;
    switch (st_tree_length(&p->st->tree, &p->place, &length)) {
    case ERR_OK:
        return (lua_Integer)length;
    case ERR_TIMEOUT:
        return st_raise_exhausted(L);
    default:
        return raise_no_table(L);
    }
}

static int proxy_length(lua_State *L)
{
    lua_pushinteger(L, st_length(L, 1));
    return 1;
}

static int proxy_equal(lua_State *L)
{
    struct proxy *a = check_proxy(L, 1);
    struct proxy *b = check_proxy(L, 2);
    lua_pushboolean(L, a->st == b->st && bytes_equal(a->place.path, b->place.path));
    return 1;
}

/* ---- writing ------------------------------------------------------------------------------- */

enum err proxy_write_stored(struct value_writer *w, const struct proxy *p)
{
    size_t start = w->out->size;
    enum err e = st_tree_encode(&p->st->tree, p->place.path, w->end_bytes_max - start, w->out);
    if (e == ERR_NOT_FOUND) {
        return err_format(w->errmsg, ERR_INVALID, "a table is no longer part of st");
    }
    if (e != ERR_OK) {
        return err_format(w->errmsg, e, "the value is too large");
    }
    /* The contents may be nested too deeply for the place to which they are being copied. */
    struct reader written = reader_of(bytes_of(w->out->data + start, w->out->size - start));
    struct extent extent = read_extent(&written);
    if (!meter_spend(p->st->tree.meter, extent.values / ST_SCANNED_VALUES_PER_UNIT)) {
        return err_format(w->errmsg, ERR_TIMEOUT, "command exceeded the instruction limit");
    }
    if (w->depth + extent.levels > VALUE_DEPTH_MAX) {
        return err_format(w->errmsg, ERR_INVALID, "table is nested too deeply");
    }
    return ERR_OK;
}

enum err st_write(struct value_writer *w, int index, void *ctx)
{
    (void)ctx;
    if (!st_is_proxy(w->L, index)) {
        return err_format(w->errmsg, ERR_INVALID, "cannot serialize userdata");
    }
    const struct proxy *p = lua_touserdata(w->L, index);
    return p->kind == PROXY_VIEW ? proxy_write_stored(w, p) : tracked_write(w, index);
}

enum err proxy_encode(lua_State *L, const struct proxy *p, int index, struct value_writer *w)
{
    if (p->depth >= VALUE_DEPTH_MAX) {
        return err_format(w->errmsg, ERR_INVALID,
                          "st tables cannot be nested more than %d levels deep",
                          (int)VALUE_DEPTH_MAX);
    }
    buffer_clear(&p->st->encoded);
    w->L = L;
    w->out = &p->st->encoded;
    w->meter = p->st->tree.meter;
    w->depth = p->depth + 1;
    return value_write(w, index);
}

struct bytes proxy_check_value(lua_State *L, const struct proxy *p, int index)
{
    struct errmsg errmsg = {.text = ""};
    struct value_writer w = {
        .end_bytes_max = STATE_VALUE_BYTES_MAX, .errmsg = &errmsg, .userdata = st_write};
    enum err e = proxy_encode(L, p, index, &w);
    if (e == ERR_TIMEOUT) {
        st_raise_exhausted(L);
    }
    if (e != ERR_OK && w.where[0] != 0) {
        luaL_error(L, "%s (at %s)", errmsg.text, w.where);
    }
    if (e != ERR_OK) {
        luaL_error(L, "%s", errmsg.text);
    }
    return buffer_bytes(&p->st->encoded);
}

static void raise_bad_key(lua_State *L, int index)
{
    if (lua_type(L, index) == LUA_TNUMBER) {
        luaL_error(L, "st key cannot be NaN");
    }
    luaL_error(L, "st key must be an integer, float or string, got %s", luaL_typename(L, index));
}

struct value_key proxy_check_assignment(lua_State *L, const struct proxy *p)
{
    if (!p->st->writable) {
        luaL_error(L, "a query cannot write to st");
    }
    struct value_key key = {0};
    if (!value_key_get(L, 2, &key)) {
        raise_bad_key(L, 2);
    }
    return key;
}

void proxy_store(lua_State *L, struct proxy *p, const struct value_key *key, struct bytes value)
{
    enum err e = st_tree_set(&p->st->tree, &p->place, key, value);
    if (e == ERR_TIMEOUT) {
        st_raise_exhausted(L);
    } else if (e == ERR_TOO_LARGE) {
        luaL_error(L, "st key path must be at most %d bytes", (int)STATE_KEY_BYTES_MAX);
    } else if (e != ERR_OK) {
        raise_no_table(L);
    }
}

static int proxy_newindex(lua_State *L)
{
    struct proxy *p = check_proxy(L, 1);
    struct value_key key = proxy_check_assignment(L, p);
    proxy_store(L, p, &key, lua_isnil(L, 3) ? (struct bytes){0} : proxy_check_value(L, p, 3));
    return 0;
}

/* ---- iterating ----------------------------------------------------------------------------- */

/* Pushes the next key and value of p, which is at index 1. At the end, pushes nothing and returns
 * false. */
static bool push_next(lua_State *L, struct proxy *p, struct st_lower_bound from)
{
    if (p->kind == PROXY_DETACHED) {
        return tracked_push_next(L, from);
    }
    struct value_key key;
    struct st_node node;
    machine_charge(L, p->kind == PROXY_VIEW ? COST_PER_STEP : COST_PER_TRACKED_STEP);
    bool more = st_tree_next(&p->st->tree, &p->place, from, &key, &node);
    machine_check_budget(L);
    if (!more) {
        if (node.kind == ST_NO_TABLE) {
            raise_no_table(L);
        }
        return false;
    }
    value_key_push(L, &key);
    if (p->kind == PROXY_ATTACHED) {
        tracked_push_element(L, &node);
        return true;
    }
    int key_index = lua_gettop(L);
    /* Switch to Lua's copy of the key, because pushing a table may overwrite the scratch buffer. */
    value_key_get(L, key_index, &key);
    push_node(L, p, &key, key_index, &node);
    return true;
}

static int next_pair(lua_State *L)
{
    struct proxy *p = check_proxy(L, 1);
    lua_settop(L, 2);
    struct value_key last;
    struct st_lower_bound from = {.key = NULL};
    if (!lua_isnil(L, 2)) {
        if (!value_key_get(L, 2, &last)) {
            raise_bad_key(L, 2);
        }
        from.key = &last;
    }
    if (!push_next(L, p, from)) {
        lua_pushnil(L);
        return 1;
    }
    return 2;
}

int st_pairs(lua_State *L)
{
    check_proxy(L, 1);
    lua_pushcfunction(L, next_pair);
    lua_pushvalue(L, 1);
    lua_pushnil(L);
    return 3;
}

/* Returns true if the key at key_index is not below the bound at bound_index, which may be nil. */
static bool has_reached_bound(lua_State *L, int key_index, int bound_index)
{
    struct value_key key, bound;
    return value_key_get(L, bound_index, &bound) && value_key_get(L, key_index, &key) &&
           value_key_compare(&key, &bound) >= 0;
}

/* Iterator of range(). Its second argument is the previous key, except in the first call, where it
 * is the lower bound and may itself be returned. Upvalues: the upper bound or nil, and whether this
 * is the first call. */
static int next_in_range(lua_State *L)
{
    struct proxy *p = check_proxy(L, 1);
    lua_settop(L, 2);
    struct value_key last;
    if (!value_key_get(L, 2, &last)) {
        raise_bad_key(L, 2);
    }
    struct st_lower_bound from = {.key = &last, .inclusive = lua_toboolean(L, lua_upvalueindex(2))};
    if (from.inclusive) {
        lua_pushboolean(L, 0);
        lua_replace(L, lua_upvalueindex(2));
    }
    if (!push_next(L, p, from) || has_reached_bound(L, -2, lua_upvalueindex(1))) {
        lua_pushnil(L);
        return 1;
    }
    return 2;
}

int st_range(lua_State *L)
{
    bool is_tracking = machine_current_run(L)->tracks_tables;
    if (is_tracking && lua_istable(L, 1)) {
        tracked_wrap(L, 1);
        lua_replace(L, 1);
    }
    check_proxy(L, 1);
    lua_settop(L, 3);
    if (is_tracking && lua_isnil(L, 2)) {
        lua_pushinteger(L, LUA_MININTEGER); /* the smallest key */
        lua_replace(L, 2);
    }
    struct value_key key;
    if (!value_key_get(L, 2, &key)) {
        raise_bad_key(L, 2);
    }
    if (!lua_isnil(L, 3) && !value_key_get(L, 3, &key)) {
        raise_bad_key(L, 3);
    }
    lua_pushboolean(L, 1);
    lua_pushcclosure(L, next_in_range, 2); /* captures the upper bound and the flag */
    lua_pushvalue(L, 1);
    lua_pushvalue(L, 2);
    return 3;
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

void st_open(lua_State *L)
{
    static const luaL_Reg metamethods[] = {
        {"__index", proxy_index},
        {"__newindex", proxy_newindex},
        {"__len", proxy_length},
        {"__eq", proxy_equal},
        {NULL, NULL},
    };
    lua_newtable(L);
    luaL_setfuncs(L, metamethods, 0);
    lua_pushliteral(L, "st table");
    lua_setfield(L, -2, "__name");
    lua_pushboolean(L, 0);
    lua_setfield(L, -2, "__metatable");
    lua_rawsetp(L, LUA_REGISTRYINDEX, &st_proxy_type);
    tracked_open(L);
}

struct st *st_new(struct state *state, struct meter *meter, struct bytes prefix)
{
    struct st *st = alloc_zeroed(1, sizeof *st + prefix.size);
    st->tree.state = state;
    st->tree.meter = meter;
    st->tree.root_bytes = prefix.size;
    st->root_ref = LUA_NOREF;
    st->children_ref = LUA_NOREF;
    st->prefix_bytes = prefix.size;
    memcpy(st->prefix, prefix.data, prefix.size);
    return st;
}

void st_attach(lua_State *L, struct st *st)
{
    push_view(L, st, st_prefix(st), 0);
    st->root_ref = luaL_ref(L, LUA_REGISTRYINDEX);
    lua_newtable(L);
    st->children_ref = luaL_ref(L, LUA_REGISTRYINDEX);
}

void st_detach(lua_State *L, struct st *st)
{
    luaL_unref(L, LUA_REGISTRYINDEX, st->root_ref);
    luaL_unref(L, LUA_REGISTRYINDEX, st->children_ref);
    st->root_ref = LUA_NOREF;
    st->children_ref = LUA_NOREF;
}

void st_free(struct st *st)
{
    if (st != NULL) {
        st_tree_close(&st->tree);
        buffer_close(&st->encoded);
        free(st);
    }
}

struct bytes st_prefix(const struct st *st)
{
    return bytes_of(st->prefix, st->prefix_bytes);
}

size_t st_delete_entries(struct st *st, size_t count_max)
{
    return st_tree_delete_entries(&st->tree, st_prefix(st), count_max);
}

void st_dump(struct st *st, struct bytes from, struct buffer *out)
{
    st_tree_dump(&st->tree, st_prefix(st), from, out);
}

void st_push_view(lua_State *L, const struct st *st)
{
    lua_rawgeti(L, LUA_REGISTRYINDEX, st->root_ref);
}

void st_set_writable(struct st *st, bool writable)
{
    st->writable = writable;
}

/* Empties the table in place, because creating a new one could raise a memory error. */
static void clear_child_cache(lua_State *L, struct st *st)
{
    lua_rawgeti(L, LUA_REGISTRYINDEX, st->children_ref);
    lua_pushnil(L);
    while (lua_next(L, -2)) {
        lua_pop(L, 1);
        lua_pushvalue(L, -1);
        lua_pushnil(L);
        lua_rawset(L, -4);
    }
    lua_pop(L, 1);
    st->children_count = 0;
}

void st_end_command(lua_State *L, struct st *st, bool changed)
{
    st_tree_end_command(&st->tree);
    tracked_end_command(L, st);
    if (changed) {
        st->tree.epoch++;
    }
    if (st->children_count > CHILD_CACHE_MAX) {
        clear_child_cache(L, st);
    }
}
