#include "script/apps/handover.h"

#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "lua/value.h"
#include "script/api/api.h"
#include "script/apps/config_change.h"
#include "script/apps/lifecycle.h"
#include "script/core/app.h"
#include "script/core/report.h"
#include "script/core/secrets.h"
#include "script/hooks/hook.h"
#include "script/hooks/uncaught.h"
#include "script/http/serve.h"
#include "wire/writer.h"

/* Phase timeouts. If the save phase times out, the reload fails. If any other phase times out, the
 * reload advances to the next phase. A main chunk still running after MAIN_US is considered
 * successful. */
enum { DRAIN_US = 2000000, SAVE_US = 2000000, MAIN_US = 5000000 };
_Static_assert(SAVE_US == 2000000, "the message in spawn_save_task() states this limit");
/* Time for stopping the processes of the main chunk and releasing leases, in addition to the grace
 * periods of those leases. */
enum { STOP_US = 10000000 };

static const char reload_reason[] = "the app is being reloaded";

/* ---- phases ---------------------------------------------------------------------------------- */

static void on_phase_timeout(struct deadline *d)
{
    struct handover *h = (struct handover *)((char *)d - offsetof(struct handover, timeout));
    h->timed_out = true;
}

static void enter_timed_phase(struct handover *h, enum handover_phase phase, uint64_t limit_us)
{
    h->phase = phase;
    h->timed_out = false;
    deadline_set(&h->host->deadlines, &h->timeout, host_now_us(h->host) + limit_us);
}

static void enter_phase(struct handover *h, enum handover_phase phase)
{
    h->phase = phase;
    deadline_clear(&h->host->deadlines, &h->timeout);
}

static void begin_drain(struct handover *h)
{
    h->old->phase = APP_PAUSED;
    enter_timed_phase(h, PHASE_DRAIN, DRAIN_US);
}

/* Returns true if the app has a running call that the drain phase waits for. */
static bool has_call_to_drain(const struct app *app)
{
    const struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (task_has(task, TRAIT_DRAINED)) {
            return true;
        }
    }
    return false;
}

/* mk.saved can carry a secret of the old generation into a new one that has none of its own. */
static void inherit_secrets(struct handover *h)
{
    bool old_has_secrets = h->old != NULL && h->old->withheld_error != NULL;
    if (old_has_secrets && h->saved.size > 0 && h->staged->withheld_error == NULL) {
        app_add_secrets(h->staged, "a secret in mk.saved", (struct bytes){0});
        secrets_add_all(&h->staged->secrets, h->old->secrets);
    }
}

static void start_main_chunk(struct handover *h)
{
    inherit_secrets(h);
    struct task *task;
    TAILQ_FOREACH (task, &h->staged->tasks, app_link) {
        if (task->role == TASK_MAIN) {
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

/* Encodes the first result of the mk.on_reload callback into h->saved, or describes the failure in
 * h->errmsg. Runs under app_protect() in the old generation. */
static int encode_saved(lua_State *L)
{
    const struct save_args *save_args = lua_touserdata(L, 1);
    struct handover *h = save_args->handover;
    struct task *task = save_args->task;
    luaL_checkstack(L, 8, NULL);
    task_push(L, task);
    lua_getiuservalue(L, -1, TASK_UV_RESULT);
    if (task->outcome == TASK_WAS_CANCELED || task->outcome == TASK_WAS_KILLED) {
        err_format(&h->errmsg, ERR_CANCELED, "mk.on_reload callback was aborted: %s",
                   task->canceled != ERR_OK ? task->cancel_reason : task->kill_reason);
    } else if (task->outcome == TASK_FAILED) {
        const char *message = report_text(L, -1);
        report_observe_failure(h->old, "mk.on_reload", message, "");
        err_format(&h->errmsg, ERR_REJECTED, "mk.on_reload callback failed: %s",
                   report_withhold(h->old, "mk.on_reload", message, NULL));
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

static bool has_error(const struct handover *h)
{
    return h->errmsg.text[0] != 0;
}

static void on_save_finished(struct task *task)
{
    struct handover *h = task->owner;
    struct save_args save_args = {.handover = h, .task = task};
    if (!app_protect(h->old, encode_saved, &save_args)) {
        err_format(&h->errmsg, ERR_TOO_LARGE, "not enough memory for the mk.on_reload result");
    } else if (!has_error(h) && !app_protect(h->staged, restore_saved, h)) {
        err_format(&h->errmsg, ERR_TOO_LARGE, "not enough memory for mk.saved");
    }
    if (has_error(h)) {
        enter_phase(h, PHASE_FAILED);
    } else {
        h->old_role = RELOAD_ROLE_INPUT;
        start_main_chunk(h);
    }
}

/* Spawns the mk.on_reload callback and enters PHASE_SAVE, unless there is no callback or the reload
 * skips it. Runs under app_protect(). */
static int spawn_save_task(lua_State *L)
{
    struct handover *h = lua_touserdata(L, 1);
    luaL_checkstack(L, 8, NULL);
    if (h->reload->fresh || !api_push_on_reload(L)) {
        return 0;
    }
    h->old_role = RELOAD_ROLE_CAUSE;
    enter_timed_phase(h, PHASE_SAVE, SAVE_US);
    const struct task_spec spec = {
        .role = TASK_EVAL, .where = "on_reload", .on_finish = on_save_finished, .owner = h};
    struct task *task = task_spawn(L, &spec, 0);
    run_queue_set_urgent(task, true); /* Queued computations must not use up its time limit. */
    task_set_kill_deadline(task, host_now_us(h->host) + SAVE_US, "timed out after 2 s");
    return 0;
}

static void begin_save(struct handover *h)
{
    /* The saved state of an exhausted app would probably contain the leak. */
    if (!h->old->is_exhausted && !app_protect(h->old, spawn_save_task, h)) {
        err_format(&h->errmsg, ERR_TOO_LARGE,
                   "not enough memory to call the mk.on_reload callback");
        enter_phase(h, PHASE_FAILED);
    } else if (h->phase != PHASE_SAVE) { /* There is nothing to save. */
        start_main_chunk(h);
    }
}

/* ---- stopping the old generation ------------------------------------------------------------- */

enum root_tasks { REGULAR_TASKS, DAEMON_TASKS };

/* Cancels the top-level tasks of one kind. Calls and leader-only work are left to cancel_calls()
 * and lead_stop(). */
static void cancel_root_tasks(struct app *app, enum root_tasks kind)
{
    const bool is_daemon = kind == DAEMON_TASKS;
    struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (task->parent == NULL && !task_has(task, TRAIT_DRAINED) && task->lead == NULL &&
            task->is_daemon == is_daemon) {
            task_cancel(task, ERR_CANCELED, reload_reason, task_unwind_deadline(task));
        }
    }
}

/* Returns why the old generation ends, as a lifecycle.Cause (moonkeeper.api.lifecycle). */
static const char *name_cause(const struct handover *h)
{
    if (h->staged == NULL) {
        return h->reload->suspend ? "suspension" : "removal";
    }
    const bool is_same_script = strcmp(h->staged->path, h->old->path) == 0;
    return is_same_script || h->reload->suspend ? "reload" : "replacement";
}

/* Spawns the callback of core.on_end(), if there is one. Runs under app_protect(). */
static int spawn_cleanup_task(lua_State *L)
{
    const struct handover *h = lua_touserdata(L, 1);
    luaL_checkstack(L, 8, NULL);
    if (api_push_on_end(L)) {
        const struct task_spec spec = {.role = TASK_HELPER, .where = "on_end"};
        lua_pushstring(L, name_cause(h));
        struct task *task = task_spawn(L, &spec, 1);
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

/* Returns true while the daemons must keep running. This is called in every round, so the counter
 * comes first: the search must not visit all tasks while thousands of them unwind. */
static bool has_regular_tasks(const struct app *app)
{
    return app->regular_roots_count > 0 || has_awaited_cleaner(app);
}

static bool has_canceled_task(const struct app *app)
{
    const struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (task->canceled != ERR_OK) {
            return true;
        }
    }
    return false;
}

/* Returns true if it is time to cancel the daemons. Their cleanup can start further daemons, such
 * as the monitor of a lock. Those serve the cleanup, and are canceled when it has finished. */
static bool must_cancel_daemons(const struct app *app)
{
    return app->daemons_canceled ? !has_canceled_task(app) : !has_regular_tasks(app);
}

static void cancel_calls(struct app *app)
{
    struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (task_has(task, TRAIT_DRAINED)) {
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
    cancel_root_tasks(h->old, REGULAR_TASKS);
    app_protect(h->old, spawn_cleanup_task, h);
    h->old->phase = APP_STOPPING;
}

/* ---- activation ------------------------------------------------------------------------------ */

/* Puts the new generation in the old one's place in the list of apps, and frees the old one. Either
 * may be absent. */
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
    /* The new generation may open a metric series later, so those that its predecessor has opened
     * stay. An app that is removed loses all series. */
    uint64_t oldest_serial = h->staged != NULL ? h->old->serial : UINT64_MAX;
    app_free(h->old);
    metrics_drop_app(h->host, h->name, oldest_serial);
}

static void emit_reload_event(const struct handover *h)
{
    log_info(h->host->options.log, h->staged == NULL ? "app stopped" : "app loaded",
             log_text("app", h->name), log_u64("generation", h->generation));
    struct buffer fields = {0};
    write_map(&fields, 2);
    write_text_field(&fields, "app", h->name);
    write_u64_field(&fields, "generation", h->generation);
    hooks_emit(h->host, "reload", buffer_bytes(&fields));
    buffer_close(&fields);
}

/* Appends the changed configuration keys and returns their count. */
static uint32_t write_changed_keys(const struct handover *h, struct buffer *keys)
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
    write_text_field(&fields, "app", h->name);
    write_text(&fields, "keys");
    write_array(&fields, count);
    write_raw(&fields, keys);
    hooks_emit(h->host, "config_change", buffer_bytes(&fields));
    buffer_close(&fields);
}

static const char *name_activation(const struct handover *h)
{
    if (h->staged == NULL) {
        return "stopped";
    }
    return h->old == NULL ? "started" : "reloaded";
}

static void activate_generation(struct handover *h)
{
    /* The keys and the outcome depend on the old generation, which replace_app() frees. */
    struct buffer keys = {0};
    uint32_t keys_count = write_changed_keys(h, &keys);
    h->outcome = name_activation(h);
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
    bool is_running = old->state != APP_FAILED;
    char **reason = is_running ? &old->reload_error : &old->failure;
    buffer_add_format(&text, "%s", h->errmsg.text);
    if (is_running) {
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

static void fail_handover(struct handover *h)
{
    enter_phase(h, PHASE_DONE);
    h->failed = true;
    h->outcome = "failed";
    const char *traceback = h->staged != NULL ? h->staged->traceback : NULL;
    if (h->old != NULL) {
        h->old->successor_serial = 0;
        resume_old_generation(h, traceback);
    } else if (!host_is_shutting_down(h->host)) {
        app_add_failed(h->host, h->spec, h->errmsg.text, traceback);
    }
    if (h->staged != NULL) {
        struct app *remaining = app_find(h->host, h->name);
        if (remaining != NULL) {
            remaining->has_rejected_settings = h->staged->has_rejected_settings;
        }
        app_free(h->staged);
        h->staged = NULL;
    }
}

/* ---- phase transitions ----------------------------------------------------------------------- */

/* Creates the new generation with its main chunk held, and enters the first phase. */
static void stage_generation(struct handover *h)
{
    if (app_new(h->host, h->spec, APP_STAGED, &h->staged, &h->errmsg) != ERR_OK) {
        h->phase = PHASE_FAILED;
    } else if (h->old == NULL) {
        start_main_chunk(h);
    } else {
        h->staged->generation = h->old->generation + 1;
        h->old->successor_serial = h->staged->serial;
        begin_drain(h);
    }
}

/* Ends the handover successfully with the old generation, which takes the new version. */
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
    uint32_t keys_count = write_changed_keys(h, &keys);
    slice_close(&h->old->config);
    h->old->config = slice_copy(h->spec->config);
    keep_generation(h, "reconfigured");
    log_info(h->host->options.log, "app reconfigured", log_text("app", h->name));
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
        stage_generation(h);
    }
}

static void drain_step(struct handover *h)
{
    if (!h->timed_out && has_call_to_drain(h->old)) {
        return;
    }
    if (h->staged != NULL) {
        begin_save(h);
    } else {
        stop_old_generation(h);
    }
}

static void main_step(struct handover *h)
{
    ASSERT(h->staged != NULL);
    if (host_is_shutting_down(h->host)) {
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
    const bool have_exited = process_release_by_app(h->old);
    if (!have_exited && !h->processes_killed) {
        h->processes_killed = true;
        enter_timed_phase(h, PHASE_STOP, PROCESS_KILL_TIMEOUT_US);
    }
    return process_release_by_app(h->old) || h->timed_out;
}

/* The old generation stops in three stages: its regular tasks, which stop_old_generation() has
 * canceled, then its daemons, and then the processes that remain. */
static void stop_step(struct handover *h)
{
    if (h->old == NULL) {
        activate_generation(h);
    } else if (h->old->tasks_count == 0) {
        if (kill_remaining_processes(h)) {
            activate_generation(h);
        }
    } else if (must_cancel_daemons(h->old)) {
        h->old->daemons_canceled = true;
        cancel_root_tasks(h->old, DAEMON_TASKS);
    }
}

void handover_step(struct handover *h)
{
    enum handover_phase before;
    do {
        before = h->phase;
        switch (h->phase) {
        case PHASE_RECONFIGURE:
            reconfigure_step(h);
            break;
        case PHASE_DRAIN:
            drain_step(h);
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
            fail_handover(h);
            break;
        case PHASE_DONE:
            break;
        }
    } while (h->phase != before);
}

/* ---- start and end --------------------------------------------------------------------------- */

void handover_init(struct handover *h, struct script_host *host, const struct reload *r,
                   const char *name)
{
    h->host = host;
    h->reload = r;
    h->name = alloc_string(name);
    h->old = app_find(host, name);
    h->timeout.fire = on_phase_timeout;
}

void handover_close(struct handover *h)
{
    free(h->name);
    buffer_close(&h->saved);
}

/* Returns true if the app has to be loaded anew, whether or not its configuration has changed. */
static bool needs_new_generation(const struct handover *h)
{
    return h->reload->force || h->old == NULL || h->old->state != APP_RUNNING ||
           !app_has_current_sources(h->old, h->spec);
}

void handover_begin(struct handover *h, const struct script_app *spec)
{
    h->spec = spec;
    if (h->old != NULL && h->old->kind == SCRIPT_APP_DEPLOYED && spec->kind != h->old->kind) {
        err_format(
            &h->errmsg, ERR_EXISTS,
            "a deployed app has the same name; rename this one, or run moonkeeper apps remove %s",
            h->name);
        h->phase = PHASE_FAILED;
    } else if (needs_new_generation(h)) {
        stage_generation(h);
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

void handover_begin_removal(struct handover *h)
{
    begin_drain(h);
}

void handover_shutdown(struct handover *h)
{
    if (h->phase == PHASE_DRAIN || h->phase == PHASE_MAIN) {
        err_format(&h->errmsg, ERR_SHUTDOWN, "the node is shutting down");
        enter_phase(h, PHASE_FAILED);
    }
}

void handover_abort(struct handover *h)
{
    deadline_clear(&h->host->deadlines, &h->timeout);
    if (h->staged != NULL && h->phase != PHASE_DONE) {
        app_free(h->staged);
    }
}
