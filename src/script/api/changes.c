/* moonkeeper.core: kv changes for mk.kv.watch. A batch of changes stays encoded, outside the Lua
 * heap, so a script spends neither time nor memory on the values of keys that it does not watch. */
#include <lauxlib.h>

#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"
#include "wire/view.h"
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
    struct bytes current; /* the change that Batch:next() has last returned, still encoded */
};

/* Batch:next() -> log index of the next change, or nil. Stack: [-0, +0 or +1]. */
static int batch_next(lua_State *L)
{
    struct batch *b = luaL_checkudata(L, 1, BATCH_TYPE);
    if (b->unread_count == 0) {
        return 0;
    }
    b->unread_count--;
    b->current = read_raw(&b->unread);
    lua_pushinteger(L, (lua_Integer)view_u64(b->current, "index"));
    return 1;
}

/* Appends the array on top of the stack to the array at index. If the value at index is nil,
 * creates the destination array first. Stack: [-0, +0]. */
static void append_all(lua_State *L, int index)
{
    if (lua_isnil(L, index)) {
        lua_newtable(L);
        lua_replace(L, index);
    }
    lua_Integer last = (lua_Integer)lua_rawlen(L, index), count = (lua_Integer)lua_rawlen(L, -1);
    for (lua_Integer i = 1; i <= count; i++) {
        lua_rawgeti(L, -1, i);
        lua_rawseti(L, index, last + i);
    }
}

/* Batch:match(by_prefix, lengths) -> array of the watches that match the current key, or nil.
 * by_prefix maps prefixes to arrays of watches, and `lengths` is the set of prefix lengths in use.
 * Stack: [-0, +1]. */
static int batch_match(lua_State *L)
{
    enum { BY_PREFIX = 2, LENGTHS, FOUND };
    const struct batch *b = luaL_checkudata(L, 1, BATCH_TYPE);
    luaL_checktype(L, BY_PREFIX, LUA_TTABLE);
    luaL_checktype(L, LENGTHS, LUA_TTABLE);
    struct reader r = reader_of(view_get(b->current, "key"));
    struct bytes key = read_str_or_bin(&r, SIZE_MAX);
    lua_settop(L, LENGTHS);
    lua_pushnil(L); /* FOUND */
    /* Each iteration leaves only the key for lua_next() above FOUND. */
    for (lua_pushnil(L); lua_next(L, LENGTHS) != 0; lua_settop(L, FOUND + 1)) {
        size_t length = (size_t)lua_tointeger(L, -2);
        if (length <= key.size) {
            lua_pushlstring(L, (const char *)key.data, length);
            if (lua_rawget(L, BY_PREFIX) == LUA_TTABLE) {
                append_all(L, FOUND);
            }
        }
    }
    return 1;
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
    struct bytes reply = slice_bytes(b->reply);
    uint64_t next = view_u64(reply, "next");
    const bool is_compacted = next == 0; /* The reply then has "compacted" instead. */
    if (!is_compacted) {
        b->unread = reader_of(view_get(reply, "changes"));
        b->unread_count = read_array(&b->unread);
    }
    lua_pushinteger(L, (lua_Integer)(is_compacted ? view_u64(reply, "compacted") : next));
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

/* decode_change(encoded, keeps_values_encoded) -> {index, key, after, before} | nil, err. Stack: [-0, +1 or +2]. */
static int core_decode_change(lua_State *L)
{
    size_t size;
    const char *encoded = luaL_checklstring(L, 1, &size);
    const struct value_limits limits = {.memory_bytes_max =
                                            thread_app(L)->memory.limit_bytes / MEMORY_SHARE,
                                        .keeps_values_encoded = lua_toboolean(L, 2)};
    struct errmsg errmsg = {""};
    enum err e = value_decode(L, bytes_of(encoded, size), &limits, &errmsg);
    if (e == ERR_OK) {
        return 1;
    }
    lua_Integer index = (lua_Integer)view_u64(bytes_of(encoded, size), "index");
    return report_fail(L, e,
                       lua_pushfstring(L, "cannot decode the change at revision %I: %s",
                                       (LUAI_UACINT)index, errmsg.text));
}

void api_changes_add(lua_State *L)
{
    static const luaL_Reg methods[] = {
        {"next", batch_next},   {"match", batch_match}, {"encoded", batch_encoded},
        {"close", batch_close}, {NULL, NULL},
    };
    static const luaL_Reg functions[] = {
        {"changes", core_changes},
        {"decode_change", core_decode_change},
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
