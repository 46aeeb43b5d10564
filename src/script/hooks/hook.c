#include "script/hooks/hook.h"
#include "script/hooks/event_kinds.h"

#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "script/apps/manager.h"
#include "script/debug/task_info.h"
#include "script/thread.h"

enum { CATCH_UP_US = 60000000 };

/* Registry key of the table that anchors hooks by address. */
static const char anchors_key;

void hooks_open(lua_State *L)
{
    lua_newtable(L);
    lua_rawsetp(L, LUA_REGISTRYINDEX, &anchors_key);
}

bool hook_push(lua_State *L, const struct hook *hook)
{
    lua_rawgetp(L, LUA_REGISTRYINDEX, &anchors_key);
    lua_rawgetp(L, -1, hook);
    lua_remove(L, -2);
    return !lua_isnil(L, -1);
}

void queued_event_release(struct queued_event *queued)
{
    ASSERT(queued->references > 0);
    if (--queued->references == 0) {
        script_event_free(queued->event);
        free(queued);
    }
}

/* ---- event queue ----------------------------------------------------------------------------- */

static struct queued_event **queue_at(struct hook *hook, uint32_t i)
{
    return &hook->queue[(hook->queue_head + i) & (hook->queue_capacity - 1)];
}

static struct queued_event *queue_remove(struct hook *hook, uint32_t i)
{
    struct queued_event *queued = *queue_at(hook, i);
    hook->queue_bytes -= queued->event->fields.size;
    for (; i + 1 < hook->queue_count; i++) {
        *queue_at(hook, i) = *queue_at(hook, i + 1);
    }
    hook->queue_count--;
    return queued;
}

static struct queued_event *queue_pop(struct hook *hook)
{
    struct queued_event *queued = *queue_at(hook, 0);
    hook->queue_bytes -= queued->event->fields.size;
    hook->queue_head++;
    hook->queue_count--;
    return queued;
}

struct queued_event *hook_dequeue(struct hook *hook)
{
    return hook->queue_count > 0 ? queue_pop(hook) : NULL;
}

/* Returns true if the event fits. In a full queue, a state event evicts the event it supersedes. */
static bool queue_reserve(struct hook *hook, const struct script_event *event)
{
    bool fits =
        hook->queue_count == 0 || hook->queue_bytes + event->fields.size <= MESSAGES_BYTES_MAX;
    if (hook->queue_count < hook->app->host->options.limits.events_max && fits) {
        return true;
    }
    enum event_state state = event_state_of(event->name);
    if (state == STATE_NONE || state == STATE_LEADING) {
        return false;
    }
    for (uint32_t i = hook->queue_count; i-- > 0;) {
        if (event_same_state((*queue_at(hook, i))->event, event)) {
            queued_event_release(queue_remove(hook, i));
            return true;
        }
    }
    return false;
}

static void queue_push(struct hook *hook, struct queued_event *queued)
{
    if (!queue_reserve(hook, queued->event)) {
        hook->dropped++;
        hook->app->host->stats.events_dropped++;
        return;
    }
    if (hook->queue_count == hook->queue_capacity) {
        uint32_t capacity = hook->queue_capacity == 0 ? 4 : hook->queue_capacity * 2;
        struct queued_event **grown = alloc_zeroed(capacity, sizeof(struct queued_event *));
        for (uint32_t i = 0; i < hook->queue_count; i++) {
            grown[i] = *queue_at(hook, i);
        }
        free(hook->queue);
        hook->queue = grown;
        hook->queue_head = 0;
        hook->queue_capacity = capacity;
    }
    hook->queue_count++;
    hook->queue_bytes += queued->event->fields.size;
    *queue_at(hook, hook->queue_count - 1) = queued;
    queued->references++;
}

static bool queue_contains(struct hook *hook, const struct queued_event *queued)
{
    for (uint32_t i = 0; i < hook->queue_count; i++) {
        if (*queue_at(hook, i) == queued) {
            return true;
        }
    }
    return false;
}

void hook_queue_missed(struct hook *hook, struct queued_event *queued)
{
    if (!queue_contains(hook, queued)) {
        queue_push(hook, queued);
    }
    if (hook->due) {
        TAILQ_REMOVE(&hook->app->host->due_hooks, hook, due_link);
        hook->due = false;
    }
    hook_wake(hook);
}

static void queue_clear(struct hook *hook)
{
    while (hook->queue_count > 0) {
        queued_event_release(queue_pop(hook));
    }
    free(hook->queue);
    hook->queue = NULL;
    hook->queue_capacity = 0;
    hook->queue_head = 0;
}

/* ---- registration ---------------------------------------------------------------------------- */

struct hook_list *app_hook_list(struct app *app)
{
    return app->phase == APP_STAGED ? &app->staged_hooks : &app->host->hooks;
}

static struct hook *find_hook(struct app *app, const char *event, const char *name)
{
    struct hook *hook;
    TAILQ_FOREACH (hook, app_hook_list(app), link) {
        if (hook->app == app && strcmp(hook->event, event) == 0 && strcmp(hook->name, name) == 0) {
            return hook;
        }
    }
    return NULL;
}

static void insert_by_priority(struct hook_list *list, struct hook *hook)
{
    struct hook *other;
    TAILQ_FOREACH (other, list, link) {
        if (other->priority < hook->priority) {
            TAILQ_INSERT_BEFORE(other, hook, link);
            return;
        }
    }
    TAILQ_INSERT_TAIL(list, hook, link);
}

/* Moves the queued events of a replaced hook to its replacement. */
static void inherit_queue(struct hook *hook, struct hook *old)
{
    hook->queue = old->queue;
    hook->queue_head = old->queue_head;
    hook->queue_count = old->queue_count;
    hook->queue_capacity = old->queue_capacity;
    hook->queue_bytes = old->queue_bytes;
    old->queue = NULL;
    old->queue_count = 0;
    old->queue_bytes = 0;
    old->queue_capacity = 0;
}

static void on_timeout(struct deadline *d)
{
    struct hook *hook = (struct hook *)((char *)d - offsetof(struct hook, timeout));
    ASSERT(hook->call != NULL);
    const char *reason = hook->call->has_returned ? "child tasks exceeded the hook's timeout_ms"
                                                  : "hook exceeded timeout_ms";
    task_cancel(hook->call, ERR_TIMEOUT, reason, task_unwind_deadline(hook->call));
}

static void on_trip_expired(struct deadline *d)
{
    struct hook *hook = (struct hook *)((char *)d - offsetof(struct hook, trip));
    hook->state = HOOK_ON;
    hook->failures = 0;
    if (hook->kind == HOOK_COMMIT) {
        feed_unpark(hook->app->host, hook);
    }
    hook_wake(hook);
}

static void replay(struct hook *hook)
{
    const struct script_host *host = hook->app->host;
    enum event_state state = event_state_of(hook->event);
    struct queued_event *last = state != STATE_NONE ? host->state_events[state] : NULL;
    if (last != NULL && strcmp(last->event->name, hook->event) == 0) {
        queue_push(hook, last);
    }
    for (uint32_t i = 0; i < host->node_states_count; i++) {
        if (strcmp(host->node_states[i]->event->name, hook->event) == 0) {
            queue_push(hook, host->node_states[i]);
        }
    }
}

/* Queues events that occurred since the app was loaded, so that a main chunk that blocks before
 * registering a hook does not miss them. Events older than CATCH_UP_US are skipped. */
static void catch_up(struct hook *hook)
{
    const struct script_host *host = hook->app->host;
    if (hook->replay || hook->kind != HOOK_EVENT) {
        return;
    }
    uint64_t first = host->recent_count > SCRIPT_RECENT ? host->recent_count - SCRIPT_RECENT : 0;
    for (uint64_t i = first; i < host->recent_count; i++) {
        struct queued_event *queued = host->recent[i % SCRIPT_RECENT];
        if (queued->event->seq > hook->app->load_seq &&
            strcmp(queued->event->name, hook->event) == 0 &&
            host_now_us(host) - queued->at_us < CATCH_UP_US) {
            queue_push(hook, queued);
        }
    }
}

static void init_hook(struct hook *hook, struct app *app, const struct hook_spec *spec)
{
    struct script_host *host = app->host;
    hook->app = app;
    hook->order = ++host->hooks_order;
    snprintf(hook->event, sizeof hook->event, "%s", spec->event);
    hook->unnamed = spec->name == NULL;
    if (spec->name != NULL) {
        snprintf(hook->name, sizeof hook->name, "%s", spec->name);
    } else {
        snprintf(hook->name, sizeof hook->name, "#%llu", (unsigned long long)hook->order);
    }
    snprintf(hook->where, sizeof hook->where, "hook %s/%s", hook->event, hook->name);
    hook->priority = spec->priority;
    hook->once = spec->once;
    hook->replay = spec->replay;
    hook->timeout_us = spec->timeout_us;
    hook->from_index = spec->from_index;
    hook->filter = spec->filter;
    hook->fields = spec->fields;
    hook->owner = spec->owner;
    hook->trip_us = HOOK_TRIP_US;
    hook->timeout.fire = on_timeout;
    hook->trip.fire = on_trip_expired;
}

/* Starts delivering events, commits or leadership changes to a registered hook. */
static void start_delivery(struct hook *hook, bool may_replay)
{
    if (hook->replay && may_replay) {
        replay(hook);
    }
    election_on_activate(hook);
    if (hook->kind == HOOK_COMMIT) {
        feed_subscribe(hook->app->host, hook, hook->from_index);
    } else if (hook->kind == HOOK_LEAD) {
        lead_schedule(hook);
    }
    hook_wake(hook);
}

struct hook *hook_add(lua_State *L, const struct hook_spec *spec, enum hook_kind kind)
{
    struct app *app = thread_app(L);
    luaL_checkstack(L, 4, NULL);
    struct hook *hook = lua_newuserdatauv(L, sizeof *hook, HOOK_UV_COUNT);
    memset(hook, 0, sizeof *hook);
    luaL_setmetatable(L, HOOK_TYPE);
    lua_insert(L, -2);
    lua_setiuservalue(L, -2, HOOK_UV_FUNCTION);
    const struct task *creator = app->host->current;
    if (creator != NULL && creator->principal.size > 0) {
        struct bytes asker = slice_bytes(creator->principal);
        lua_pushlstring(L, (const char *)asker.data, asker.size);
        lua_setiuservalue(L, -2, HOOK_UV_ASKER);
    }
    lua_rawgetp(L, LUA_REGISTRYINDEX, &anchors_key);
    lua_pushvalue(L, -2);
    lua_rawsetp(L, -2, hook);
    lua_pop(L, 1);
    /* Nothing below can raise. */
    init_hook(hook, app, spec);
    hook->kind = kind;
    task_info_locate(L, &hook->origin);
    election_on_register(hook);
    struct hook *old = find_hook(app, hook->event, hook->name);
    if (old != NULL) {
        inherit_queue(hook, old);
        hook_remove(old);
    }
    insert_by_priority(app_hook_list(app), hook);
    if (app->phase != APP_STAGED) {
        if (old == NULL && !app->main_ended) {
            catch_up(hook);
        }
        start_delivery(hook, old == NULL);
    }
    return hook;
}

void hook_restrict_call(lua_State *L, struct hook *hook)
{
    hook_push(L, hook);
    if (lua_getiuservalue(L, -1, HOOK_UV_ASKER) == LUA_TSTRING) {
        hook->call->principal = slice_copy(bytes_of(lua_tostring(L, -1), lua_rawlen(L, -1)));
    }
    lua_pop(L, 2);
}

/* Counters survive a reload. */
static void inherit_stats(struct hook *hook, const struct hook *old)
{
    hook->calls = old->calls;
    hook->errors = old->errors;
    hook->killed = old->killed;
    hook->dropped = old->dropped;
    hook->durations = old->durations;
    memcpy(hook->durations_us, old->durations_us, sizeof hook->durations_us);
}

void hook_activate(struct hook *hook, struct hook *old)
{
    struct script_host *host = hook->app->host;
    ASSERT(hook->app->phase != APP_STAGED);
    TAILQ_REMOVE(&hook->app->staged_hooks, hook, link);
    insert_by_priority(&host->hooks, hook);
    bool continues = old != NULL && old->state != HOOK_OFF;
    if (old != NULL) {
        inherit_stats(hook, old);
        inherit_queue(hook, old);
    } else {
        catch_up(hook);
    }
    if (hook->state == HOOK_OFF) {
        queue_clear(hook);
    } else if (hook->kind == HOOK_COMMIT && continues && hook->from_index == 0) {
        feed_inherit(host, hook, old);
        hook_wake(hook);
    } else {
        start_delivery(hook, hook->queue_count == 0);
    }
}

void hook_remove(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    if (hook->removed) {
        return;
    }
    hook->removed = true;
    hook->state = HOOK_OFF;
    TAILQ_REMOVE(app_hook_list(hook->app), hook, link);
    deadline_clear(&host->deadlines, &hook->trip);
    queue_clear(hook);
    if (hook->app->phase == APP_STAGED) {
        /* A staged hook has no subscriptions yet. */
    } else if (hook->kind == HOOK_COMMIT) {
        feed_unsubscribe(host, hook);
    } else if (hook->kind == HOOK_LEAD) {
        lead_stop(hook, "while_leader was removed");
    }
    hook_wake(hook);
}

void hook_enable(struct hook *hook, bool on)
{
    struct script_host *host = hook->app->host;
    if (hook->removed || on == (hook->state == HOOK_ON)) {
        return;
    }
    if (hook->app->phase == APP_STAGED) {
        hook->state = on ? HOOK_ON : HOOK_OFF;
        return;
    }
    deadline_clear(&host->deadlines, &hook->trip);
    if (on) {
        bool was_off = hook->state == HOOK_OFF;
        hook->state = HOOK_ON;
        hook->failures = 0;
        if (hook->kind == HOOK_COMMIT) {
            was_off ? feed_subscribe(host, hook, 0) : feed_unpark(host, hook);
        } else if (hook->kind == HOOK_LEAD) {
            lead_schedule(hook);
        }
        hook_wake(hook);
        return;
    }
    hook->state = HOOK_OFF;
    queue_clear(hook);
    if (hook->kind == HOOK_COMMIT) {
        feed_unsubscribe(host, hook);
    } else if (hook->kind == HOOK_LEAD) {
        lead_stop(hook, "while_leader was disabled");
    }
}

void hook_wake(struct hook *hook)
{
    if (!hook->due) {
        hook->due = true;
        TAILQ_INSERT_TAIL(&hook->app->host->due_hooks, hook, due_link);
    }
}

/* Runs under app_protect(). */
static int unanchor(lua_State *L)
{
    struct hook *hook = lua_touserdata(L, 1);
    lua_rawgetp(L, LUA_REGISTRYINDEX, &anchors_key);
    lua_pushnil(L);
    lua_rawsetp(L, -2, hook);
    return 0;
}

void hook_release(struct hook *hook)
{
    ASSERT(hook->removed);
    ASSERT(hook->call == NULL);
    deadline_clear(&hook->app->host->deadlines, &hook->lead.start);
    struct hook *next = find_hook(hook->app, hook->event, hook->name);
    if (next != NULL) {
        /* A while_leader hook starts only after its predecessor has finished. */
        hook_wake(next);
    }
    app_protect(hook->app, unanchor, hook);
}

bool task_owns_hooks(const struct task *owner)
{
    const struct hook *hook;
    TAILQ_FOREACH (hook, app_hook_list(owner->app), link) {
        if (hook->owner == owner) {
            return true;
        }
    }
    return false;
}

void hooks_remove_by_owner(const struct task *owner)
{
    struct hook *hook = TAILQ_FIRST(app_hook_list(owner->app));
    while (hook != NULL) {
        struct hook *next = TAILQ_NEXT(hook, link);
        if (hook->owner == owner) {
            hook_remove(hook);
        }
        hook = next;
    }
}

void hooks_drop_all(struct app *app)
{
    struct hook *hook = TAILQ_FIRST(app_hook_list(app));
    while (hook != NULL) {
        struct hook *next = TAILQ_NEXT(hook, link);
        if (hook->app == app) {
            hook->call = NULL;
            deadline_clear(&app->host->deadlines, &hook->timeout);
            deadline_clear(&app->host->deadlines, &hook->lead.start);
            hook_remove(hook);
        }
        hook = next;
    }
    hook = TAILQ_FIRST(&app->host->due_hooks);
    while (hook != NULL) {
        struct hook *next = TAILQ_NEXT(hook, due_link);
        if (hook->app == app) {
            TAILQ_REMOVE(&app->host->due_hooks, hook, due_link);
        }
        hook = next;
    }
}

/* ---- delivery -------------------------------------------------------------------------------- */

static void retain_event(struct queued_event **slot, struct queued_event *queued)
{
    if (*slot != NULL) {
        queued_event_release(*slot);
    }
    queued->references++;
    *slot = queued;
}

/* Retains each node's latest node_online or node_offline event for replay, until the node is
 * removed. */
static void retain_node_state(struct script_host *host, struct queued_event *queued)
{
    uint32_t i = 0;
    while (i < host->node_states_count &&
           strcmp(host->node_states[i]->event->subject, queued->event->subject) != 0) {
        i++;
    }
    if (event_state_of(queued->event->name) != STATE_NONE) {
        if (i < SCRIPT_PEERS_MAX) {
            retain_event(&host->node_states[i], queued);
            host->node_states_count += i == host->node_states_count;
        }
    } else if (i < host->node_states_count) {
        queued_event_release(host->node_states[i]);
        host->node_states[i] = host->node_states[--host->node_states_count];
        host->node_states[host->node_states_count] = NULL;
    }
}

/* Retains an event for catch_up(). Skips messages, which are large and best-effort, and custom
 * events, except those that apps submit to the event history before the manager has started. */
static void retain_recent(struct script_host *host, struct queued_event *queued)
{
    const char *name = queued->event->name;
    bool is_awaited = host->manager != NULL && host->manager->app->state == APP_STARTING &&
                      strcmp(name, "moonkeeper.history") == 0;
    if (!is_awaited && (strchr(name, '.') != NULL || strcmp(name, "message") == 0)) {
        return;
    }
    retain_event(&host->recent[host->recent_count % SCRIPT_RECENT], queued);
    host->recent_count++;
}

/* Retains a state event for replay(). */
static void retain_state(struct script_host *host, struct queued_event *queued)
{
    enum event_state state = event_state_of(queued->event->name);
    if (queued->event->subject[0] != 0) {
        retain_node_state(host, queued);
    } else if (state != STATE_NONE) {
        retain_event(&host->state_events[state], queued);
    }
}

static bool wants_event(const struct hook *hook, const struct script_event *event)
{
    return hook->kind == HOOK_EVENT && hook->state == HOOK_ON &&
           strcmp(hook->event, event->name) == 0 &&
           (!event->is_recovered || hook->election.catches_up);
}

void hooks_deliver(struct script_host *host, struct script_event *event_take)
{
    struct queued_event *queued = NEW(struct queued_event);
    queued->references = 1;
    queued->at_us = host_now_us(host);
    queued->event = event_take;
    if (event_take->seq <= host->event_seq) {
        /* Events generated by the host use the same sequence of numbers. */
        event_take->seq = host->event_seq + 1;
    }
    host->event_seq = event_take->seq;
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (wants_event(hook, event_take)) {
            queue_push(hook, queued);
            hook_wake(hook);
        }
    }
    election_on_event(&host->election, queued);
    if (!event_take->is_recovered) {
        retain_recent(host, queued);
        retain_state(host, queued);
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
