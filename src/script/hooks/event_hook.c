#include "script/hooks/event_hook.h"

#include <lauxlib.h>
#include <string.h>
#include <xxhash.h>

#include "lua/value.h"
#include "script/core/manager_state.h"
#include "script/hooks/hook.h"
#include "script/hooks/states.h"
#include "script/tasks/span.h"

enum { CATCH_UP_US = 60000000, RECENT_EVENTS_MAX = 64 };

/* ---- registration ---------------------------------------------------------------------------- */

/* Returns the hash of the lines [first, last] of a source file, or the seed if it is unknown. */
static uint64_t hash_lines(const struct app *app, const char *path, int first, int last,
                           uint64_t seed)
{
    struct bytes text;
    bool is_from_spec;
    if (!sources_find(&app->sources, path, &text, &is_from_spec)) {
        return seed;
    }
    size_t lo = 0, hi = 0;
    for (int line = 1; line <= last && hi < text.size; line++) {
        lo = line <= first ? hi : lo;
        const uint8_t *end = memchr(text.data + hi, '\n', text.size - hi);
        hi = end != NULL ? (size_t)(end - text.data) + 1 : text.size;
    }
    return hi > lo ? XXH3_64bits_withSeed(text.data + lo, hi - lo, seed) : seed;
}

/* Returns a hash of the source lines that register the hook and that define its function. The hook is
 * on top of the stack. Stack: [-0, +0]. */
static uint64_t hash_text(lua_State *L, const struct hook *hook)
{
    lua_Debug function;
    lua_getiuservalue(L, -1, HOOK_UV_FUNCTION);
    lua_getinfo(L, ">S", &function);
    const struct task_location *origin = &hook->origin;
    return hash_lines(hook->app, function.source + (function.source[0] == '@'),
                      function.linedefined, function.lastlinedefined,
                      hash_lines(hook->app, origin->file, origin->line, origin->line, 0));
}

void event_hook_init(lua_State *L, struct hook *hook, const struct hook_spec *spec)
{
    hook->events = (struct event_hook){.replay = spec->replay, .group = spec->group};
    if (hook->is_declared && spec->group != GROUP_NONE) {
        hook->events.text_hash = hash_text(L, hook);
    }
}

/* ---- event queue ----------------------------------------------------------------------------- */

/* Returns true if the event fits. In a full queue, a state event evicts the event it supersedes. */
static bool queue_reserve(struct hook *hook, const struct script_event *event)
{
    struct event_queue *queue = &hook->events.queue;
    bool fits = queue->count == 0 || queue->bytes + event->fields.size <= MESSAGES_BYTES_MAX;
    if (queue->count < hook->app->host->options.limits.events_max && fits) {
        return true;
    }
    if (event_state_of(event->name) == STATE_NONE) {
        return false;
    }
    /* The hook must receive the current state, so the limit yields if nothing can be evicted. */
    for (uint32_t i = queue->count; i-- > 0;) {
        if (states_can_evict(hook->app->host, event, event_queue_at(queue, i)->event)) {
            queued_event_release(event_queue_take(queue, i));
            break;
        }
    }
    return true;
}

static void queue_push(struct hook *hook, struct queued_event *queued)
{
    if (queue_reserve(hook, queued->event)) {
        event_queue_insert(&hook->events.queue, queued);
        if (hook->events.group != GROUP_NONE) {
            states_limit_repetition(hook);
        }
    } else {
        hook->events.dropped++;
        hook->app->host->stats.events_dropped++;
    }
}

void event_hook_queue_missed(struct hook *hook, struct queued_event *queued)
{
    if (event_queue_contains(&hook->events.queue, queued)) {
        return;
    }
    /* An event on which the predecessor has failed is still news. It returns to the queue, because
     * a repetition would come after the later events that the other hooks are about to receive. */
    if (!event_queue_remove(&hook->events.failed, queued)) {
        event_queue_push(&hook->events.replayed, queued);
    }
    queue_push(hook, queued);
}

void event_hook_stop(struct hook *hook)
{
    event_queue_close(&hook->events.queue);
    event_queue_close(&hook->events.failed);
    event_queue_close(&hook->events.replayed);
    if (hook->events.group != GROUP_NONE) {
        states_wake_group(hook); /* The others may have been waiting for these events. */
    }
    if (hook->is_declared && hook->app->is_applying_settings) {
        hook_leave_failures(hook);
    }
}

void event_hook_inherit_queue(struct hook *hook, struct hook *old)
{
    hook->events.queue = old->events.queue;
    hook->events.failed = old->events.failed;
    old->events.queue = old->events.failed = (struct event_queue){0};
    for (uint32_t i = 0; i < old->events.replayed.count; i++) {
        struct queued_event *queued = event_queue_at(&old->events.replayed, i);
        if (event_queue_contains(&hook->events.queue, queued) ||
            event_queue_contains(&hook->events.failed, queued)) {
            event_queue_push(&hook->events.replayed, queued);
        }
    }
}

void event_hook_catch_up(struct hook *hook, uint64_t after_seq)
{
    const struct script_host *host = hook->app->host;
    for (uint32_t i = 0; i < host->recent.count && !hook->events.replay; i++) {
        struct queued_event *queued = event_queue_at(&host->recent, i);
        if (queued->event->seq > after_seq && hook_wants_event(hook, queued->event) &&
            (hook->events.group == GROUP_NONE || queued->is_current) &&
            host_now_us(host) - queued->at_us < CATCH_UP_US) {
            queue_push(hook, queued);
        }
    }
}

/* ---- delivery -------------------------------------------------------------------------------- */

/* Retains an event for event_hook_catch_up(). Skips custom events, except those that apps
 * submit to the event history before the manager has started. */
static void retain_recent(struct script_host *host, struct queued_event *queued)
{
    const char *name = queued->event->name;
    bool is_awaited = host->manager != NULL && host->manager->app->state == APP_STARTING &&
                      strcmp(name, "moonkeeper.history") == 0;
    if (!is_awaited && strchr(name, '.') != NULL) {
        return;
    }
    if (host->recent.count == RECENT_EVENTS_MAX) {
        queued_event_release(event_queue_take(&host->recent, 0));
    }
    event_queue_push(&host->recent, queued);
}

bool hook_wants_event(const struct hook *hook, const struct script_event *event)
{
    return hook->kind == HOOK_EVENT && hook->state == HOOK_ON &&
           strcmp(hook->event, event->name) == 0 &&
           (!event->is_recovered || hook->is_declared || hook->events.replay);
}

void hooks_deliver(struct script_host *host, struct script_event *event_take)
{
    struct queued_event *queued = queued_event_new(event_take, host_now_us(host));
    if (event_take->seq <= host->event_seq) {
        /* Events generated by the host use the same sequence of numbers. */
        event_take->seq = host->event_seq + 1;
    }
    host->event_seq = event_take->seq;
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook_wants_event(hook, event_take)) {
            queue_push(hook, queued);
            hook_wake(hook);
        }
    }
    states_on_event(host, queued);
    if (!event_take->is_recovered) {
        retain_recent(host, queued);
    }
    queued_event_release(queued);
}

void hooks_emit(struct script_host *host, const char *name, struct bytes fields)
{
    const struct script_observer *observer = &host->options.observer;
    if (observer->event != NULL) {
        observer->event(observer->ctx, name, host->view.term, fields);
    }
    struct script_event *event = script_event_new(name);
    event->time_ms = clock_wall_ms(host->options.clock);
    event->term = host->view.term;
    event->fields = slice_copy(fields);
    hooks_deliver(host, event);
}

/* ---- calls ----------------------------------------------------------------------------------- */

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

static void push_event(lua_State *L, const struct hook *hook, const struct queued_event *queued)
{
    const struct script_event *event = queued->event;
    int top = lua_gettop(L);
    if (value_decode(L, slice_bytes(event->fields), NULL, NULL) != ERR_OK || !lua_istable(L, -1)) {
        lua_settop(L, top);
        lua_createtable(L, 0, 4);
    }
    set_text(L, "name", event->name);
    set_u64(L, "seq", event->seq);
    set_u64(L, "time_ms", (uint64_t)event->time_ms);
    set_u64(L, "term", event->term);
    if (event->is_recovered || event_queue_contains(&hook->events.replayed, queued)) {
        lua_pushboolean(L, true);
        lua_setfield(L, -2, "replayed");
    }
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
    const struct queued_event *queued;
};

/* Runs under app_protect(). */
static int start_call(lua_State *L)
{
    const struct start *start = lua_touserdata(L, 1);
    struct hook *hook = start->hook;
    luaL_checkstack(L, 8, NULL);
    hook_push(L, hook);
    lua_getiuservalue(L, -1, HOOK_UV_FUNCTION);
    push_event(L, hook, start->queued);
    const uint64_t index = u64_field(L, "index");
    hook_spawn_call(L, hook);
    hook->call->event_term = start->queued->event->term;
    hook->call->event_index = index;
    span_begin_run(hook->call, &hook->origin);
    return 0;
}

void event_hook_dispatch(struct hook *hook)
{
    hook_expire_failures(hook);
    if (hook->events.group != GROUP_NONE) {
        struct start start = {.hook = hook, .queued = states_begin_call(hook)};
        if (start.queued != NULL) {
            hook_invoke(hook, start_call, &start);
        }
    } else if (hook->events.queue.count > 0) {
        struct queued_event *queued = event_queue_take(&hook->events.queue, 0);
        hook_invoke(hook, start_call, &(struct start){.hook = hook, .queued = queued});
        queued_event_release(queued);
    }
}

uint64_t event_hook_lag(const struct hook *hook)
{
    return hook->events.queue.count + (states_find_retry(hook) != NULL);
}
