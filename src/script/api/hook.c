/* moonkeeper.core: hooks and events. */
#include <lauxlib.h>
#include <string.h>

#include "base/assert.h"
#include "base/match.h"
#include "base/min.h"
#include "base/nearest.h"
#include "base/text.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/core/app.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/hooks/event_kinds.h"
#include "script/hooks/hook.h"
#include "wire/writer.h"

enum { DEFAULT_TIMEOUT_MS = 30000, DEFAULT_GRACE_MS = 2000 };
/* Keeps durations in microseconds, and their sums, from overflowing. */
#define DURATION_MS_MAX 1e12

static struct hook *check_hook(lua_State *L)
{
    return luaL_checkudata(L, 1, HOOK_TYPE);
}

static bool is_commit_event(const char *event)
{
    return strcmp(event, "commit") == 0;
}

static bool is_custom_event(const char *event)
{
    return strchr(event, '.') != NULL;
}

/* ---- options --------------------------------------------------------------------------------- */

/* Stack index of the optional table of options of on(), observe() and while_leader(). */
enum { OPTIONS = 3 };

/* Returns true if the option is set, and then its value is on top of the stack. Otherwise this may
 * push nil. */
static bool push_option(lua_State *L, const char *key)
{
    return lua_istable(L, OPTIONS) && lua_getfield(L, OPTIONS, key) != LUA_TNIL;
}

/* Reads a duration in ms from the options and returns it in microseconds. */
static uint64_t get_duration_option(lua_State *L, const char *key, uint64_t default_ms)
{
    uint64_t ms = default_ms;
    if (lua_istable(L, OPTIONS)) {
        if (lua_getfield(L, OPTIONS, key) != LUA_TNIL) {
            int ok;
            lua_Number value = lua_tonumberx(L, -1, &ok);
            if (!ok || !(value >= 0 && value <= DURATION_MS_MAX)) { /* also rejects NaN */
                luaL_error(L, "option %s must be a duration in ms", key);
            }
            ms = (uint64_t)value;
        }
        lua_pop(L, 1);
    }
    return ms * 1000;
}

static bool get_bool_option(lua_State *L, const char *key)
{
    bool on = false;
    if (lua_istable(L, OPTIONS)) {
        lua_getfield(L, OPTIONS, key);
        on = lua_toboolean(L, -1);
        lua_pop(L, 1);
    }
    return on;
}

/* Returns a string option, borrowed from the options table. */
static const char *get_string_option(lua_State *L, const char *key, size_t size_max)
{
    const char *text = NULL;
    if (lua_istable(L, OPTIONS)) {
        int type = lua_getfield(L, OPTIONS, key);
        if (type != LUA_TNIL && type != LUA_TSTRING) {
            luaL_error(L, "option %s must be a string", key);
        }
        text = lua_tostring(L, -1);
        if (text != NULL && lua_rawlen(L, -1) >= size_max) {
            luaL_error(L, "option %s is too long", key);
        }
        lua_pop(L, 1);
    }
    return text;
}

static size_t count_names(const char *const *names)
{
    size_t count = 0;
    while (names[count] != NULL) {
        count++;
    }
    return count;
}

/* Rejects unknown options so that typos are not silently ignored. */
void api_check_options(lua_State *L, int index, const char *const *known)
{
    if (lua_isnoneornil(L, index)) {
        return;
    }
    luaL_checktype(L, index, LUA_TTABLE);
    lua_pushnil(L);
    while (lua_next(L, index) != 0) {
        const char *key = lua_type(L, -2) == LUA_TSTRING ? lua_tostring(L, -2) : "?";
        if (!is_one_of(bytes_of_string(key), known)) {
            const char *suggestion = nearest_name(key, known, count_names(known));
            luaL_error(L,
                       suggestion != NULL ? "unknown option '%s'; did you mean '%s'?"
                                          : "unknown option '%s'",
                       key, suggestion);
        }
        lua_pop(L, 1);
    }
}

/* ---- registration ---------------------------------------------------------------------------- */

/* Pushes an error message if the event name is invalid, otherwise nil. Returns the name that
 * the message suggests, or NULL. */
static const char *push_event_name_error(lua_State *L, const char *event)
{
    const char *names[EVENT_KINDS_MAX + 1];
    size_t count = 0;
    for (; event_kinds[count].name != NULL; count++) {
        ASSERT(count < EVENT_KINDS_MAX);
        names[count] = event_kinds[count].name;
    }
    names[count] = NULL;
    if (is_custom_event(event) || is_one_of(bytes_of_string(event), names)) {
        lua_pushnil(L);
        return NULL;
    }
    const char *suggestion = nearest_name(event, names, count);
    lua_pushfstring(L,
                    suggestion != NULL
                        ? "unknown event '%s'; did you mean '%s'?"
                        : "unknown event '%s' (custom event names must contain a '.')",
                    event, suggestion);
    return suggestion;
}

/* event_name_error(name) -> error message, or nil if the name is valid; a similar name | nil */
static int core_event_name_error(lua_State *L)
{
    lua_pushstring(L, push_event_name_error(L, luaL_checkstring(L, 1)));
    return 2;
}

static const char *check_event(lua_State *L, int index)
{
    size_t size;
    const char *event = luaL_checklstring(L, index, &size);
    luaL_argcheck(L, size < sizeof((struct hook *)0)->event, index, "event name is too long");
    push_event_name_error(L, event);
    if (!lua_isnil(L, -1)) {
        luaL_error(L, "%s", lua_tostring(L, -1));
    }
    lua_pop(L, 1);
    return event;
}

/* Copies one of the commit filter's name fields from the options. Stack: [-0, +0]. */
static void get_filter_option(lua_State *L, const char *event, const char *key, char *out,
                              size_t capacity)
{
    const char *name = get_string_option(L, key, capacity);
    if (name == NULL) {
        return;
    }
    if (name[0] == 0 || !is_commit_event(event)) {
        luaL_error(L, "option %s must not be empty and requires a commit hook", key);
    }
    text_copy(out, capacity, name);
}

/* Reads the option `fields`. Stack: [-0, +0]. */
static commit_fields get_fields_option(lua_State *L, const char *event)
{
    int top = lua_gettop(L);
    commit_fields fields = COMMIT_FIELDS_ALL;
    if (push_option(L, "fields")) {
        if (!lua_istable(L, -1) || !is_commit_event(event)) {
            luaL_error(L, "option fields must be a list of names and requires a commit hook");
        }
        fields = commit_event_check_fields(L, top + 1);
    }
    lua_settop(L, top);
    return fields;
}

/* Returns the option `batch`, or 0. Stack: [-0, +0]. */
static uint32_t get_batch_option(lua_State *L, const char *event)
{
    enum { BATCH_MAX = 1000 };
    const int top = lua_gettop(L);
    lua_Integer count = 0;
    if (push_option(L, "batch")) {
        count = lua_tointeger(L, -1);
        if (count < 1 || count > BATCH_MAX || !is_commit_event(event)) {
            luaL_error(L, "option batch must be an integer from 1 to %d and requires a commit hook",
                       BATCH_MAX);
        }
    }
    lua_settop(L, top);
    return (uint32_t)count;
}

/* Limits the hooks of an app. Each event visits all hooks of the node, and that time is charged to no
 * app, so one app with very many hooks would delay all others. */
static void check_room_for_hook(lua_State *L)
{
    enum { HOOKS_MAX = 1000 };
    if (thread_app(L)->hooks_count >= HOOKS_MAX) {
        overuse_on_limit(thread_app(L), HOOKS_MAX, "hooks");
        report_raise(L, ERR_BUSY,
                     "too many hooks; a hook stays registered after it has been called");
    }
}

/* Reads the options, except for include_rejected and on_gap. The result borrows strings
 * from the arguments. May leave values on the stack. */
static struct hook_spec read_hook_spec(lua_State *L, const char *event)
{
    static const char *const options[] = {"name",       "priority",         "once",    "replay",
                                          "timeout_ms", "from_index",       "machine", "cmd",
                                          "fields",     "include_rejected", "on_gap",  "batch",
                                          NULL};
    api_check_options(L, OPTIONS, options);
    struct hook_spec spec = {
        .event = event,
        .name = get_string_option(L, "name", SCRIPT_NAME_MAX),
        .once = get_bool_option(L, "once"),
        .replay = get_bool_option(L, "replay"),
        .timeout_us = get_duration_option(L, "timeout_ms", DEFAULT_TIMEOUT_MS),
        .fields = get_fields_option(L, event),
        .batch_max = get_batch_option(L, event),
    };
    if (push_option(L, "priority")) {
        spec.priority = luaL_checkinteger(L, -1);
    }
    if (push_option(L, "from_index")) {
        lua_Integer from = luaL_checkinteger(L, -1);
        luaL_argcheck(L, from > 0 && is_commit_event(event), OPTIONS,
                      "from_index must be a positive log index and requires a commit hook");
        spec.from_index = (uint64_t)from;
    }
    get_filter_option(L, event, "machine", spec.filter.machine, sizeof spec.filter.machine);
    get_filter_option(L, event, "cmd", spec.filter.command, sizeof spec.filter.command);
    luaL_argcheck(L, !spec.replay || event_state_of(event) != STATE_NONE, OPTIONS,
                  "only state events can be replayed");
    return spec;
}

/* Registers a hook for the arguments (event, fn, opts?). A hook that is_ordered takes turns with the
 * app's other hooks for the same group of events. */
static int register_hook(lua_State *L, struct task *owner, bool is_ordered)
{
    const char *event = check_event(L, 1);
    luaL_checktype(L, 2, LUA_TFUNCTION);
    struct hook_spec spec = read_hook_spec(L, event);
    spec.group = is_ordered ? event_group_of(event) : GROUP_NONE;
    spec.owner = owner;
    const bool is_commit = is_commit_event(event);
    spec.filter.includes_rejected = get_bool_option(L, "include_rejected");
    if (spec.filter.includes_rejected && !is_commit) {
        luaL_error(L, "option include_rejected requires a commit hook");
    }
    const bool handles_gaps = push_option(L, "on_gap");
    if (handles_gaps && (!is_commit || !lua_isfunction(L, -1))) {
        luaL_error(L, "option on_gap must be a function and requires a commit hook");
    }
    /* Only the library registers unordered hooks, through observe(). It needs only a few for each
     * of its tasks, so the limit on tasks bounds them. */
    if (is_ordered) {
        check_room_for_hook(L);
    }
    if (strcmp(event, "shutdown") == 0) {
        /* Only an explicit timeout extends the time for which a shutdown waits. */
        struct app *app = thread_app(L);
        app->shutdown_hook_us =
            max_u64(app->shutdown_hook_us, get_duration_option(L, "timeout_ms", 0));
    }
    lua_pushvalue(L, 2);
    struct hook *hook = hook_add(L, &spec, is_commit ? HOOK_COMMIT : HOOK_EVENT);
    if (handles_gaps) {
        hook->commits.handles_gaps = true;
        lua_pushvalue(L, -2); /* The function on_gap is still below the hook. */
        lua_setiuservalue(L, -2, HOOK_UV_ON_GAP);
    }
    return 1;
}

/* on(event, fn, opts?) -> Hook. Inside leader-only work, a singleton or a subscription handler, the
 * hook is removed when that work ends. */
static int core_on(lua_State *L)
{
    static const char *const after_leader_work[] = {"step_down", "leader_lost", "shutdown", NULL};
    struct task *work = task_find_enclosing(thread_app(L)->host->current, TRAIT_OWNS_HOOKS);
    const char *event = luaL_checkstring(L, 1);
    if (work != NULL && work->role == TASK_LEAD &&
        is_one_of(bytes_of_string(event), after_leader_work)) {
        return luaL_error(L,
                          "cannot register a hook for %s inside leader-only work, which ends "
                          "before that event; use mk.exec.defer or mk.task.defer",
                          event);
    }
    return register_hook(L, work, true);
}

/* disown_hooks(): lets the hooks that the current task owns so far belong to the app */
static int core_disown_hooks(lua_State *L)
{
    hooks_disown(thread_app(L)->host->current);
    return 0;
}

/* observe(event, fn, opts?) -> Hook. For libraries: the hook does not take turns with the app's own
 * hooks, which may be waiting for it. */
static int core_observe(lua_State *L)
{
    return register_hook(L, NULL, false);
}

/* while_leader(name, fn, opts?) -> Hook */
static int core_while_leader(lua_State *L)
{
    static const char *const options[] = {"grace_ms", "settle_ms", "on_error", "interruptible",
                                          NULL};
    static const char *const reactions[] = {
        [LEAD_RETRY] = "retry", [LEAD_STEP_DOWN] = "step_down", [LEAD_STOP] = "stop", NULL};
    enum { REACTION_BYTES_MAX = 32 };
    size_t size;
    const char *name = luaL_checklstring(L, 1, &size);
    luaL_argcheck(L, size > 0 && size < SCRIPT_NAME_MAX, 1, "name is empty or too long");
    luaL_checktype(L, 2, LUA_TFUNCTION);
    api_check_options(L, OPTIONS, options);
    struct hook_spec spec = {.event = "while_leader", .name = name};
    uint64_t grace_us = get_duration_option(L, "grace_ms", DEFAULT_GRACE_MS);
    uint64_t settle_us = get_duration_option(L, "settle_ms", 0);
    bool is_interruptible = get_bool_option(L, "interruptible");
    const char *reaction = get_string_option(L, "on_error", REACTION_BYTES_MAX);
    int on_error = LEAD_RETRY;
    if (reaction != NULL) {
        lua_pushstring(L, reaction);
        on_error = luaL_checkoption(L, lua_gettop(L), NULL, reactions);
    }
    check_room_for_hook(L);
    lua_pushvalue(L, 2);
    struct hook *hook = hook_add(L, &spec, HOOK_LEAD);
    hook->lead.grace_us = grace_us;
    hook->app->grace_us = max_u64(hook->app->grace_us, grace_us);
    hook->lead.is_interruptible = is_interruptible;
    hook->lead.settle_us = settle_us;
    hook->lead.on_error = (enum lead_on_error)on_error;
    hook->lead.is_declared = app_is_declaring(hook->app);
    lead_schedule(hook);
    return 1;
}

/* next_index() -> index of the first commit not yet visible to scripts */
static int core_next_index(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)feed_next_index(thread_app(L)->host));
    return 1;
}

/* map_errors() -> a weak table in which mk.task.map records the error that it returns for a list */
static int core_map_errors(lua_State *L)
{
    commit_hook_push_map_errors(L);
    return 1;
}

/* replay_index() -> index of the last entry that the node replays after a restart */
static int core_replay_index(lua_State *L)
{
    lua_pushinteger(L, (lua_Integer)atomic_load(&thread_app(L)->host->feed.replay_index));
    return 1;
}

/* starts_with_node() -> true if a local app has started the current task while the node was starting,
 * and the task has not waited since */
static int core_starts_with_node(lua_State *L)
{
    const struct task *task = thread_app(L)->host->current;
    lua_pushboolean(L, task != NULL && task->starts_with_node);
    return 1;
}

/* emit(event, payload): dispatches an event to all apps on this node */
static int core_emit(lua_State *L)
{
    const char *event = check_event(L, 1);
    luaL_argcheck(L, is_custom_event(event), 1, "custom event names must contain a '.'");
    struct buffer fields = {0};
    struct errmsg errmsg = {0};
    lua_settop(L, 2);
    write_map(&fields, 1);
    write_text(&fields, "payload");
    enum err err = value_encode(L, 2, VALUE_BYTES_MAX, &fields, &errmsg);
    if (err == ERR_OK) {
        hooks_emit(thread_app(L)->host, event, buffer_bytes(&fields));
    }
    buffer_close(&fields);
    if (err != ERR_OK) {
        return report_usage_error(L, errmsg.text);
    }
    return 0;
}

/* ---- Hook ------------------------------------------------------------------------------------ */

static int remove_method(lua_State *L)
{
    hook_remove(check_hook(L));
    return 0;
}

static int hook_tostring(lua_State *L)
{
    const struct hook *hook = check_hook(L);
    lua_pushfstring(L, "hook %s/%s (%s)", hook->event, hook->name, hook_state_name(hook->state));
    return 1;
}

void api_hook_prepare(lua_State *L)
{
    static const luaL_Reg methods[] = {
        {"remove", remove_method},
        {NULL, NULL},
    };
    luaL_newmetatable(L, HOOK_TYPE);
    luaL_newlib(L, methods);
    lua_setfield(L, -2, "__index");
    lua_pushcfunction(L, hook_tostring);
    lua_setfield(L, -2, "__tostring");
    lua_pushcfunction(L, remove_method); /* local hook <close> = mk.on(...) */
    lua_setfield(L, -2, "__close");
    lua_pushliteral(L, "hook");
    lua_setfield(L, -2, "__metatable");
    lua_pop(L, 1);
}

void api_hook_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"on", core_on},
        {"disown_hooks", core_disown_hooks},
        {"observe", core_observe},
        {"while_leader", core_while_leader},
        {"next_index", core_next_index},
        {"map_errors", core_map_errors},
        {"replay_index", core_replay_index},
        {"starts_with_node", core_starts_with_node},
        {"emit", core_emit},
        {"event_name_error", core_event_name_error},
        {NULL, NULL},
    };
    luaL_setfuncs(L, functions, 0);
}
