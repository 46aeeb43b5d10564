#include "script/hooks/commit_hook.h"

#include <lauxlib.h>

#include "base/min.h"
#include "script/core/app.h"
#include "script/hooks/health.h"
#include "script/hooks/hook.h"

/* Time for the running call of a commit hook that new settings have removed, as in a reload. */
enum { LAST_CALL_US = 2000000 };

void commit_hook_init(struct hook *hook, const struct hook_spec *spec, const struct hook *old)
{
    hook->commits = (struct commit_hook){
        .from_index = spec->from_index,
        .filter = spec->filter,
        .fields = spec->fields,
        .batch_max = spec->batch_max,
        .batch_limit = spec->batch_max,
        .is_durable = hook->is_declared || (old != NULL && old->commits.is_durable),
    };
    if (hook->is_declared) {
        positions_declare(hook);
    }
}

void commit_hook_start(struct hook *hook)
{
    hook->commits.cursor_id = ++hook->app->host->cursors;
    feed_subscribe(hook, hook->commits.from_index);
}

void commit_hook_stop(struct hook *hook)
{
    if (hook->app->phase != APP_STAGED) { /* A staged hook has no subscription yet. */
        feed_unsubscribe(hook);
    }
    if (hook->commits.is_durable && hook->app->is_applying_settings) {
        positions_hand_over(hook);
        hook_limit_call(hook, LAST_CALL_US);
    }
}

void commit_hook_release(struct hook *hook)
{
    positions_detach(hook);
    if (hook->commits.is_durable) {
        hooks_wake_app(hook->app); /* New settings may have given its successor another name. */
    }
}

bool commit_hook_is_batch(const struct hook *hook)
{
    return !hook->commits.is_gap_called && hook->commits.called.last != hook->commits.called.first;
}

/* Pushes a list of this entry and the following ones that are in memory. Updates the hook's
 * batch_limit, and extends hook->commits.called over the list. Stack: [-0, +1]. Raises: out of
 * memory. */
static void push_batch(lua_State *L, struct hook *hook, struct feed_item item)
{
    enum { BATCH_BYTES_MAX = 256 << 10 }; /* A larger entry forms its own batch. */
    /* Batches start again at one entry after a failure, so a hook that cannot handle some entry
     * ends up failing on that entry alone. */
    if (hook->failures.count > 0 || item.first <= hook->commits.single_until) {
        hook->commits.batch_limit = 1;
    } else {
        hook->commits.batch_limit =
            (uint32_t)min_u64(2 * (uint64_t)hook->commits.batch_limit, hook->commits.batch_max);
    }
    struct feed_cursor ahead = hook->commits.cursor;
    uint32_t count = 0;
    size_t bytes = 0;
    lua_newtable(L);
    do {
        hook->commits.called.last = item.last;
        bytes += item.entry.size_bytes;
        commit_event_push(L, &item, hook->app->host->view.term, hook->commits.fields);
        lua_rawseti(L, -2, ++count);
    } while (count < hook->commits.batch_limit && feed_peek_further(hook, &ahead, &item) &&
             bytes + item.entry.size_bytes <= BATCH_BYTES_MAX);
}

/* Stack: [-0, +1]. Raises: out of memory. */
static void push_gap(lua_State *L, const struct feed_item *gap)
{
    lua_createtable(L, 0, 2);
    lua_pushinteger(L, (lua_Integer)gap->first);
    lua_setfield(L, -2, "from");
    lua_pushinteger(L, (lua_Integer)gap->last);
    lua_setfield(L, -2, "to");
}

/* Reports how long the hook has been writing without becoming idle, to detect a hook that triggers
 * itself. Such a hook waits for each commit, so the rate of its writes would not reveal it. */
static void on_write(const struct task *call)
{
    struct hook *hook = call->owner;
    if (hook->commits.writing_since_us == 0) {
        hook->commits.writing_since_us = host_now_us(hook->app->host);
    }
    overuse_on_hook_write(hook->app, hook->commits.writing_since_us, &hook->origin);
}

struct start {
    struct hook *hook;
    const struct feed_item *item;
};

/* Runs under app_protect(). */
static int start_call(lua_State *L)
{
    const struct start *start = lua_touserdata(L, 1);
    struct hook *hook = start->hook;
    const struct feed_item *item = start->item;
    const uint64_t term = hook->app->host->view.term;
    luaL_checkstack(L, 8, NULL);
    hook_push(L, hook);
    lua_getiuservalue(L, -1, item->is_gap ? HOOK_UV_ON_GAP : HOOK_UV_FUNCTION);
    if (item->is_gap) {
        push_gap(L, item);
    } else if (hook->commits.batch_max != 0) {
        push_batch(L, hook, *item);
        if (commit_hook_is_batch(hook)) {
            /* The hook, which is below the function, keeps the list for end_batch(). */
            lua_pushvalue(L, -1);
            lua_setiuservalue(L, -4, HOOK_UV_BATCH);
        }
    } else {
        commit_event_push(L, item, term, hook->commits.fields);
    }
    hook_spawn_call(L, hook);
    hook->call->on_write = on_write;
    hook->call->event_term = term;
    hook->call->event_index = item->first;
    return 0;
}

void commit_hook_dispatch(struct hook *hook)
{
    struct feed_item item;
    const bool is_stopping = hook->commits.is_durable && host_is_shutting_down(hook->app->host);
    const bool may_not_attach = is_stopping && hook->commits.position == NULL;
    if (may_not_attach || deadline_is_set(&hook->retry) || !positions_attach(hook)) {
        return;
    }
    const bool has_item = feed_peek(hook, &item);
    /* During a shutdown, the position of a durable hook is saved for the last time. The hook starts
     * no more calls, because the next process would repeat them. It has still passed the entries that
     * it does not receive, such as the time of the stop, which a recovery would report as a gap. */
    if (is_stopping) {
        return;
    }
    if (hook->commits.cursor.next_index > hook->failures.index) {
        hook->failures.count = 0; /* The entry is gone, or no longer matches the filter. */
    }
    if (!has_item) {
        hook_note_no_item(hook);
        return;
    }
    hook_note_item(hook, &item);
    hook->commits.called = (struct commit_range){.first = item.first, .last = item.last};
    hook->commits.is_gap_called = item.is_gap;
    if (item.is_gap && !hook->commits.handles_gaps) {
        /* There is no function to call, and hook_note_item() has recorded the loss. */
        commit_hook_advance(hook);
        hook_wake(hook);
        return;
    }
    hook->app->host->stats.commits_delivered++;
    hook_invoke(hook, start_call, &(struct start){.hook = hook, .item = &item});
}

void commit_hook_push_map_errors(lua_State *L)
{
    static const char key;
    if (lua_rawgetp(L, LUA_REGISTRYINDEX, &key) == LUA_TNIL) {
        lua_pop(L, 1);
        lua_newtable(L);
        lua_createtable(L, 0, 1);
        lua_pushliteral(L, "k");
        lua_setfield(L, -2, "__mode");
        lua_setmetatable(L, -2);
        lua_pushvalue(L, -1);
        lua_rawsetp(L, LUA_REGISTRYINDEX, &key);
    }
}

struct batch_end {
    const struct task *call;
    bool is_handled; /* the result of the call counts for all entries of the batch */
};

/* Releases the list that the call has received. Sets is_handled if the call has returned the very
 * error that mk.task.map returned for that list. Runs under app_protect(). */
static int end_batch(lua_State *L)
{
    enum { HOOK_AT = 2, MAP_ERRORS_AT = 3 };
    struct batch_end *end = lua_touserdata(L, 1);
    luaL_checkstack(L, 8, NULL);
    hook_push(L, end->call->owner);
    commit_hook_push_map_errors(L);
    lua_getiuservalue(L, HOOK_AT, HOOK_UV_BATCH);
    lua_pushnil(L);
    lua_setiuservalue(L, HOOK_AT, HOOK_UV_BATCH);
    lua_rawget(L, MAP_ERRORS_AT); /* Replaces the list with its error, or nil. */
    if (!end->is_handled && lua_checkstack(end->call->L, 1)) {
        /* The results of a hook call remain on its thread, and the error is the second. */
        lua_pushvalue(end->call->L, 2);
        lua_xmove(end->call->L, L, 1);
        end->is_handled = lua_rawequal(L, -1, -2);
    }
    return 0;
}

bool commit_hook_end_batch(struct hook *hook, const struct task *call)
{
    if (!commit_hook_is_batch(hook)) {
        return true;
    }
    const bool has_returned_conflict =
        call->outcome == TASK_RETURNED && call->ending.tolerated != ERR_OK;
    struct batch_end end = {.call = call, .is_handled = !has_returned_conflict};
    app_protect(hook->app, end_batch, &end);
    if (!end.is_handled) {
        hook->commits.single_until = hook->commits.called.last;
    }
    return end.is_handled;
}

void commit_hook_advance(struct hook *hook)
{
    if (hook->commits.cursor.next_index > hook->commits.called.last) {
        return; /* The hook was disabled, or an operator skipped the entry, during the call. */
    }
    feed_advance(hook, hook->commits.called.last);
    hook->app->host->positions.has_deliveries |= hook->commits.is_durable;
    const struct script_observer *observer = &hook->app->host->options.observer;
    if (observer->commit != NULL) {
        const struct script_delivery delivery = {.name = hook->name,
                                                 .filter = &hook->commits.filter,
                                                 .cursor = hook->commits.cursor_id,
                                                 .first = hook->commits.called.first,
                                                 .last = hook->commits.called.last,
                                                 .is_gap = hook->commits.is_gap_called};
        observer->commit(observer->ctx, &delivery);
    }
}

uint64_t commit_hook_lag(const struct hook *hook)
{
    const struct script_host *host = hook->app->host;
    const uint64_t applied = max_u64(host->view.last_applied, host->feed.last_index);
    uint64_t next = hook->commits.cursor.next_index;
    const bool has_started = !hook->commits.cursor.awaits_start && next != 0;
    if (hook->state == HOOK_OFF || !has_started || applied < next) {
        return 0;
    }
    return applied - next + 1;
}
