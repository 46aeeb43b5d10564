#include "script/hooks/event_registration.h"

#include <string.h>
#include <xxhash.h>

#include "script/core/manager_state.h"
#include "script/hooks/states.h"

enum { CATCH_UP_US = 60000000, RECENT_EVENTS_MAX = 64 };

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
        if (line <= first) {
            lo = hi;
        }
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
    const uint64_t hash = hash_lines(hook->app, origin->file, origin->line, origin->line, 0);
    /* Lua prefixes the name of a source file with "@". */
    const char *path = function.source[0] == '@' ? function.source + 1 : function.source;
    return hash_lines(hook->app, path, function.linedefined, function.lastlinedefined, hash);
}

void event_hook_init(lua_State *L, struct hook *hook, const struct hook_spec *spec)
{
    hook->events = (struct event_hook){.replay = spec->replay, .group = spec->group};
    if (hook->is_declared && spec->group != GROUP_NONE) {
        hook->events.text_hash = hash_text(L, hook);
    }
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
    /* An inherited event that was a replay for the old hook is also one for the new hook. */
    for (uint32_t i = 0; i < old->events.replayed.count; i++) {
        struct queued_event *queued = event_queue_at(&old->events.replayed, i);
        if (event_queue_contains(&hook->events.queue, queued) ||
            event_queue_contains(&hook->events.failed, queued)) {
            event_queue_push(&hook->events.replayed, queued);
        }
    }
}

/* ---- events that precede the registration ---------------------------------------------------- */

void hooks_retain_recent(struct script_host *host, struct queued_event *queued)
{
    const char *name = queued->event->name;
    const bool is_custom = strchr(name, '.') != NULL;
    const bool is_awaited = host->manager != NULL && host->manager->app->state == APP_STARTING &&
                            strcmp(name, "moonkeeper.history") == 0;
    if (is_custom && !is_awaited) {
        return;
    }
    if (host->recent.count == RECENT_EVENTS_MAX) {
        queued_event_release(event_queue_take(&host->recent, 0));
    }
    event_queue_push(&host->recent, queued);
}

void event_hook_catch_up(struct hook *hook, uint64_t after_seq)
{
    const struct script_host *host = hook->app->host;
    if (hook->events.replay) {
        return; /* states_catch_up() gives it the current events instead. */
    }
    for (uint32_t i = 0; i < host->recent.count; i++) {
        struct queued_event *queued = event_queue_at(&host->recent, i);
        const bool is_superseded = hook->events.group != GROUP_NONE && !queued->is_current;
        if (queued->event->seq > after_seq && hook_wants_event(hook, queued->event) &&
            !is_superseded && host_now_us(host) - queued->at_us < CATCH_UP_US) {
            event_hook_enqueue(hook, queued);
        }
    }
}

void event_hook_queue_missed(struct hook *hook, struct queued_event *queued)
{
    if (event_queue_contains(&hook->events.queue, queued)) {
        return;
    }
    /* An event on which the predecessor has failed has not been handled yet, so it is not marked as
     * replayed. It returns to the queue, because a repetition would come after the later events
     * that the other hooks are about to receive. */
    if (!event_queue_remove(&hook->events.failed, queued)) {
        event_queue_push(&hook->events.replayed, queued);
    }
    event_hook_enqueue(hook, queued);
}
