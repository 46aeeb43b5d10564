#include "script/apps/lifecycle.h"

#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "lua/compile.h"
#include "lua/embed.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/apps/manager.h"
#include "script/core/app.h"
#include "script/core/bundled.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/dead_tasks.h"
#include "script/hooks/hook.h"
#include "script/hooks/uncaught.h"
#include "script/http/serve.h"
#include "script/sandbox/sandbox.h"
#include "script/status/status.h"
#include "script/tasks/app_state.h"
#include "script/tasks/task.h"

/* The limits in the node's configuration apply only to the user's scripts. */
enum { MANAGER_MEMORY_BYTES = 256 << 20 };

struct open_args {
    const struct script_app *spec;
    struct bytes text; /* script source */
};

/* Turns the main chunk on top of the stack into a call of lint.lua, and returns the number of
 * arguments. The checks run in the main task, so they can be preempted. Stack: [-1, +4]. */
static int wrap_with_lint(lua_State *L, bool is_strict)
{
    static const char chunk_name[] = "@moonkeeper/runtime/lint.lua";
    const char *path = chunk_name + strlen("@");
    if (compile_chunk(L, embed_find(path), chunk_name) != LUA_OK) {
        return lua_error(L);
    }
    lua_insert(L, -2);
    lua_pushcfunction(L, app_list_files);
    lua_pushboolean(L, is_strict);
    return 3;
}

/* Compiles the script and spawns the main task. Raises: the message of a load error. */
static int compile(lua_State *L, const struct open_args *open_args)
{
    const struct script_app *spec = open_args->spec;
    bool should_lint = spec->lint && !is_bundled_path(spec->path);
    int status = modules_compile(L, spec->path, open_args->text);
    if (status == LUA_OK && should_lint) {
        /* Compiling a large file in the main task would exceed its CPU budget. */
        status = sources_check_syntax(L, &thread_app(L)->sources);
    }
    if (status != LUA_OK) {
        return lua_error(L);
    }
    struct task_spec task = {.role = TASK_MAIN, .where = "main chunk"};
    const int args_count = should_lint ? wrap_with_lint(L, spec->lint_strictly) : 0;
    task_spawn(L, &task, args_count);
    return 0;
}

/* Loading the API leaves little garbage, but Lua would collect each time the heap has doubled. A
 * negative step lets the state allocate that many KiB before the collector starts. Under a small
 * memory limit, the allowance is only a fraction of the limit. */
static void postpone_first_collection(lua_State *L, size_t limit_bytes)
{
    enum { API_KIB = 1024, LIMIT_DIVISOR = 8 };
    lua_gc(L, LUA_GCSTEP, -(int)min_u64(API_KIB, limit_bytes / 1024 / LIMIT_DIVISOR));
}

/* Makes the modules that are written in C available to require. Stack: [-0, +0]. */
static void preload_bindings(lua_State *L)
{
    lua_getfield(L, LUA_REGISTRYINDEX, LUA_PRELOAD_TABLE);
    lua_pushcfunction(L, api_core_open);
    lua_setfield(L, -2, "moonkeeper.core");
    lua_pushcfunction(L, api_protobuf_open);
    lua_setfield(L, -2, "moonkeeper.protobuf");
    if (thread_app(L)->kind == SCRIPT_APP_MANAGER) {
        lua_pushcfunction(L, manager_api_open);
        lua_setfield(L, -2, "moonkeeper.apps.host");
    }
    lua_pop(L, 1);
}

/* Runs in protected mode, with a struct open_args at stack index 1. */
static int open_state(lua_State *L)
{
    struct open_args *open_args = lua_touserdata(L, 1);
    luaL_checkstack(L, 20, NULL);
    report_open(L);
    tasks_open(L);
    hooks_open(L);
    value_open(L);
    sandbox_open(L, open_args->spec);
    preload_bindings(L);
    api_prepare(L, open_args->spec->config);
    return compile(L, open_args);
}

/* Gets the source of the app's main chunk, which is borrowed. */
static enum err read_script(struct app *app, const struct script_app *spec, struct bytes *out,
                            struct errmsg *errmsg)
{
    if (spec->source != NULL) {
        *out = bytes_of_string(spec->source);
        return ERR_OK;
    }
    if (is_bundled_path(spec->path)) {
        return bundled_find(spec->path, out, errmsg);
    }
    return sources_read(&app->sources, spec->path, out, errmsg);
}

/* Creates the app's Lua state and its main task. After a failure, app_free() closes the state. */
static enum err open_app(struct app *app, const struct script_app *spec, struct errmsg *errmsg)
{
    struct open_args open_args = {.spec = spec};
    enum err err = read_script(app, spec, &open_args.text, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    lua_State *L = lua_newstate(memory_resize, &app->memory);
    if (L == NULL) {
        return err_format(errmsg, ERR_TOO_LARGE, "%s: not enough memory for a Lua state",
                          spec->path);
    }
    app->main = L;
    thread_init(L, app);
    postpone_first_collection(L, app->memory.limit_bytes);
    lua_pushcfunction(L, open_state);
    lua_pushlightuserdata(L, &open_args);
    int status = lua_pcall(L, 1, 0, 0);
    if (status != LUA_OK) {
        const char *message = lua_type(L, -1) == LUA_TSTRING ? lua_tostring(L, -1) : "error";
        err = err_format(errmsg, status == LUA_ERRMEM ? ERR_TOO_LARGE : ERR_INVALID, "%s", message);
    }
    lua_settop(L, 0);
    return err;
}

enum err app_new(struct script_host *host, const struct script_app *spec, enum app_phase phase,
                 struct app **out, struct errmsg *errmsg)
{
    struct app *app = NEW(struct app);
    app->host = host;
    app->name = alloc_string(spec->name);
    app->path = alloc_string(spec->path);
    app->config = slice_copy(spec->config);
    sources_init(&app->sources, app, spec);
    app->kind = spec->kind;
    app->traces_only_errors = spec->kind == SCRIPT_APP_MANAGER || spec->kind == SCRIPT_APP_EVAL;
    app->version = spec->version;
    app->lints_strictly = spec->lint_strictly;
    app->is_on_trial = spec->kind == SCRIPT_APP_DEPLOYED && spec->lint;
    app_add_secrets(app, spec->secrets, spec->secret_values);
    memory_init(&app->memory, spec->kind == SCRIPT_APP_MANAGER ? MANAGER_MEMORY_BYTES
                                                               : host->options.limits.memory_bytes);
    app->memory.on_refusal = memory_pressure_on_refusal;
    app->memory.fail_after = host->fail_after;
    app->phase = phase;
    app->generation = 1;
    app->serial = ++host->app_serials;
    app->load_seq = host->event_seq;
    app->settings_seq = host->event_seq;
    positions_begin_version(app);
    run_queue_init(app);
    TAILQ_INIT(&app->tasks);
    TAILQ_INIT(&app->spare_tasks);
    TAILQ_INIT(&app->exited_tasks);
    TAILQ_INIT(&app->open_calls);
    TAILQ_INIT(&app->staged_hooks);
    atomic_store(&host->running_app, app->name);
    enum err err = open_app(app, spec, errmsg);
    atomic_store(&host->running_app, NULL);
    if (err != ERR_OK) {
        app_free(app);
        return err;
    }
    *out = app;
    return ERR_OK;
}

enum err script_host_load(struct script_host *host, const struct script_app *spec,
                          struct errmsg *errmsg)
{
    if (app_find(host, spec->name) != NULL) {
        return err_format(errmsg, ERR_EXISTS, "app '%s' already exists", spec->name);
    }
    struct app *app;
    enum err err = app_new(host, spec, APP_LIVE, &app, errmsg);
    if (err == ERR_OK) {
        TAILQ_INSERT_TAIL(&host->apps, app, link);
        status_publish(host); /* publish the app before its first run */
    }
    return err;
}

void app_add_failed(struct script_host *host, const struct script_app *spec, const char *reason,
                    const char *traceback)
{
    /* An app with an empty script stands in for the one that failed, so that the status lists
     * it. */
    struct script_app placeholder = *spec;
    placeholder.source = "";
    placeholder.lint = false;
    struct errmsg errmsg = {""};
    enum err err = script_host_load(host, &placeholder, &errmsg);
    if (err != ERR_OK) { /* invalid configuration or out of memory */
        placeholder.config = (struct bytes){0};
        err = script_host_load(host, &placeholder, &errmsg);
    }
    if (err != ERR_OK) {
        log_error(host->options.log, "cannot load app", log_text("app", spec->name),
                  log_text("err", reason));
        return;
    }
    struct app *app = app_find(host, spec->name);
    app_mark_failed(app, reason, traceback);
    uncaught_handle(app, NULL, "main chunk", reason, traceback, 1);
    status_publish(host);
}

void script_host_load_failed(struct script_host *host, const struct script_app *spec,
                             const char *reason)
{
    app_add_failed(host, spec, reason, NULL);
}

bool app_has_current_sources(const struct app *app, const struct script_app *spec)
{
    atomic_store(&app->host->running_app, app->name);
    const bool is_current = sources_are_current(&app->sources, spec);
    atomic_store(&app->host->running_app, NULL);
    return is_current;
}

void app_prepare_stop(struct app *app, struct app *successor)
{
    /* Let the heap double. In a full heap, each allocation would cost a full collection, and the
     * stop would take minutes. */
    memory_set_limit(&app->memory, max_u64(app->memory.limit_bytes, 2 * app->memory.used_bytes));
    if (app->is_exhausted && successor != NULL) {
        snprintf(successor->last_error, sizeof successor->last_error, "restarted because %s",
                 app->failure);
        successor->last_error_us = host_now_us(app->host);
    }
}

void app_free(struct app *app)
{
    if (app->main != NULL) {
        serve_abort_requests(app);
        /* Dropping the tasks runs their <close> handlers, which can still create routes, sockets,
         * processes, handlers and hooks. Those are therefore removed afterward. */
        task_drop_all(app);
        route_remove_all(app);
        script_socket_close_by_app(app);
        process_detach_app(app);
        handlers_drop_all(app);
        hooks_drop_all(app);
        lua_close(app->main);
    }
    memory_close(&app->memory);
    /* Another thread may still be reading the name through host->running_app. */
    pthread_mutex_lock(&app->host->publish_lock);
    free(app->name);
    pthread_mutex_unlock(&app->host->publish_lock);
    free(app->path);
    slice_close(&app->config);
    app_drop_secrets(app);
    sources_close(&app->sources);
    line_counts_close(&app->line_counts);
    app_set_uncaught(app, NULL, NULL);
    free(app->failure);
    for (uint32_t i = 0; i < APP_STATUS_FIELDS_MAX; i++) {
        slice_close(&app->status_fields[i].value);
    }
    free(app->traceback);
    slice_close(&app->reconfigure_policy);
    free(app->reload_error);
    buffer_close(&app->lint_warnings);
    dead_tasks_close(app);
    problems_close(&app->reports);
    free(app);
}
