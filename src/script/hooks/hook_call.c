/* Hook invocation: event tables, dispatch, completion and statistics. */
#include <inttypes.h>
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "lua/value.h"
#include "script/hooks/hook.h"
#include "script/report.h"
#include "wire/entry.h"

#define TRIP_US_MAX (3600 * UINT64_C(1000000))

/* ---- event tables ---------------------------------------------------------------------------- */

static void set_text(lua_State *L, const char *key, const char *value)
{
    lua_pushstring(L, value);
    lua_setfield(L, -2, key);
}

static void set_u64(lua_State *L, const char *key, uint64_t value)
{
    lua_pushinteger(L, (lua_Integer)value);
    lua_setfield(L, -2, key);
}

/* Pushes the decoded value, or nil if the input is empty or malformed. Log contents are
 * untrusted. */
static void push_value(lua_State *L, struct bytes input)
{
    if (input.size == 0 || value_decode(L, input, NULL, NULL) != ERR_OK) {
        lua_pushnil(L);
    }
}

static void push_event(lua_State *L, const struct script_event *event)
{
    push_value(L, slice_bytes(event->fields));
    if (!lua_istable(L, -1)) {
        lua_pop(L, 1);
        lua_createtable(L, 0, 4);
    }
    set_text(L, "name", event->name);
    set_u64(L, "seq", event->seq);
    set_u64(L, "time_ms", (uint64_t)event->time_ms);
    set_u64(L, "term", event->term);
}

static void set_command(lua_State *L, const struct entry *entry)
{
    struct entry_origin origin;
    struct reader r = reader_of(entry_command(entry->payload, &origin));
    if (origin.user.size > 0) {
        lua_pushlstring(L, (const char *)origin.user.data, origin.user.size);
        lua_setfield(L, -2, "user");
    }
    uint32_t count = read_array(&r);
    if (r.err != ERR_OK || count == 0) {
        return;
    }
    push_value(L, read_raw(&r));
    lua_setfield(L, -2, "cmd");
    if (count > 1) {
        push_value(L, read_raw(&r));
        lua_setfield(L, -2, "args");
    }
}

/* Writes value in decimal, ending just before end. Returns a pointer to the first digit. */
static char *put_digits(char *end, uint64_t value)
{
    do {
        *--end = (char)('0' + value % 10);
        value /= 10;
    } while (value > 0);
    return end;
}

/* Pushes "TERM-INDEX". Avoids printf, which would add about 10% to the cost of a hook call. */
static void push_id(lua_State *L, const struct commit_item *item)
{
    char text[2 * 20 + 1];
    char *end = text + sizeof text;
    char *at = put_digits(end, item->index);
    *--at = '-';
    at = put_digits(at, item->term);
    lua_pushlstring(L, at, (size_t)(end - at));
}

static void push_commit(lua_State *L, const struct script_host *host,
                        const struct commit_item *item)
{
    struct entry entry;
    lua_createtable(L, 0, 17);
    set_text(L, "name", "commit");
    set_u64(L, "seq", item->index);
    set_u64(L, "term", host->view.term);
    set_u64(L, "index", item->index);
    set_u64(L, "entry_term", item->term);
    set_u64(L, "size", item->entry.size);
    push_id(L, item);
    lua_setfield(L, -2, "id");
    if (entry_decode(slice_bytes(item->entry), &entry) != ERR_OK) {
        set_text(L, "kind", "unknown");
        return;
    }
    set_u64(L, "cluster_time_ms", (uint64_t)entry.cluster_time_ms);
    set_u64(L, "wall_ms", (uint64_t)entry.wall_ms);
    set_u64(L, "time_ms", (uint64_t)entry.wall_ms); /* common to all events */
    set_text(L, "kind", entry_kind_name(entry.kind));
    if (entry.machine.size > 0) {
        lua_pushlstring(L, (const char *)entry.machine.data, entry.machine.size);
        lua_setfield(L, -2, "sm");
    }
    if (entry.kind == ENTRY_COMMAND) {
        set_command(L, &entry);
    }
    if (!item->has_result) {
        return;
    }
    push_value(L, slice_bytes(item->result));
    lua_setfield(L, -2, "result");
    lua_pushboolean(L, item->err == ERR_OK && !item->repeated);
    lua_setfield(L, -2, "applied");
    if (item->err != ERR_OK) {
        set_text(L, "err", err_name(item->err));
    }
}

/* ---- start ----------------------------------------------------------------------------------- */

const struct task *hook_enclosing_call(const struct task *task)
{
    while (task != NULL && task->kind != TASK_HOOK) {
        task = task->parent;
    }
    return task;
}

static uint64_t u64_field(lua_State *L, const char *key)
{
    lua_getfield(L, -1, key);
    uint64_t value = lua_isinteger(L, -1) ? (uint64_t)lua_tointeger(L, -1) : 0;
    lua_pop(L, 1);
    return value;
}

struct start {
    struct hook *hook;
    const struct script_event *event;
    const struct commit_item *commit;
};

/* Runs under app_protect(). */
static int start_call(lua_State *L)
{
    const struct start *start = lua_touserdata(L, 1);
    struct hook *hook = start->hook;
    luaL_checkstack(L, 8, NULL);
    hook_push(L, hook);
    lua_getiuservalue(L, -1, HOOK_UV_FUNCTION);
    if (start->commit != NULL) {
        push_commit(L, hook->app->host, start->commit);
    } else {
        push_event(L, start->event);
    }
    uint64_t term = u64_field(L, "term"), index = u64_field(L, "index");
    struct task_spec spec = {.kind = TASK_HOOK,
                             .parent = hook->owner,
                             .where = hook->where,
                             .on_finish = hook_on_call_finished,
                             .owner = hook};
    hook->call = task_spawn(L, &spec, 1);
    hook_restrict_call(L, hook);
    hook->call->event_term = term;
    hook->call->event_index = index;
    return 0;
}

static void count_failure(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    hook->errors++;
    host->stats.hook_errors++;
    hook->failures++;
    if (hook->failures < HOOK_FAILURES_TO_TRIP || hook->removed || hook->kind == HOOK_LEAD) {
        return;
    }
    log_warn(host->options.log, "hook paused after repeated failures",
             log_text("app", hook->app->name), log_text("event", hook->event),
             log_text("hook", hook->name), log_u64("failures", hook->failures),
             log_u64("pause_ms", hook->trip_us / 1000));
    hook->state = HOOK_TRIPPED;
    deadline_set(&host->deadlines, &hook->trip, host_now_us(host) + hook->trip_us);
    hook->trip_us = hook->trip_us * 2 < TRIP_US_MAX ? hook->trip_us * 2 : TRIP_US_MAX;
    if (hook->kind == HOOK_COMMIT) {
        feed_park(host, hook);
    }
}

static void invoke_hook(struct hook *hook, const struct start *start)
{
    struct script_host *host = hook->app->host;
    hook->calls++;
    host->stats.hook_calls++;
    if (!app_protect(hook->app, start_call, (void *)start)) {
        count_failure(hook);
        hook_wake(hook);
        return;
    }
    hook->call_start_us = host_now_us(host);
    if (hook->timeout_us != 0) {
        deadline_set(&host->deadlines, &hook->timeout, hook->call_start_us + hook->timeout_us);
    }
}

static void dispatch_commit(struct hook *hook)
{
    const struct commit_item *item;
    if (!feed_peek(hook->app->host, hook, &item)) {
        return;
    }
    struct start start = {.hook = hook, .commit = item};
    const struct script_observer *observer = &hook->app->host->options.observer;
    if (observer->commit != NULL) {
        observer->commit(observer->ctx, hook->cursor.id, item->index);
    }
    invoke_hook(hook, &start);
    feed_advance(hook, item);
    hook->app->host->stats.commits_delivered++;
    if (hook->once) {
        hook_remove(hook);
    }
}

static void dispatch_event(struct hook *hook)
{
    struct queued_event *queued = hook_dequeue(hook);
    if (queued == NULL) {
        return;
    }
    struct start start = {.hook = hook, .event = queued->event};
    invoke_hook(hook, &start);
    queued_event_release(queued);
    if (hook->once) {
        hook_remove(hook);
    }
}

/* Returns false if a reload has suspended the hook. */
static bool can_dispatch(const struct hook *hook)
{
    enum app_phase phase = hook->app->phase;
    return phase == APP_LIVE || (phase == APP_PAUSED && hook->kind == HOOK_LEAD);
}

void hook_dispatch(struct hook *hook)
{
    if (hook->call != NULL || hook->lead.tasks > 0) {
        return;
    }
    if (hook->removed) {
        hook_release(hook);
    } else if (!can_dispatch(hook)) {
        return;
    } else if (hook->state == HOOK_ON && hook->kind == HOOK_COMMIT) {
        dispatch_commit(hook);
    } else if (hook->state == HOOK_ON && hook->kind == HOOK_EVENT) {
        dispatch_event(hook);
    } else if (hook->state == HOOK_ON && hook->kind == HOOK_LEAD) {
        lead_dispatch(hook);
    }
}

/* ---- completion ------------------------------------------------------------------------------ */

void hook_on_call_finished(struct task *task)
{
    struct hook *hook = task->owner;
    struct script_host *host = hook->app->host;
    ASSERT(hook->call == task);
    uint64_t took_us = host_now_us(host) - hook->call_start_us;
    hook->durations_us[(hook->calls - 1) % HOOK_DURATIONS] =
        took_us < UINT32_MAX ? (uint32_t)took_us : UINT32_MAX;
    histogram_add(&hook->durations, took_us);
    hook->killed += task->outcome == TASK_WAS_KILLED;
    hook->call = NULL;
    deadline_clear(&host->deadlines, &hook->timeout);
    hooks_remove_by_owner(task);
    bool timed_out =
        task->canceled == ERR_TIMEOUT && (task->outcome == TASK_WAS_CANCELED || task->has_returned);
    if (timed_out) {
        report_error(hook->app, task, task->where, task->cancel_reason, NULL,
                     hook->app->errors + 1);
    }
    if (task->outcome == TASK_RETURNED && !timed_out) {
        hook->failures = 0;
        hook->trip_us = HOOK_TRIP_US;
    } else if (task->outcome != TASK_WAS_CANCELED || timed_out) {
        count_failure(hook);
    }
    if (hook->kind == HOOK_LEAD) {
        lead_on_finished(hook, task);
    }
    hook_wake(hook);
}

/* ---- statistics ------------------------------------------------------------------------------ */

uint64_t hook_p99_us(const struct hook *hook)
{
    uint64_t ended = hook->calls - (hook->call != NULL);
    size_t count = ended < HOOK_DURATIONS ? (size_t)ended : HOOK_DURATIONS;
    if (count == 0) {
        return 0;
    }
    /* Collect the slowest 1% in descending order; the last element is the p99. */
    uint32_t longest[HOOK_DURATIONS / 100 + 1] = {0};
    size_t kept = count - (count * 99 - 1) / 100;
    for (size_t i = 0; i < count; i++) {
        uint32_t moving_us = hook->durations_us[i];
        for (size_t at = 0; at < kept && moving_us > 0; at++) {
            if (moving_us > longest[at]) {
                uint32_t shorter_us = longest[at];
                longest[at] = moving_us;
                moving_us = shorter_us;
            }
        }
    }
    return longest[kept - 1];
}

uint64_t hook_lag(const struct hook *hook)
{
    if (hook->kind != HOOK_COMMIT) {
        return hook->queue_count;
    }
    const struct script_host *host = hook->app->host;
    uint64_t applied = host->view.last_applied;
    if (applied < host->feed.last_index) {
        applied = host->feed.last_index;
    }
    uint64_t next = hook->cursor.next_index;
    return next == 0 || applied < next ? 0 : applied - next + 1;
}

const char *hook_state_name(enum hook_state state)
{
    static const char *const names[] = {"on", "tripped", "off"};
    return names[state];
}
