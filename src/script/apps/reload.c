#include "script/apps/reload.h"

#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/apps/config_change.h"
#include "script/apps/lifecycle.h"
#include "script/apps/manager.h"
#include "script/apps/reconfigure.h"
#include "script/core/app.h"
#include "script/core/report.h"
#include "script/core/secrets.h"
#include "script/hooks/hook.h"
#include "script/hooks/status.h"
#include "script/hooks/uncaught.h"
#include "script/http/serve.h"
#include "script/tasks/app_state.h"
#include "script/tasks/task.h"
#include "wire/writer.h"

/* Phase timeouts. If the save phase times out, the reload fails. If any other phase times out, the
 * reload advances to the next phase. A main chunk still running after MAIN_US is considered
 * successful. */
enum { DRAIN_US = 2000000, SAVE_US = 2000000, MAIN_US = 5000000 };
/* Time for stopping the processes of the main chunk and releasing leases, in addition to the grace
 * periods of those leases. */
enum { STOP_US = 10000000 };

static const char reload_reason[] = "the app is being reloaded";

enum phase {
    PHASE_RECONFIGURE,
    PHASE_DRAIN,
    PHASE_SAVE,
    PHASE_MAIN,
    PHASE_STOP,
    PHASE_FAILED,
    PHASE_DONE
};

/* Reload state of one application. */
struct handover {
    struct script_host *host;
    const struct reload *reload;
    char *name;
    const struct script_app *spec; /* NULL if the app is being removed */
    struct app *old;               /* NULL if the app is being added */
    struct app *staged;            /* NULL if the app is being removed or failed to load */
    enum phase phase;
    struct deadline timeout;
    bool timed_out;
    bool processes_killed; /* leftover processes have been killed */
    struct buffer saved;
    struct reconfiguration reconfiguration;
    bool failed;
    enum app_reload_role old_role; /* applies if the reload fails now */
    const char *outcome;           /* set in PHASE_DONE; see struct script_reload */
    uint32_t generation;           /* active generation in PHASE_DONE, or 0 */
    struct errmsg errmsg;
};

/* ---- reload requests ------------------------------------------------------------------------- */

struct reload *reload_new(const struct script_reload *spec)
{
    struct reload *r = NEW(struct reload);
    r->done = spec->done;
    r->ctx = spec->ctx;
    r->force = spec->force || spec->fresh;
    r->fresh = spec->fresh;
    r->suspend = spec->suspend;
    r->only = spec->only != NULL ? alloc_string(spec->only) : NULL;
    app_specs_init(&r->apps, spec->apps, spec->apps_count);
    return r;
}

static void reload_free(struct reload *r)
{
    for (uint32_t i = 0; i < r->handovers_count; i++) {
        free(r->handovers[i].name);
        buffer_close(&r->handovers[i].saved);
    }
    free(r->handovers);
    app_specs_close(&r->apps);
    free(r->only);
    free(r);
}

/* ---- phases ---------------------------------------------------------------------------------- */

static void on_phase_timeout(struct deadline *d)
{
    struct handover *h = (struct handover *)((char *)d - offsetof(struct handover, timeout));
    h->timed_out = true;
}

static void enter_timed_phase(struct handover *h, enum phase phase, uint64_t limit_us)
{
    h->phase = phase;
    h->timed_out = false;
    deadline_set(&h->host->deadlines, &h->timeout, host_now_us(h->host) + limit_us);
}

static void enter_phase(struct handover *h, enum phase phase)
{
    h->phase = phase;
    deadline_clear(&h->host->deadlines, &h->timeout);
}

static bool is_call(const struct task *task)
{
    return task->kind == TASK_HOOK || task->is_call;
}

static bool has_call(const struct app *app)
{
    const struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (is_call(task)) {
            return true;
        }
    }
    return false;
}

static void start_main_chunk(struct handover *h)
{
    bool old_has_secrets = h->old != NULL && h->old->withheld_error != NULL;
    if (old_has_secrets && h->saved.size > 0 && h->staged->withheld_error == NULL) {
        app_add_secrets(h->staged, "a secret in mk.saved", (struct bytes){0});
        secrets_add_all(&h->staged->secrets, h->old->secrets);
    }
    struct task *task;
    TAILQ_FOREACH (task, &h->staged->tasks, app_link) {
        if (task->kind == TASK_MAIN) {
            task_unhold(task);
        }
    }
    enter_timed_phase(h, PHASE_MAIN, MAIN_US);
}

/* ---- save ------------------------------------------------------------------------------------ */

struct save_args {
    struct handover *handover;
    struct task *task;
};

/* Runs under app_protect() in the old generation. */
static int encode_saved(lua_State *L)
{
    const struct save_args *save_args = lua_touserdata(L, 1);
    struct handover *h = save_args->handover;
    luaL_checkstack(L, 8, NULL);
    task_push(L, save_args->task);
    lua_getiuservalue(L, -1, TASK_UV_RESULT);
    if (save_args->task->outcome == TASK_WAS_CANCELED ||
        save_args->task->outcome == TASK_WAS_KILLED) {
        err_format(&h->errmsg, ERR_CANCELED, "mk.on_reload callback was aborted: %s",
                   save_args->task->canceled != ERR_OK ? save_args->task->cancel_reason
                                                       : save_args->task->kill_reason);
    } else if (save_args->task->outcome == TASK_FAILED) {
        err_format(&h->errmsg, ERR_REJECTED, "mk.on_reload callback failed: %s",
                   report_withhold(h->old, "mk.on_reload", report_text(L, -1), NULL));
    } else {
        struct errmsg errmsg = {0};
        if (lua_istable(L, -1)) {
            lua_rawgeti(L, -1, 1);
        } else {
            lua_pushnil(L);
        }
        if (value_encode(L, lua_gettop(L), VALUE_BYTES_MAX, &h->saved, &errmsg) != ERR_OK) {
            err_format(&h->errmsg, ERR_INVALID, "cannot serialize the mk.on_reload result: %s",
                       report_withhold(h->old, "mk.on_reload", errmsg.text, NULL));
        }
    }
    return 0;
}

/* Runs under app_protect() in the new generation. */
static int restore_saved(lua_State *L)
{
    const struct handover *h = lua_touserdata(L, 1);
    api_set_saved(L, buffer_bytes(&h->saved));
    return 0;
}

static void on_save_finished(struct task *task)
{
    struct handover *h = task->owner;
    struct save_args save_args = {.handover = h, .task = task};
    if (!app_protect(h->old, encode_saved, &save_args)) {
        err_format(&h->errmsg, ERR_TOO_LARGE, "not enough memory for the mk.on_reload result");
    } else if (h->errmsg.text[0] == 0 && !app_protect(h->staged, restore_saved, h)) {
        err_format(&h->errmsg, ERR_TOO_LARGE, "not enough memory for mk.saved");
    }
    if (h->errmsg.text[0] != 0) {
        enter_phase(h, PHASE_FAILED);
    } else {
        h->old_role = RELOAD_ROLE_INPUT;
        start_main_chunk(h);
    }
}

/* Runs under app_protect(). */
static int start_save(lua_State *L)
{
    struct handover *h = lua_touserdata(L, 1);
    luaL_checkstack(L, 8, NULL);
    if (h->reload->fresh || !api_push_on_reload(L)) {
        return 0;
    }
    h->old_role = RELOAD_ROLE_CAUSE;
    enter_timed_phase(h, PHASE_SAVE, SAVE_US);
    const struct task_spec spec = {
        .kind = TASK_EVAL, .where = "on_reload", .on_finish = on_save_finished, .owner = h};
    struct task *task = task_spawn(L, &spec, 0);
    run_queue_set_urgent(task, true); /* Queued computations must not use up its time limit. */
    task_set_kill_deadline(task, host_now_us(h->host) + SAVE_US, "timed out after 2 s");
    return 0;
}

static void begin_save(struct handover *h)
{
    /* The saved state of an exhausted app would probably contain the leak. */
    if (!h->old->is_exhausted && !app_protect(h->old, start_save, h)) {
        err_format(&h->errmsg, ERR_TOO_LARGE,
                   "not enough memory to call the mk.on_reload callback");
        enter_phase(h, PHASE_FAILED);
    } else if (h->phase != PHASE_SAVE) {
        start_main_chunk(h);
    }
}

/* ---- stopping the old generation ------------------------------------------------------------- */

/* Cancels top-level tasks. Called first for regular tasks, then for daemon tasks. */
static void cancel_root_tasks(struct app *app, bool is_daemon)
{
    struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (task->parent == NULL && !is_call(task) && task->lead == NULL &&
            task->is_daemon == is_daemon) {
            task_cancel(task, ERR_CANCELED, reload_reason, task_unwind_deadline(task));
        }
    }
}

/* Runs under app_protect(). */
static int spawn_cleanup_task(lua_State *L)
{
    const struct handover *h = lua_touserdata(L, 1);
    luaL_checkstack(L, 8, NULL);
    if (api_push_on_end(L)) {
        const struct task_spec spec = {.kind = TASK_SPAWNED, .where = "on_end"};
        lua_pushboolean(L, false);
        lua_pushboolean(L, h->staged != NULL);
        lua_pushboolean(L, h->reload->suspend);
        lua_pushboolean(L, h->staged != NULL && strcmp(h->staged->path, h->old->path) == 0);
        struct task *task = task_spawn(L, &spec, 4);
        task_set_kill_deadline(task, host_now_us(h->host) + STOP_US + h->old->grace_us,
                               "child processes did not stop in time");
    }
    return 0;
}

static bool has_awaited_cleaner(const struct app *app)
{
    const struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (task->cleaner.is_awaited) {
            return true;
        }
    }
    return false;
}

/* This is called in every round, so it must not visit all tasks while thousands of them unwind. */
static bool has_regular_tasks(const struct app *app)
{
    return app->regular_roots_count > 0 || has_awaited_cleaner(app);
}

static void cancel_calls(struct app *app)
{
    struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (is_call(task)) {
            task_cancel(task, ERR_CANCELED, reload_reason, task_unwind_deadline(task));
        }
    }
}

static void stop_old_generation(struct handover *h)
{
    enter_phase(h, PHASE_STOP);
    if (h->old == NULL) {
        return;
    }
    app_prepare_stop(h->old, h->staged);
    struct hook *hook;
    TAILQ_FOREACH (hook, &h->host->hooks, link) {
        if (hook->app == h->old && hook->kind == HOOK_LEAD) {
            lead_stop(hook, reload_reason);
        }
    }
    cancel_calls(h->old); /* not canceled earlier, in case the reload failed */
    cancel_root_tasks(h->old, false);
    app_protect(h->old, spawn_cleanup_task, h);
    h->old->phase = APP_STOPPING;
}

/* ---- activation ------------------------------------------------------------------------------ */

static void replace_app(struct handover *h)
{
    struct app_list *apps = &h->host->apps;
    if (h->old == NULL) {
        TAILQ_INSERT_TAIL(apps, h->staged, link);
        return;
    }
    if (h->staged != NULL) {
        h->staged->errors += h->old->errors;
        h->staged->tasks_killed += h->old->tasks_killed;
        TAILQ_INSERT_BEFORE(h->old, h->staged, link);
    }
    TAILQ_REMOVE(apps, h->old, link);
    /* The new generation may open a series later, so those of its predecessor stay. */
    uint64_t oldest_serial = h->staged != NULL ? h->old->serial : UINT64_MAX;
    app_free(h->old);
    metrics_drop_app(h->host, h->name, oldest_serial);
}

static void emit_reload_event(const struct handover *h)
{
    log_info(h->host->options.log, h->staged == NULL ? "application stopped" : "application loaded",
             log_text("app", h->name), log_u64("generation", h->generation));
    struct buffer fields = {0};
    write_map(&fields, 2);
    write_text(&fields, "app");
    write_text(&fields, h->name);
    write_text(&fields, "generation");
    write_u64(&fields, h->generation);
    hooks_emit(h->host, "reload", buffer_bytes(&fields));
    buffer_close(&fields);
}

/* Appends the changed configuration keys and returns their count. */
static uint32_t changed_keys(const struct handover *h, struct buffer *keys)
{
    if (h->old == NULL || h->spec == NULL) {
        return 0;
    }
    return config_change_keys(slice_bytes(h->old->config), h->spec->config, keys);
}

static void emit_config_change(const struct handover *h, uint32_t count, struct bytes keys)
{
    struct buffer fields = {0};
    write_map(&fields, 2);
    write_text(&fields, "app");
    write_text(&fields, h->name);
    write_text(&fields, "keys");
    write_array(&fields, count);
    write_raw(&fields, keys);
    hooks_emit(h->host, "config_change", buffer_bytes(&fields));
    buffer_close(&fields);
}

static void activate_generation(struct handover *h)
{
    struct buffer keys = {0};
    uint32_t keys_count = changed_keys(h, &keys);
    h->outcome = h->staged == NULL ? "stopped" : h->old == NULL ? "started" : "reloaded";
    enter_phase(h, PHASE_DONE);
    if (h->staged != NULL) {
        h->generation = h->staged->generation;
        h->staged->phase = APP_LIVE;
        hooks_activate(h->staged, h->old);
    }
    replace_app(h);
    if (h->staged != NULL) {
        struct task *task;
        TAILQ_FOREACH (task, &h->staged->tasks, app_link) {
            task_unhold(task);
        }
    }
    serve_dispatch_deferred(h->host);
    emit_reload_event(h);
    if (keys_count > 0) {
        emit_config_change(h, keys_count, buffer_bytes(&keys));
    }
    buffer_close(&keys);
}

/* Resumes the old generation and records the error. If that generation had failed, replaces its
 * failure message. */
static void resume_old_generation(struct handover *h, const char *traceback)
{
    struct app *old = h->old;
    struct buffer text = {0};
    bool runs = old->state != APP_FAILED;
    char **reason = runs ? &old->reload_error : &old->failure;
    buffer_add_format(&text, "%s", h->errmsg.text);
    if (runs) {
        buffer_add_format(&text, "; generation %u is still running", old->generation);
        h->generation = old->generation;
    }
    free(*reason);
    *reason = alloc_string(h->errmsg.text);
    old->reload_role = h->old_role;
    old->phase = APP_LIVE;
    hooks_wake_app(old);
    serve_dispatch_deferred(h->host);
    uncaught_handle(old, NULL, "reload", buffer_text(&text), traceback, old->errors + 1);
    buffer_close(&text);
}

static void fail(struct handover *h)
{
    enter_phase(h, PHASE_DONE);
    h->failed = true;
    h->outcome = "failed";
    const char *traceback = h->staged != NULL ? h->staged->traceback : NULL;
    if (h->old != NULL) {
        resume_old_generation(h, traceback);
    } else if (!h->host->shutting_down) {
        app_add_failed(h->host, h->spec, h->errmsg.text, traceback);
    }
    if (h->staged != NULL) {
        app_free(h->staged);
        h->staged = NULL;
    }
}

/* ---- phase transitions ----------------------------------------------------------------------- */

static void compile(struct handover *h)
{
    if (app_new(h->host, h->spec, APP_STAGED, &h->staged, &h->errmsg) != ERR_OK) {
        h->phase = PHASE_FAILED;
    } else if (h->old == NULL) {
        start_main_chunk(h);
    } else {
        h->staged->generation = h->old->generation + 1;
        h->old->phase = APP_PAUSED;
        enter_timed_phase(h, PHASE_DRAIN, DRAIN_US);
    }
}

static void keep_generation(struct handover *h, const char *outcome)
{
    h->phase = PHASE_DONE;
    h->outcome = outcome;
    h->old->version = h->spec->version;
    h->generation = h->old->generation;
    free(h->old->reload_error);
    h->old->reload_error = NULL;
}

static void finish_reconfiguration(struct handover *h)
{
    struct buffer keys = {0};
    uint32_t keys_count = changed_keys(h, &keys);
    slice_close(&h->old->config);
    h->old->config = slice_copy(h->spec->config);
    keep_generation(h, "reconfigured");
    log_info(h->host->options.log, "application reconfigured", log_text("app", h->name));
    emit_config_change(h, keys_count, buffer_bytes(&keys));
    buffer_close(&keys);
}

static void reconfigure_step(struct handover *h)
{
    if (h->reconfiguration.outcome != RECONFIGURE_PENDING) {
        h->old->is_applying_settings = false;
        hooks_drop_failures(h->old);
    }
    if (h->reconfiguration.outcome == RECONFIGURE_APPLIED) {
        finish_reconfiguration(h);
    } else if (h->reconfiguration.outcome == RECONFIGURE_REJECTED) {
        h->old_role = RELOAD_ROLE_INPUT;
        enter_phase(h, PHASE_FAILED);
    } else if (h->reconfiguration.outcome == RECONFIGURE_RESTART) {
        compile(h);
    }
}

static void main_step(struct handover *h)
{
    ASSERT(h->staged != NULL);
    if (h->host->shutting_down) {
        err_format(&h->errmsg, ERR_SHUTDOWN, "the node is shutting down");
        enter_phase(h, PHASE_FAILED);
    } else if (h->staged->state == APP_FAILED) {
        err_format(&h->errmsg, ERR_REJECTED, "%s", h->staged->failure);
        enter_phase(h, PHASE_FAILED);
    } else if (h->staged->main_ended || h->timed_out) {
        stop_old_generation(h);
    }
}

/* Kills the old generation's remaining processes. Returns true once they have exited or the wait
 * has timed out. */
static bool kill_remaining_processes(struct handover *h)
{
    if (!process_release_by_app(h->old) && !h->processes_killed) {
        h->processes_killed = true;
        enter_timed_phase(h, PHASE_STOP, PROCESS_KILL_TIMEOUT_US);
    }
    return process_release_by_app(h->old) || h->timed_out;
}

static void stop_step(struct handover *h)
{
    if (h->old == NULL || (h->old->tasks_count == 0 && kill_remaining_processes(h))) {
        activate_generation(h);
    } else if (h->old->tasks_count == 0) {
        return;
    } else if (!h->old->daemons_canceled && !has_regular_tasks(h->old)) {
        h->old->daemons_canceled = true;
        cancel_root_tasks(h->old, true);
    }
}

static void step(struct handover *h)
{
    enum phase before;
    do {
        before = h->phase;
        switch (h->phase) {
        case PHASE_RECONFIGURE:
            reconfigure_step(h);
            break;
        case PHASE_DRAIN:
            if (h->timed_out || !has_call(h->old)) {
                h->staged != NULL ? begin_save(h) : stop_old_generation(h);
            }
            break;
        case PHASE_SAVE:
            break; /* continued by on_save_finished() */
        case PHASE_MAIN:
            main_step(h);
            break;
        case PHASE_STOP:
            stop_step(h);
            break;
        case PHASE_FAILED:
            fail(h);
            break;
        case PHASE_DONE:
            break;
        }
    } while (h->phase != before);
}

static void complete_reload(struct reload *r, enum err err)
{
    struct buffer results = {0};
    if (err == ERR_OK) {
        write_array(&results, r->handovers_count);
    }
    for (uint32_t i = 0; err == ERR_OK && i < r->handovers_count; i++) {
        const struct handover *h = &r->handovers[i];
        write_map(&results, 4);
        write_text(&results, "app");
        write_text(&results, h->name);
        write_text(&results, "generation");
        write_u64(&results, h->generation);
        write_text(&results, "outcome");
        write_text(&results, h->outcome);
        write_text(&results, "error");
        if (h->failed) {
            write_text(&results, h->errmsg.text);
        } else {
            write_nil(&results);
        }
    }
    const char *message = err == ERR_BUSY ? "another reload is in progress" : NULL;
    r->done(r->ctx, err, message, buffer_bytes(&results));
    buffer_close(&results);
    reload_free(r);
}

/* ---- startup --------------------------------------------------------------------------------- */

static bool should_stop_app(const struct reload *r, const struct app *app)
{
    if (app->kind == SCRIPT_APP_EVAL || app_specs_has_name(&r->apps, app->name)) {
        return false;
    }
    return r->only != NULL ? strcmp(r->only, app->name) == 0
                           : r->suspend || app->kind != SCRIPT_APP_DEPLOYED;
}

static void begin_handover(struct handover *h, const struct script_app *spec)
{
    h->spec = spec;
    if (h->old != NULL && h->old->kind == SCRIPT_APP_DEPLOYED && spec->kind != h->old->kind) {
        err_format(
            &h->errmsg, ERR_EXISTS,
            "a deployed app has the same name; rename this one, or run moonkeeper apps remove %s",
            h->name);
        h->phase = PHASE_FAILED;
    } else if (h->reload->force || h->old == NULL || h->old->state != APP_RUNNING ||
               !app_has_current_sources(h->old, spec)) {
        compile(h);
    } else if (bytes_equal(slice_bytes(h->old->config), spec->config)) {
        app_add_secrets(h->old, spec->secrets, spec->secret_values);
        keep_generation(h, "unchanged");
    } else {
        h->phase = PHASE_RECONFIGURE;
        app_add_secrets(h->old, spec->secrets, spec->secret_values);
        h->reconfiguration = (struct reconfiguration){
            .app = h->old, .config = spec->config, .version = spec->version, .errmsg = &h->errmsg};
        reconfigure_start(&h->reconfiguration);
    }
}

static struct handover *add_handover(struct reload *r, struct script_host *host, const char *name)
{
    struct handover *h = &r->handovers[r->handovers_count++];
    h->host = host;
    h->reload = r;
    h->name = alloc_string(name);
    h->old = app_find(host, name);
    h->timeout.fire = on_phase_timeout;
    return h;
}

static void start_reload(struct script_host *host, struct reload *r)
{
    uint32_t count = r->apps.count;
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        count++;
    }
    if (r->only == NULL) {
        manager_on_reload(host, r);
    }
    r->handovers = alloc_zeroed(count + 1, sizeof r->handovers[0]);
    for (uint32_t i = 0; i < r->apps.count; i++) {
        begin_handover(add_handover(r, host, r->apps.at[i].name), &r->apps.at[i]);
    }
    TAILQ_FOREACH (app, &host->apps, link) {
        if (should_stop_app(r, app)) {
            app->phase = APP_PAUSED;
            enter_timed_phase(add_handover(r, host, app->name), PHASE_DRAIN, DRAIN_US);
        }
    }
}

/* ---- scheduling ------------------------------------------------------------------------------ */

static bool can_affect(const struct script_host *host, const struct reload *r, const char *name)
{
    if (r->only != NULL) {
        return strcmp(r->only, name) == 0;
    }
    /* A suspension also has to stop an app that is not listed yet, because it is being added. */
    const struct app *app = app_find(host, name);
    return r->suspend || app_specs_has_name(&r->apps, name) ||
           (app != NULL && should_stop_app(r, app));
}

static bool can_start(const struct script_host *host, const struct reload *r)
{
    if (r->handovers != NULL) {
        return false;
    }
    for (const struct reload *earlier = STAILQ_FIRST(&host->reloads); earlier != r;
         earlier = STAILQ_NEXT(earlier, link)) {
        /* At most one of the two is a configuration reload. */
        if (r->only != NULL ? can_affect(host, earlier, r->only)
                            : can_affect(host, r, earlier->only)) {
            return false;
        }
    }
    return true;
}

static bool has_configuration_reload(const struct script_host *host)
{
    const struct reload *r;
    STAILQ_FOREACH (r, &host->reloads, link) {
        if (r->only == NULL) {
            return true;
        }
    }
    return false;
}

void reload_add(struct script_host *host, struct reload *r_take)
{
    STAILQ_INSERT_TAIL(&host->reloads, r_take, link);
}

bool reload_is_pending(const struct script_host *host, const char *name)
{
    const struct reload *r;
    STAILQ_FOREACH (r, &host->reloads, link) {
        if (name == NULL || can_affect(host, r, name)) {
            return true;
        }
    }
    return false;
}

void reload_start_queued(struct script_host *host, struct reload_items *items)
{
    struct reload *r;
    while ((r = STAILQ_FIRST(items)) != NULL) {
        STAILQ_REMOVE_HEAD(items, link);
        if (host->shutting_down) {
            complete_reload(r, ERR_SHUTDOWN);
        } else if (has_configuration_reload(host)) {
            complete_reload(r, ERR_BUSY);
        } else {
            reload_add(host, r);
            if (can_start(host, r)) {
                start_reload(host, r);
            }
        }
    }
}

bool reload_is_due(const struct script_host *host)
{
    const struct reload *r;
    STAILQ_FOREACH (r, &host->reloads, link) {
        if (can_start(host, r)) {
            return true;
        }
    }
    return false;
}

static void remove_reload(struct script_host *host, struct reload *r, enum err err)
{
    STAILQ_REMOVE(&host->reloads, r, reload, link);
    complete_reload(r, err);
}

void reload_step(struct script_host *host)
{
    for (struct reload *r = STAILQ_FIRST(&host->reloads), *next; r != NULL; r = next) {
        next = STAILQ_NEXT(r, link);
        if (can_start(host, r)) {
            start_reload(host, r);
        }
        bool done = r->handovers != NULL;
        for (uint32_t i = 0; r->handovers != NULL && i < r->handovers_count; i++) {
            step(&r->handovers[i]);
            done &= r->handovers[i].phase == PHASE_DONE;
        }
        if (done) {
            status_publish(host); /* the caller may query the status next */
            remove_reload(host, r, ERR_OK);
            manager_notify(host);
        }
    }
}

/* ---- cancellation ---------------------------------------------------------------------------- */

void reload_shutdown(struct script_host *host)
{
    for (struct reload *r = STAILQ_FIRST(&host->reloads), *next; r != NULL; r = next) {
        next = STAILQ_NEXT(r, link);
        if (r->handovers == NULL) {
            remove_reload(host, r, ERR_SHUTDOWN);
            continue;
        }
        for (uint32_t i = 0; i < r->handovers_count; i++) {
            struct handover *h = &r->handovers[i];
            if (h->phase == PHASE_DRAIN || h->phase == PHASE_MAIN) {
                err_format(&h->errmsg, ERR_SHUTDOWN, "the node is shutting down");
                enter_phase(h, PHASE_FAILED);
            }
        }
    }
}

void reload_close(struct script_host *host)
{
    pthread_mutex_lock(&host->inbox.lock);
    STAILQ_CONCAT(&host->reloads, &host->inbox.reloads);
    pthread_mutex_unlock(&host->inbox.lock);
    struct reload *r;
    while ((r = STAILQ_FIRST(&host->reloads)) != NULL) {
        for (uint32_t i = 0; i < r->handovers_count; i++) {
            struct handover *h = &r->handovers[i];
            deadline_clear(&host->deadlines, &h->timeout);
            if (h->staged != NULL && h->phase != PHASE_DONE) {
                app_free(h->staged);
            }
        }
        remove_reload(host, r, ERR_SHUTDOWN);
    }
}
