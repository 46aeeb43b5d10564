/* moonkeeper.core: kv changes for mk.kv.watch. A batch of changes stays encoded, outside the Lua
 * heap, so a script spends neither time nor memory on the values of keys that it does not watch. */
#include <lauxlib.h>

#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/tasks/preempt.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"
#include "wire/writer.h"

#define BATCH_TYPE  "moonkeeper.changes"
#define PREFIX_TYPE "moonkeeper.watched_prefix"

/* One decoded change may use 1/MEMORY_SHARE of the script's memory limit. */
enum { MEMORY_SHARE = 4 };

/* A cursor over a reply of the `changes` method. */
struct batch {
    struct slice reply;
    struct reader unread; /* the changes after the current one; borrows from reply */
    uint32_t unread_count;
    struct bytes current; /* the change at the cursor, still encoded; empty at the end */
};

/* Returns the log index of an encoded change, and leaves r at its next field. The fields are in the
 * order that kv_history_read() documents. */
static uint64_t read_index(struct reader *r)
{
    read_map(r);
    read_str(r, SIZE_MAX);
    return read_u64(r);
}

/* Returns 0 for an empty change. */
static uint64_t index_of(struct bytes change)
{
    struct reader r = reader_of(change);
    return change.size > 0 ? read_index(&r) : 0;
}

static struct bytes key_of(struct bytes change)
{
    struct reader r = reader_of(change);
    read_index(&r);
    read_str(&r, SIZE_MAX);
    return read_str_or_bin(&r, SIZE_MAX);
}

/* Pushes nil for the index 0. Stack: [-0, +1]. */
static void push_index(lua_State *L, uint64_t index)
{
    if (index == 0) {
        lua_pushnil(L);
    } else {
        lua_pushinteger(L, (lua_Integer)index);
    }
}

/* Moves to the next change. Returns its log index, or 0 at the end. */
static uint64_t advance(struct batch *b)
{
    b->current = (struct bytes){0};
    if (b->unread_count > 0) {
        b->unread_count--;
        b->current = read_raw(&b->unread);
    }
    return index_of(b->current);
}

/* Batch:next() -> log index of the next change, or nil. Stack: [-0, +1]. */
static int batch_next(lua_State *L)
{
    push_index(L, advance(luaL_checkudata(L, 1, BATCH_TYPE)));
    return 1;
}

/* The stack of Batch:read_part(). */
enum { BY_PREFIX_AT = 2, LENGTHS_AT, CHANGES_MAX_AT, SINGLE_ENTRY_AT, PART_AT, CHANGE_AT };

/* Pops a value, and appends it to an array. Stack: [-1, +0]. */
static void append(lua_State *L, int list_index)
{
    lua_rawseti(L, list_index, (lua_Integer)lua_rawlen(L, list_index) + 1);
}

/* Appends the change to the part's list for the group on top of the stack. Stack: [-0, +1]. */
static void add_to_group(lua_State *L, struct bytes change)
{
    const int group_index = lua_gettop(L);
    lua_pushvalue(L, group_index);
    if (lua_rawget(L, PART_AT) == LUA_TNIL) {
        lua_pop(L, 1);
        lua_createtable(L, 1, 0);
        lua_pushvalue(L, group_index);
        lua_pushvalue(L, -2);
        lua_rawset(L, PART_AT);
        lua_pushvalue(L, group_index);
        append(L, PART_AT);
    }
    if (lua_isnil(L, CHANGE_AT)) { /* All groups share one copy. */
        lua_pushlstring(L, (const char *)change.data, change.size);
        lua_replace(L, CHANGE_AT);
    }
    lua_pushvalue(L, CHANGE_AT);
    append(L, group_index + 1);
}

/* Adds a change to the list of each group whose prefix matches. Returns the number of lengths that it
 * has examined. Stack: [-0, +0]. */
static size_t add_to_part(lua_State *L, struct bytes change)
{
    const struct bytes key = key_of(change);
    size_t lengths = 0;
    lua_pushnil(L); /* CHANGE_AT */
    /* Each iteration leaves only the key for lua_next() above CHANGE_AT. */
    for (lua_pushnil(L); lua_next(L, LENGTHS_AT) != 0; lua_settop(L, CHANGE_AT + 1)) {
        const size_t length = (size_t)lua_tointeger(L, CHANGE_AT + 1);
        lengths++;
        if (length <= key.size) {
            lua_pushlstring(L, (const char *)key.data, length);
            if (lua_rawget(L, BY_PREFIX_AT) == LUA_TTABLE) {
                add_to_group(L, change);
            }
        }
    }
    lua_pop(L, 1);
    return lengths;
}

/* Batch:read_part(by_prefix, lengths, changes_max, is_single_entry) -> part, log index of its last
 * change, log index of the next change or nil. Reads the current change and some that follow it.
 * by_prefix maps each prefix to a table, its group, and `lengths` is the set of prefix lengths in use.
 * The part is an array of the groups that match a change, and also maps each of them to an array of
 * its encoded changes. Stack: [-0, +3]. */
static int batch_read_part(lua_State *L)
{
    /* A part ends with the change that reaches a limit. */
    enum { BYTES_MAX = 64 << 10, LOOKUPS_MAX = 2048, INSTRUCTIONS_PER_CHANGE = 30 };
    struct batch *b = luaL_checkudata(L, 1, BATCH_TYPE);
    luaL_checktype(L, BY_PREFIX_AT, LUA_TTABLE);
    luaL_checktype(L, LENGTHS_AT, LUA_TTABLE);
    const lua_Integer changes_max = luaL_checkinteger(L, CHANGES_MAX_AT);
    const bool is_single_entry = lua_toboolean(L, SINGLE_ENTRY_AT);
    lua_settop(L, SINGLE_ENTRY_AT);
    lua_createtable(L, 1, 1);
    uint64_t last_index, next_index = index_of(b->current);
    size_t bytes = 0, lookups = 0;
    lua_Integer count = 0;
    bool has_room;
    do {
        last_index = next_index;
        count++;
        bytes += b->current.size;
        lookups += add_to_part(L, b->current);
        next_index = advance(b);
        has_room = count < changes_max && bytes < BYTES_MAX && lookups < LOOKUPS_MAX;
    } while (has_room && next_index != 0 && (!is_single_entry || next_index == last_index));
    preempt_check_budget(L, (uint64_t)count * INSTRUCTIONS_PER_CHANGE);
    push_index(L, last_index);
    push_index(L, next_index);
    return 3;
}

/* Batch:encoded() -> the current change as MessagePack. Stack: [-0, +1]. */
static int batch_encoded(lua_State *L)
{
    const struct batch *b = luaL_checkudata(L, 1, BATCH_TYPE);
    lua_pushlstring(L, (const char *)b->current.data, b->current.size);
    return 1;
}

static int batch_close(lua_State *L)
{
    struct batch *b = luaL_checkudata(L, 1, BATCH_TYPE);
    slice_close(&b->reply);
    *b = (struct batch){0};
    return 0;
}

/* Continuation of core_changes(). Moves the task's reply into a new batch. */
static int changes_received(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    struct task *task = thread_app(L)->host->current;
    task_wake_reason(L); /* raises an error if the task was canceled */
    if (task->reply_err != ERR_OK) {
        return report_fail_reply(L, task->reply_err, task->reply_message);
    }
    struct batch *b = lua_newuserdatauv(L, sizeof *b, 0);
    *b = (struct batch){0};
    luaL_setmetatable(L, BATCH_TYPE);
    b->reply = task->reply;
    task->reply = (struct slice){0};
    b->unread = reader_of(slice_bytes(b->reply));
    read_map(&b->unread);
    const bool is_compacted = bytes_is(read_str(&b->unread, SIZE_MAX), "compacted");
    lua_pushinteger(L, (lua_Integer)read_u64(&b->unread));
    if (!is_compacted) {
        read_str(&b->unread, SIZE_MAX);
        b->unread_count = read_array(&b->unread);
    }
    lua_pushboolean(L, is_compacted);
    return 3;
}

/* Returns an optional string argument, whose data is NULL if it is absent. Stack: [-0, +0]. */
static struct bytes opt_bytes(lua_State *L, int index)
{
    size_t size;
    const char *text = luaL_optlstring(L, index, NULL, &size);
    return bytes_of(text, size);
}

/* changes(prefix, from, wait_ms, [first_key], [end_key], [last], [batch_bytes]) -> Batch, next index, compacted | nil, err.
 * The caller closes the batch. If compacted is true, the changes before the next index are lost. A nil prefix selects the
 * prefixes that were passed to watch_prefix(). first_key and end_key narrow the prefix; for last and
 * batch_bytes, see struct kv_history_query. Stack: [-0, +2 or +3]. */
static int core_changes(lua_State *L)
{
    const struct bytes prefix = opt_bytes(L, 1), first_key = opt_bytes(L, 4),
                       end_key = opt_bytes(L, 5);
    lua_Integer from = luaL_checkinteger(L, 2), wait_ms = luaL_checkinteger(L, 3);
    lua_Integer last = luaL_optinteger(L, 6, 0), batch_bytes = luaL_optinteger(L, 7, 0);
    const bool has_bounds = first_key.data != NULL || last != 0 || batch_bytes != 0;
    task_require_waitable(L);
    struct buffer params = {0};
    write_array(&params, has_bounds ? 7 : 3);
    if (prefix.data != NULL) {
        write_str(&params, prefix);
    } else {
        write_nil(&params);
    }
    write_i64(&params, from);
    write_i64(&params, wait_ms);
    if (has_bounds) {
        write_str(&params, first_key);
        write_str(&params, end_key);
        write_i64(&params, last);
        write_i64(&params, batch_bytes);
    }
    return request_wait_then(L, "changes", &params, changes_received);
}

/* watch_prefix(prefix) -> handle, index. Until the handle is released or collected, changes(nil)
 * includes the changes under the prefix from that index on. Stack: [-0, +2]. */
static int core_watch_prefix(lua_State *L)
{
    size_t size;
    const char *prefix = luaL_checklstring(L, 1, &size);
    struct watched_prefix **handle = lua_newuserdatauv(L, sizeof(struct watched_prefix *), 0);
    *handle = NULL;
    luaL_setmetatable(L, PREFIX_TYPE);
    uint64_t from_index;
    *handle =
        watched_prefixes_add(&thread_app(L)->host->watched, bytes_of(prefix, size), &from_index);
    lua_pushinteger(L, (lua_Integer)from_index);
    return 2;
}

/* unwatch_prefix(handle). Stack: [-0, +0]. */
static int core_unwatch_prefix(lua_State *L)
{
    struct watched_prefix **handle = luaL_checkudata(L, 1, PREFIX_TYPE);
    watched_prefixes_remove(&thread_app(L)->host->watched, *handle);
    *handle = NULL;
    return 0;
}

/* Returns the encoded change that is the first argument. Stack: [-0, +0]. */
static struct bytes check_change(lua_State *L)
{
    size_t size;
    const char *encoded = luaL_checklstring(L, 1, &size);
    return bytes_of(encoded, size);
}

/* change_index(encoded) -> log index. Stack: [-0, +1]. */
static int core_change_index(lua_State *L)
{
    push_index(L, index_of(check_change(L)));
    return 1;
}

static const char *name_event_field(struct bytes change_field)
{
    if (bytes_is(change_field, "before")) {
        return "previous";
    }
    return bytes_is(change_field, "key") ? "key" : "index";
}

/* Reads a change into the event on top of the stack. Errors are stored in r. Stack: [-0, +0]. */
static void read_event(lua_State *L, struct reader *r, const struct value_limits *limits,
                       bool omits_previous)
{
    size_t memory_bytes = 0;
    bool is_set = false;
    for (uint32_t left = read_map(r); left > 0 && r->err == ERR_OK; left--) {
        const struct bytes name = read_str(r, SIZE_MAX);
        if (bytes_is(name, "after")) {
            is_set = true;
            value_read_into(L, r, limits, &memory_bytes);
        } else if (omits_previous && bytes_is(name, "before")) {
            r->at = r->end; /* It is the last field. */
        } else if (value_read(L, r, limits, &memory_bytes) == ERR_OK) {
            lua_setfield(L, -2, name_event_field(name));
        }
    }
    lua_pushstring(L, is_set ? "set" : "delete");
    lua_setfield(L, -2, "type");
}

/* decode_event(encoded, keeps_values_encoded, omits_previous) -> mk.KvEvent without `last` | nil, err.
 * Stack: [-0, +1 or +2]. */
static int core_decode_event(lua_State *L)
{
    enum { EVENT_FIELDS = 10 };
    const struct bytes change = check_change(L);
    const struct value_limits limits = {.memory_bytes_max =
                                            thread_app(L)->memory.limit_bytes / MEMORY_SHARE,
                                        .keeps_values_encoded = lua_toboolean(L, 2)};
    const bool omits_previous = lua_toboolean(L, 3);
    struct reader r = reader_of(change);
    lua_createtable(L, 0, EVENT_FIELDS);
    read_event(L, &r, &limits, omits_previous);
    if (reader_end(&r) == ERR_OK) {
        return 1;
    }
    struct errmsg errmsg = {""};
    const enum err e = value_check_end(&r, &errmsg);
    return report_fail(L, e,
                       lua_pushfstring(L, "cannot decode the change at revision %I: %s",
                                       (LUAI_UACINT)index_of(change), errmsg.text));
}

void api_changes_add(lua_State *L)
{
    static const luaL_Reg methods[] = {
        {"next", batch_next},
        {"read_part", batch_read_part},
        {"encoded", batch_encoded},
        {"close", batch_close},
        {NULL, NULL},
    };
    static const luaL_Reg functions[] = {
        {"changes", core_changes},
        {"change_index", core_change_index},
        {"decode_event", core_decode_event},
        {"watch_prefix", core_watch_prefix},
        {"unwatch_prefix", core_unwatch_prefix},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
    luaL_newmetatable(L, PREFIX_TYPE);
    lua_pushcfunction(L, core_unwatch_prefix);
    lua_setfield(L, -2, "__gc");
    lua_pushliteral(L, "watched prefix");
    lua_setfield(L, -2, "__metatable");
    lua_pop(L, 1);
    luaL_newmetatable(L, BATCH_TYPE);
    lua_pushcfunction(L, batch_close);
    lua_setfield(L, -2, "__close");
    lua_pushcfunction(L, batch_close);
    lua_setfield(L, -2, "__gc");
    luaL_newlib(L, methods);
    lua_setfield(L, -2, "__index");
    lua_pushliteral(L, "changes"); /* scripts must not be able to install a finalizer */
    lua_setfield(L, -2, "__metatable");
    lua_pop(L, 1);
}
