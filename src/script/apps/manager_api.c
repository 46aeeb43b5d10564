/* moonkeeper.apps.host: primitives that only the app manager can load (script/apps/manager.h).
 *
 * A spec is a table {kind, path, source, files, config, secrets, secret_values, lua_path, lint,
 * version, hash, index, restart, fresh, is_requested}. is_requested lets it replace a local app that
 * is running. The other fields correspond to struct script_app and struct script_reload; files,
 * config and secret_values are MessagePack strings. */
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/text.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/apps/manager.h"
#include "script/calls/console.h"
#include "script/core/app.h"
#include "script/core/log_buffer.h"
#include "script/core/manager_state.h"
#include "script/core/thread.h"
#include "script/hooks/health.h"
#include "script/hooks/hook.h"
#include "script/hooks/states.h"
#include "script/status/status.h"
#include "script/tasks/app_state.h"
#include "script/tasks/request.h"
#include "script/tasks/span.h"
#include "script/tasks/task.h"
#include "wire/view.h"

static struct script_host *get_host(lua_State *L)
{
    return thread_app(L)->host;
}

static void set_text(lua_State *L, const char *key, const char *text)
{
    lua_pushstring(L, text);
    lua_setfield(L, -2, key);
}

static void set_bytes(lua_State *L, const char *key, struct bytes bytes)
{
    lua_pushlstring(L, (const char *)bytes.data, bytes.size);
    lua_setfield(L, -2, key);
}

static void set_u64(lua_State *L, const char *key, uint64_t number)
{
    lua_pushinteger(L, (lua_Integer)number);
    lua_setfield(L, -2, key);
}

static void set_bool(lua_State *L, const char *key, bool value)
{
    lua_pushboolean(L, value);
    lua_setfield(L, -2, key);
}

/* ---- inspection ------------------------------------------------------------------------------ */

/* Returns true if load() cannot be used now for the named app or, if name is NULL, for some app. */
static bool is_busy(const struct script_host *host, const char *name)
{
    return reload_is_pending(host, name) || host_is_shutting_down(host) || host->manager->suspended;
}

/* Returns true if the work of a leadership has been ended although this node still holds it. */
static bool is_transferring(const struct script_host *host)
{
    const uint64_t ended_token = host->leadership.ended_token;
    return ended_token != 0 && ended_token == host->view.token;
}

/* state(name?) -> the counters and settings of struct manager, failed_apps, memory_bytes,
 * is_catching_up; is_busy, which is true while load() cannot be used for the named app or, without
 * a name, for some app; and is_transferring, which is true while a transfer of this node's
 * leadership keeps leader-only work from running */
static int host_state(lua_State *L)
{
    const struct script_host *host = get_host(L);
    const struct manager *m = host->manager;
    const char *name = luaL_optstring(L, 1, NULL);
    uint64_t failed_apps = 0;
    const struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        if (app->state == APP_FAILED) {
            failed_apps++;
        }
    }
    lua_createtable(L, 0, 9);
    set_u64(L, "revision", m->revision);
    set_u64(L, "deployments", m->deployments);
    set_u64(L, "reloads", m->reloads);
    set_u64(L, "restarts", m->restarts);
    set_u64(L, "memory_bytes", host->options.limits.memory_bytes);
    set_u64(L, "failed_apps", failed_apps);
    set_bool(L, "deployed_apps", script_host_runs_deployed_apps(host));
    set_bool(L, "app_console", m->app_console);
    set_bool(L, "event_history", m->event_history);
    set_bool(L, "is_catching_up", manager_is_catching_up(host));
    set_bool(L, "is_busy", is_busy(host, name));
    set_bool(L, "is_transferring", is_transferring(host));
    return 1;
}

/* Pushes a message followed by an optional traceback. Stack: [-0, +1]. */
static void push_error(lua_State *L, const char *message, const char *traceback)
{
    bool has_traceback = traceback != NULL && traceback[0] != 0;
    lua_pushfstring(L, "%s%s%s", message, has_traceback ? "\n" : "",
                    has_traceback ? traceback : "");
}

/* app(name) -> {kind, state, serial, generation, version, content, has_unsaved_hooks,
 * has_untried_hooks, main_ended, reload_failed, policy, failure, last_error} | nil.
 * content identifies the source and configuration. policy is the argument of core.on_reconfigure(),
 * or "". last_error is the latest uncaught error since load() was last called for the app. */
static int host_app(lua_State *L)
{
    const struct app *app = app_find(get_host(L), luaL_checkstring(L, 1));
    if (app == NULL) {
        lua_pushnil(L);
        return 1;
    }
    lua_createtable(L, 0, 8);
    set_text(L, "kind", app_kind_names[app->kind]);
    set_text(L, "state", app_state_name(app->state));
    set_u64(L, "serial", app->serial);
    set_u64(L, "generation", app->generation);
    set_u64(L, "version", app->version.number);
    set_u64(L, "content", app_content_hash(app));
    set_bool(L, "has_unsaved_hooks", positions_await_save(app));
    set_bool(L, "has_untried_hooks", states_is_catching_up(app));
    set_bool(L, "main_ended", app->main_ended);
    set_bool(L, "reload_failed", app->reload_error != NULL);
    set_bytes(L, "policy", slice_bytes(app->reconfigure_policy));
    set_text(L, "failure", app->failure);
    if (app->uncaught.message != NULL) {
        push_error(L, app->uncaught.message, app->uncaught.traceback);
        lua_setfield(L, -2, "last_error");
    }
    return 1;
}

/* Returns true for a while_leader hook outside an eval that is on, or that a failure has stopped. */
static bool is_listed_leader_work(const struct hook *hook)
{
    return hook->kind == HOOK_LEAD && (hook->state == HOOK_ON || hook->lead.has_stopped) &&
           hook->app->kind != SCRIPT_APP_EVAL;
}

/* Pushes one element of the result of leader_work(). Stack: [-0, +1]. */
static void push_leader_work(lua_State *L, const struct script_host *host, const struct hook *hook)
{
    lua_createtable(L, 0, 10);
    set_text(L, "app", hook->app->name);
    set_text(L, "name", hook->name);
    set_bool(L, "is_declared", hook->lead.is_declared);
    set_bool(L, "is_interruptible", hook->lead.is_interruptible);
    set_bool(L, "steps_down", hook->lead.on_error == LEAD_STEP_DOWN || hook->lead.has_released);
    set_bool(L, "has_released", hook->lead.has_released);
    set_bool(L, "has_stopped", hook->lead.has_stopped);
    const bool follows_removed_hook = hook->calls == 0 && lead_has_tenure(hook->app, hook->name);
    const bool is_starting = hook->call != NULL && lead_state(hook) == LEAD_WAITING;
    set_bool(L, "awaits_predecessor", follows_removed_hook || is_starting);
    const uint64_t age_ms = (host_now_us(host) - hook->call_start_us) / 1000;
    if (lead_state(hook) == LEAD_RUNNING) {
        set_u64(L, "running_ms", age_ms);
    } else if (lead_state(hook) == LEAD_RETURNED) {
        set_u64(L, "done_ms", age_ms);
    }
    const bool is_of_this_leadership = hook->lead.token == host->view.token;
    if (hook->lead.failed_us != 0 && (is_of_this_leadership || hook->lead.has_stopped)) {
        set_u64(L, "failed_ms", hook->lead.failed_us / 1000);
        set_u64(L, "worked_ms", hook->lead.failed_after_us / 1000);
        set_u64(L, "stall_ms", stalls_total_us(&hook->lead.failed_stalls) / 1000);
        set_u64(L, "timeouts_ms", stalls_timeouts_us(&hook->lead.failed_stalls) / 1000);
    }
}

/* leader_work() -> {app, name, is_declared, is_interruptible, steps_down, has_stopped,
 * has_released, awaits_predecessor, running_ms?, done_ms?, failed_ms?, worked_ms?, stall_ms?,
 * timeouts_ms?} for each while_leader hook. A predecessor is a tenure of a removed hook with the
 * same name, or whatever the wrapper of a tenure waits for. running_ms and done_ms are the age of a
 * tenure that is in progress or has returned. The last four describe a tenure that has failed
 * during this leadership or has stopped the hook. */
static int host_leader_work(lua_State *L)
{
    const struct script_host *host = get_host(L);
    const struct hook *hook;
    lua_newtable(L);
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (is_listed_leader_work(hook)) {
            push_leader_work(L, host, hook);
            lua_rawseti(L, -2, (lua_Integer)lua_rawlen(L, -2) + 1);
        }
    }
    return 1;
}

/* has_leader_tenure(app, name) -> the result of lead_has_tenure(), or false if the app is not
 * loaded */
static int host_has_leader_tenure(lua_State *L)
{
    const struct app *app = app_find(get_host(L), luaL_checkstring(L, 1));
    const char *name = luaL_checkstring(L, 2);
    lua_pushboolean(L, app != NULL && lead_has_tenure(app, name));
    return 1;
}

/* copy(name) -> {path, files, config, content} | nil. files maps paths to their contents. */
static int host_copy(lua_State *L)
{
    const struct app *app = app_find(get_host(L), luaL_checkstring(L, 1));
    if (app == NULL) {
        lua_pushnil(L);
        return 1;
    }
    lua_createtable(L, 0, 4);
    set_text(L, "path", app->path);
    set_bytes(L, "config", slice_bytes(app->config));
    set_u64(L, "content", app_content_hash(app));
    sources_push(L, &app->sources);
    lua_setfield(L, -2, "files");
    return 1;
}

/* configured() -> the spec of each app in the node's configuration, by name */
static int host_configured(lua_State *L)
{
    const struct app_specs *specs = &get_host(L)->manager->configured;
    lua_newtable(L);
    for (uint32_t i = 0; i < specs->count; i++) {
        const struct script_app *spec = &specs->at[i];
        lua_createtable(L, 0, 6);
        set_text(L, "kind", app_kind_names[spec->kind]);
        set_text(L, "path", spec->path);
        set_text(L, "source", spec->source);
        set_text(L, "lua_path", spec->lua_path_extra);
        set_bytes(L, "config", spec->config);
        set_bool(L, "lint", spec->lint);
        lua_setfield(L, -2, spec->name);
    }
    return 1;
}

/* ---- loading --------------------------------------------------------------------------------- */

/* Returns an optional string field of argument 2. Stack: [-0, +1]. */
static struct bytes push_field(lua_State *L, const char *key)
{
    size_t size;
    lua_getfield(L, 2, key);
    const char *text = luaL_optlstring(L, -1, NULL, &size);
    return bytes_of(text, size);
}

/* Returns an optional boolean field of argument 2. Stack: [-0, +0]. */
static bool get_flag(lua_State *L, const char *key)
{
    lua_getfield(L, 2, key);
    const bool is_set = lua_toboolean(L, -1);
    lua_pop(L, 1);
    return is_set;
}

/* Returns an integer field of argument 2, or 0 if it is absent. Stack: [-0, +0]. */
static uint64_t get_number(lua_State *L, const char *key)
{
    lua_getfield(L, 2, key);
    const uint64_t number = (uint64_t)luaL_optinteger(L, -1, 0);
    lua_pop(L, 1);
    return number;
}

/* Reads the spec in argument 2. Its strings stay on the stack. Stack: [-0, +9]. */
static void read_spec(lua_State *L, struct script_app *spec)
{
    lua_getfield(L, 2, "kind");
    spec->kind = (enum script_app_kind)luaL_checkoption(L, -1, NULL, app_kind_names);
    spec->path = (const char *)push_field(L, "path").data;
    luaL_argcheck(L, spec->path != NULL, 2, "path is required");
    spec->source = (const char *)push_field(L, "source").data;
    spec->lua_path_extra = (const char *)push_field(L, "lua_path").data;
    spec->secrets = (const char *)push_field(L, "secrets").data;
    spec->secret_values = push_field(L, "secret_values");
    spec->files = push_field(L, "files");
    spec->config = push_field(L, "config");
    lua_getfield(L, 2, "hash");
    text_copy(spec->version.hash, sizeof spec->version.hash, luaL_optstring(L, -1, ""));
    spec->version.number = get_number(L, "version");
    spec->version.index = get_number(L, "index");
    spec->lint = get_flag(L, "lint");
}

/* Returns true if an app of this kind may take the place of `old`, which may be NULL. Only deployed
 * apps can be added, and a deployed and a local app never replace each other. This repeats the
 * manager's checks, because a reload can complete while the manager's task is preempted. */
static bool can_replace(const struct app *old, enum script_app_kind kind, bool is_requested)
{
    if (old == NULL || old->kind == SCRIPT_APP_DEPLOYED) {
        return kind == SCRIPT_APP_DEPLOYED;
    }
    return kind != SCRIPT_APP_DEPLOYED &&
           (is_requested || old->state == APP_FAILED || old->kind == SCRIPT_APP_FALLBACK);
}

/* A call of load() that waits for its reload. */
struct load_call {
    struct script_host *host;
    uint64_t request;
};

/* Replies with the error of the app, or nil. A load that is interrupted by a shutdown is not
 * reported as a failure. */
static void on_reload_done(void *ctx, enum err err, const char *message, struct bytes results)
{
    (void)message;
    struct load_call *call = ctx;
    request_complete(call->host, call->request,
                     host_is_shutting_down(call->host) ? ERR_SHUTDOWN : err, NULL,
                     slice_copy(view_get(view_at(results, 0), "error")));
    free(call);
}

/* Continues load(), whose argument 1 is still on the stack. A request that has completed has one
 * result, which is the error of the app or nil. */
static int on_loaded(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    bool completed = request_result(L) == 1;
    const char *error = completed ? lua_tostring(L, -1) : NULL;
    lua_pushboolean(L, completed && error == NULL);
    if (error == NULL) {
        return 1;
    }
    const struct app *app = app_find(get_host(L), lua_tostring(L, 1));
    push_error(L, error, app != NULL ? app->uncaught.traceback : NULL);
    static const char *const roles[] = {
        [RELOAD_ROLE_NONE] = "none", [RELOAD_ROLE_CAUSE] = "cause", [RELOAD_ROLE_INPUT] = "input"};
    lua_pushstring(L, roles[app != NULL ? app->reload_role : RELOAD_ROLE_NONE]);
    lua_pushboolean(L, app != NULL && app->has_rejected_settings);
    return 4;
}

/* load(name, spec) -> true | false, failure?, role?, has_rejected_settings?. Reloads one app, or
 * stops a deployed app if spec is nil. role names an enum app_reload_role. A result of false without a failure means that
 * the app is busy; the manager is notified when it can retry. */
static int host_load(lua_State *L)
{
    struct script_host *host = get_host(L);
    struct script_app spec = {.name = luaL_checkstring(L, 1), .kind = SCRIPT_APP_DEPLOYED};
    struct script_reload reload = {.apps = &spec, .only = spec.name, .done = on_reload_done};
    bool is_requested = false;
    if (!lua_isnoneornil(L, 2)) {
        read_spec(L, &spec);
        reload.force = get_flag(L, "restart");
        reload.fresh = get_flag(L, "fresh");
        is_requested = get_flag(L, "is_requested");
        reload.apps_count = 1;
    }
    task_require_waitable(L);
    struct app *old = app_find(host, spec.name);
    if (is_busy(host, spec.name) || !can_replace(old, spec.kind, is_requested)) {
        lua_pushboolean(L, false);
        return 1;
    }
    if (old != NULL) {
        app_set_uncaught(old, NULL, NULL);
        old->reload_role = RELOAD_ROLE_NONE;
        old->has_rejected_settings = false;
    }
    /* The manager's requests have no limit, so the ID is never 0. This call can raise an error, so
     * it precedes the allocations. */
    const uint64_t request = request_begin(L, (struct request_cost){0});
    struct load_call *call = NEW(struct load_call);
    *call = (struct load_call){.host = host, .request = request};
    reload.ctx = call;
    reload_add(host, reload_new(&reload)); /* reload_step() starts the reload outside this task. */
    return request_await(L, UINT64_MAX, on_loaded);
}

/* ---- notifications --------------------------------------------------------------------------- */

/* wait(revision, ms?): waits until state().revision differs from the argument */
static int host_wait(lua_State *L)
{
    struct manager *m = get_host(L)->manager;
    uint64_t until_us = api_opt_deadline_us(L, 2);
    if ((uint64_t)luaL_checkinteger(L, 1) != m->revision) {
        return 0;
    }
    task_enqueue_waiter(task_require_waitable(L), &m->waiters);
    return task_wait(L, until_us, api_on_woken, 0);
}

/* notify(): wakes all tasks that are blocked in wait() */
static int host_notify(lua_State *L)
{
    manager_notify(get_host(L));
    return 0;
}

/* ---- state of the node ----------------------------------------------------------------------- */

/* mark_caught_up(): records that the deployed apps have had a chance to register their routes */
static int host_mark_caught_up(lua_State *L)
{
    get_host(L)->manager->caught_up = true;
    return 0;
}

/* set_witness(is_witness): makes state().deployed_apps false and keeps leader-only work from
 * starting, or undoes that */
static int host_set_witness(lua_State *L)
{
    struct script_host *host = get_host(L);
    bool was_witness = atomic_exchange(&host->manager->is_witness, lua_toboolean(L, 1) != 0);
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (was_witness && hook->kind == HOOK_LEAD) {
            lead_schedule(hook);
        }
    }
    return 0;
}

/* set_problem(code, subject, cause | nil, remedy?, details?): reports or clears a health problem of
 * the node. details is an encoded map. */
static int host_set_problem(lua_State *L)
{
    const char *name = luaL_checkstring(L, 1), *subject = luaL_checkstring(L, 2);
    const char *cause = luaL_optstring(L, 3, NULL), *remedy = luaL_optstring(L, 4, NULL);
    size_t details_size;
    const char *details = luaL_optlstring(L, 5, "", &details_size);
    struct problems *reports = &thread_app(L)->reports;
    const enum problem_code code = problem_find_code(name);
    luaL_argcheck(L, code != PROBLEM_COUNT, 1, "unknown problem code");
    problems_remove(reports, code, subject);
    if (cause != NULL) {
        struct problem *problem = problems_add(reports, code, subject, "%s", cause);
        problem->details = slice_copy(bytes_of(details, details_size));
        if (remedy != NULL) {
            problem_set_remedy(problem, "%s", remedy);
        }
    }
    return 0;
}

/* ---- trace and logs -------------------------------------------------------------------------- */

/* wait_trace(): waits until the trace has changed since the last call of read_trace() */
static int host_wait_trace(lua_State *L)
{
    struct tracing *t = &get_host(L)->tracing;
    if (t->has_changed) {
        return 0;
    }
    task_enqueue_waiter(task_require_waitable(L), &t->waiters);
    return task_wait(L, UINT64_MAX, api_on_woken, 0);
}

/* read_trace(after) -> the encoded page of span_write_page() for all apps, next, more */
static int host_read_trace(lua_State *L)
{
    uint64_t after = (uint64_t)luaL_checkinteger(L, 1);
    struct buffer *page = value_buffer_push(L);
    span_write_page(get_host(L), "", after, page);
    /* While further pages remain, wait_trace() must return at once. */
    get_host(L)->tracing.has_changed = view_bool(buffer_bytes(page), "more");
    lua_pushlstring(L, (const char *)page->data, page->size);
    lua_pushinteger(L, (lua_Integer)view_u64(buffer_bytes(page), "next"));
    lua_pushboolean(L, get_host(L)->tracing.has_changed);
    buffer_close(page);
    return 3;
}

/* restore_trace(page) -> false if the page is malformed */
static int host_restore_trace(lua_State *L)
{
    size_t size;
    const char *page = luaL_checklstring(L, 1, &size);
    lua_pushboolean(L, trace_restore(get_host(L)->tracing.trace, bytes_of(page, size)));
    return 1;
}

/* discard_trace(app) -> true if the trace had anything about the app */
static int host_discard_trace(lua_State *L)
{
    lua_pushboolean(L, span_discard_records(get_host(L), luaL_checkstring(L, 1)));
    return 1;
}

/* discard_logs(app): removes the app's lines from `apps logs` */
static int host_discard_logs(lua_State *L)
{
    log_buffer_remove_app(get_host(L)->log_buffer, luaL_checkstring(L, 1));
    return 0;
}

/* restore_output(app, job, time_ms, line): adds a line to `apps logs`, but not to the server log. */
static int host_restore_output(lua_State *L)
{
    size_t size;
    const char *line = luaL_checklstring(L, 4, &size);
    const struct log_field fields[] = {log_text("job", luaL_checkstring(L, 2)),
                                       log_bool("restored", true)};
    const struct log_record record = {.app = luaL_checkstring(L, 1),
                                      .time_ms = luaL_checkinteger(L, 3),
                                      .level = LOG_LEVEL_INFO,
                                      .message = bytes_of(line, size),
                                      .fields = fields,
                                      .fields_count = sizeof fields / sizeof *fields};
    log_buffer_add(get_host(L)->log_buffer, &record);
    return 0;
}

/* ---- positions of commit hooks --------------------------------------------------------------- */

/* import_positions(contents) -> nil, or the reason why the contents are unusable */
static int host_import_positions(lua_State *L)
{
    size_t size;
    const char *contents = luaL_checklstring(L, 1, &size);
    const enum err err = positions_import(get_host(L), bytes_of(contents, size));
    lua_pushstring(L, err != ERR_OK ? err_message(err) : NULL);
    return 1;
}

/* export_positions(is_exact) -> contents, which are empty if there are no positions */
static int host_export_positions(lua_State *L)
{
    const bool is_exact = lua_toboolean(L, 1);
    struct buffer *contents = value_buffer_push(L);
    positions_export(get_host(L), is_exact, contents);
    lua_pushlstring(L, (const char *)contents->data, contents->size);
    buffer_close(contents);
    return 1;
}

/* end_saving_positions(): calls positions_on_saved() */
static int host_end_saving_positions(lua_State *L)
{
    positions_on_saved(get_host(L));
    return 0;
}

/* list_idle_positions() -> the name of the app of each position that has no hook */
static int host_list_idle_positions(lua_State *L)
{
    lua_newtable(L);
    const struct position *p;
    TAILQ_FOREACH (p, &get_host(L)->positions.list, link) {
        if (p->hook == NULL) {
            lua_pushstring(L, p->app);
            lua_rawseti(L, -2, (lua_Integer)lua_rawlen(L, -2) + 1);
        }
    }
    return 1;
}

/* retire_positions(app, oldest_version?) -> the result of positions_retire(). Without a version, all
 * idle positions of the app are deleted. */
static int host_retire_positions(lua_State *L)
{
    const uint64_t oldest_version = (uint64_t)luaL_optinteger(L, 2, LUA_MAXINTEGER);
    lua_pushboolean(L, positions_retire(get_host(L), luaL_checkstring(L, 1), oldest_version));
    return 1;
}

/* start_index() -> the last entry that precedes this process, or nothing until the node has caught up */
static int host_start_index(lua_State *L)
{
    const struct script_view *view = &get_host(L)->view;
    if (view->is_catching_up) {
        return 0;
    }
    lua_pushinteger(L, (lua_Integer)view->start_index);
    return 1;
}

/* is_calling_commit_hooks() -> true if a running call may yet move a position */
static int host_is_calling_commit_hooks(lua_State *L)
{
    const struct position *p;
    TAILQ_FOREACH (p, &get_host(L)->positions.list, link) {
        if (p->hook != NULL && p->hook->call != NULL) {
            lua_pushboolean(L, true);
            return 1;
        }
    }
    lua_pushboolean(L, false);
    return 1;
}

/* skip_commit(app, hook name or "", index) -> the result of hooks_skip() */
static int host_skip_commit(lua_State *L)
{
    const char *app = luaL_checkstring(L, 1);
    const char *name = luaL_checkstring(L, 2);
    const uint64_t index = (uint64_t)luaL_checkinteger(L, 3);
    lua_pushinteger(L, index != 0 ? hooks_skip(get_host(L), app, index, name) : 0);
    status_publish(get_host(L)); /* The operator may ask for the status next. */
    return 1;
}

/* discard_gaps(app) -> true if the app had any gaps */
static int host_discard_gaps(lua_State *L)
{
    lua_pushboolean(L, gaps_remove_app(&get_host(L)->positions.gaps, luaL_checkstring(L, 1)) > 0);
    return 1;
}

/* ---- registration ---------------------------------------------------------------------------- */

int manager_api_open(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"app", host_app},
        {"configured", host_configured},
        {"copy", host_copy},
        {"discard_gaps", host_discard_gaps},
        {"discard_logs", host_discard_logs},
        {"discard_trace", host_discard_trace},
        {"end_saving_positions", host_end_saving_positions},
        {"export_positions", host_export_positions},
        {"has_leader_tenure", host_has_leader_tenure},
        {"import_positions", host_import_positions},
        {"is_calling_commit_hooks", host_is_calling_commit_hooks},
        {"list_idle_positions", host_list_idle_positions},
        {"leader_work", host_leader_work},
        {"load", host_load},
        {"mark_caught_up", host_mark_caught_up},
        {"notify", host_notify},
        {"read_trace", host_read_trace},
        {"restore_output", host_restore_output},
        {"restore_trace", host_restore_trace},
        {"set_problem", host_set_problem},
        {"set_witness", host_set_witness},
        {"retire_positions", host_retire_positions},
        {"skip_commit", host_skip_commit},
        {"start_index", host_start_index},
        {"state", host_state},
        {"wait", host_wait},
        {"wait_trace", host_wait_trace},
        {NULL, NULL},
    };
    luaL_newlib(L, functions);
    set_text(L, "CONSOLE_PREFIX", CONSOLE_PREFIX);
    set_text(L, "INSPECT_PREFIX", SCRIPT_INSPECT_PREFIX);
    set_text(L, "SAVED_APPS_DIR", SCRIPT_SAVED_APPS_DIR);
    return 1;
}
