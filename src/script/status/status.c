#include "script/status/status.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "script/core/app.h"
#include "script/core/manager_state.h"
#include "script/debug/dead_tasks.h"
#include "script/hooks/health.h"
#include "script/hooks/hook.h"
#include "script/tasks/dropped_request.h"
#include "script/tasks/open_calls.h"
#include "wire/map.h"
#include "wire/writer.h"

/* Replaces one of the host's published slices with the contents of a buffer. */
static void publish_buffer_take(struct script_host *host, struct buffer *contents,
                                struct slice *published)
{
    struct slice copy = slice_copy(buffer_bytes(contents));
    buffer_close(contents);
    pthread_mutex_lock(&host->publish_lock);
    slice_close(published);
    *published = copy;
    pthread_mutex_unlock(&host->publish_lock);
}

/* ---- hooks ----------------------------------------------------------------------------------- */

/* The variable part of an entry in the hook list. It has no padding, because it is compared as
 * bytes. */
struct hook_row {
    uint64_t order;         /* identifies the hook, and thus its names */
    uint64_t state;         /* enum hook_state */
    uint64_t work_state;    /* enum lead_state, for HOOK_LEAD */
    uint64_t error_reports; /* stands in for the text of the last error */
    uint64_t is_running, is_failing;
    uint64_t calls, errors, killed, lag, p99_us, dropped;
    struct histogram durations;
};

static struct hook_row make_hook_row(const struct hook *hook)
{
    return (struct hook_row){
        .order = hook->order,
        .state = hook->state,
        .work_state = hook->kind == HOOK_LEAD ? lead_state(hook) : LEAD_WAITING,
        .is_running = hook->call != NULL,
        .is_failing = hook_is_failing(hook),
        .error_reports = hook->error_reports,
        .calls = hook->calls,
        .errors = hook->errors,
        .killed = hook->killed,
        .lag = hook_lag(hook),
        .p99_us = hook_p99_us(hook),
        .dropped = hook->events.dropped,
        .durations = hook->durations,
    };
}

static void write_hook(struct buffer *out, const struct hook *hook)
{
    const struct hook_row row = make_hook_row(hook);
    struct open_map map = map_begin(out);
    write_text_field(out, "app", hook->app->name);
    write_text_field(out, "event", hook->event);
    write_text_field(out, "name", hook->name);
    write_text_field(out, "state", hook_state_name((enum hook_state)row.state));
    if (hook->kind == HOOK_LEAD) {
        write_text_field(out, "work_state", lead_state_name((enum lead_state)row.work_state));
    }
    char origin[sizeof hook->origin.file + 16]; /* with room for the line number */
    snprintf(origin, sizeof origin, "%s:%d", hook->origin.file, hook->origin.line);
    write_text_field(out, "origin", origin);
    write_bool_field(out, "is_running", row.is_running != 0);
    write_bool_field(out, "is_failing", row.is_failing != 0);
    if (hook->failures.message[0] != 0) {
        write_text_field(out, "last_error", hook->failures.message);
    }
    write_u64_field(out, "calls", row.calls);
    write_u64_field(out, "errors", row.errors);
    write_u64_field(out, "killed", row.killed);
    write_u64_field(out, "lag", row.lag);
    write_u64_field(out, "p99_us", row.p99_us);
    write_u64_field(out, "sum_us", row.durations.sum_us);
    write_text(out, "buckets");
    /* The extra bucket counts the durations above the last bound. */
    write_array(out, HISTOGRAM_BOUNDS + 1);
    for (unsigned i = 0; i <= HISTOGRAM_BOUNDS; i++) {
        write_u64(out, row.durations.counts[i]);
    }
    write_u64_field(out, "dropped", row.dropped);
    map_end(map);
}

static bool is_listed(const struct hook *hook)
{
    return hook->app->kind != SCRIPT_APP_MANAGER;
}

/* Rebuilds host->hook_rows. Returns true if any row has changed since the previous call. */
static bool update_hook_rows(struct script_host *host)
{
    struct buffer rows = {0};
    buffer_reserve(&rows, host->hook_rows.size);
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (is_listed(hook)) {
            const struct hook_row row = make_hook_row(hook);
            buffer_add(&rows, &row, sizeof row);
        }
    }
    bool has_changed = !bytes_equal(buffer_bytes(&rows), buffer_bytes(&host->hook_rows));
    buffer_close(&host->hook_rows);
    host->hook_rows = rows;
    return has_changed;
}

static void publish_hooks(struct script_host *host)
{
    /* Most runs call no hook, and comparing the list is much cheaper than encoding it. */
    if (!update_hook_rows(host)) {
        return;
    }
    struct buffer out = {0};
    write_array(&out, (uint32_t)(host->hook_rows.size / sizeof(struct hook_row)));
    const struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (is_listed(hook)) {
            write_hook(&out, hook);
        }
    }
    publish_buffer_take(host, &out, &host->published_hooks);
}

/* ---- apps ------------------------------------------------------------------------------------ */

static void write_text_or_nil(struct buffer *out, const char *text)
{
    if (text != NULL) {
        write_text(out, text);
    } else {
        write_nil(out);
    }
}

/* Writes the fields that Lua code has added. Every app has the field "singletons", even if it is
 * empty. */
static void write_status_fields(struct buffer *out, const struct app *app)
{
    bool has_singletons = false;
    for (uint32_t i = 0; i < APP_STATUS_FIELDS_MAX && app->status_fields[i].name[0] != 0; i++) {
        write_text(out, app->status_fields[i].name);
        write_raw(out, slice_bytes(app->status_fields[i].value));
        has_singletons |= strcmp(app->status_fields[i].name, "singletons") == 0;
    }
    if (!has_singletons) {
        write_text(out, "singletons");
        write_array(out, 0);
    }
}

static void write_app(struct buffer *out, const struct app *app)
{
    const struct script_version version = app_version(app);
    const bool is_stopping = app->phase == APP_STOPPING;
    struct open_map map = map_begin(out);
    write_text_field(out, "app", app->name);
    write_text_field(out, "kind", app_kind_names[app->kind]);
    write_u64_field(out, "version", version.number);
    write_text_field(out, "hash", version.hash);
    write_text_field(out, "path", app->path);
    write_text_field(out, "state", app_state_name(app->state));
    write_text(out, "error");
    write_text_or_nil(out, app->failure);
    write_u64_field(out, "generation", app->generation);
    write_text(out, "reload_error");
    write_text_or_nil(out, app->reload_error);
    write_u64_field(out, "tasks", app->tasks_count);
    write_u64_field(out, "tasks_killed", app->tasks_killed);
    write_u64_field(out, "errors", app->errors);
    write_u64_field(out, "anonymous_errors", app->anonymous_errors);
    /* The heap size depends on addresses and on Lua's hash seed, so it varies between runs. */
    write_u64_field(out, "memory_bytes", app->host->options.simulated ? 0 : app->memory.used_bytes);
    if (is_stopping) {
        write_bool_field(out, "is_stopping", true);
    }
    write_status_fields(out, app);
    map_end(map);
}

static void publish_apps(struct script_host *host)
{
    const struct app *app;
    struct buffer out = {0};
    buffer_reserve(&out, host->published_apps.size);
    uint32_t count = 0;
    TAILQ_FOREACH (app, &host->apps, link) {
        count++;
    }
    write_array(&out, count);
    TAILQ_FOREACH (app, &host->apps, link) {
        write_app(&out, app);
    }
    publish_buffer_take(host, &out, &host->published_apps);
    /* The flag follows the list, so that a reader that finds it set also finds the apps. */
    pthread_mutex_lock(&host->publish_lock);
    host->has_started_apps = !manager_is_catching_up(host);
    pthread_mutex_unlock(&host->publish_lock);
}

/* ---- metrics and problems -------------------------------------------------------------------- */

static void publish_metrics(struct script_host *host)
{
    struct metrics page = {0};
    if (metrics_write(host, &page)) {
        publish_buffer_take(host, &page.out, &host->published_metrics);
    }
}

/* Adds the app's failures and the problems that it has reported to out. */
static void app_check_health(const struct app *app, struct problems *out)
{
    enum { ERROR_SHOWN_US = 120000000 };
    const char *name = app->name;
    /* A faulty deployed app runs on every node, so its failure must not take nodes out of
     * service. */
    bool affects_readiness = app->kind == SCRIPT_APP_LOCAL && !app->is_exhausted;
    if (app->failure != NULL) {
        struct problem *problem = problems_add(out, PROBLEM_APP_FAILED, name,
                                               "app \"%s\" failed: %s", name, app->failure);
        problem->severity = affects_readiness ? SEVERITY_CRITICAL : SEVERITY_ERROR;
    } else if (app->state == APP_STARTING && affects_readiness) {
        problems_add(out, PROBLEM_APP_STARTING, name, "app \"%s\" is starting", name);
    } else if (app->last_error[0] != 0 &&
               host_now_us(app->host) - app->last_error_us < ERROR_SHOWN_US) {
        problems_add(out, PROBLEM_SCRIPT_ERROR, name, "app \"%s\": %s (total errors: %" PRIu64 ")",
                     name, app->last_error, app->errors);
    }
    if (app->reload_error != NULL) {
        problems_add(out, PROBLEM_RELOAD_FAILED, name,
                     "cannot reload app \"%s\", generation %" PRIu32 " is still running: %s", name,
                     app->generation, app->reload_error);
    }
    memory_pressure_check_health(app, out);
    overuse_check_health(app, out);
    dead_tasks_check_health(app, out);
    open_calls_check_health(app, out);
    problems_add_all(out, &app->reports);
}

static void publish_problems(struct script_host *host)
{
    struct problems problems = {0};
    bool has_open_calls = false, has_dropped_request = false;
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        app_check_health(app, &problems);
        has_dropped_request |= dropped_request_check_health(app, &problems);
        has_open_calls |= !TAILQ_EMPTY(&app->open_calls);
    }
    if (host->manager != NULL) {
        app_check_health(host->manager->app, &problems);
    }
    cleanup_problems_check_health(host, &problems);
    /* Some problems begin or end when time passes, without an event that would wake the host. */
    const bool can_hooks_change = hooks_check_health(host, &problems);
    const bool can_change = can_hooks_change || has_open_calls || has_dropped_request ||
                            problems_find(&problems, PROBLEM_SCRIPT_ERROR, NULL) != NULL ||
                            problems_find(&problems, PROBLEM_APP_LIMIT, NULL) != NULL ||
                            problems_find(&problems, PROBLEM_APP_BUSY, NULL) != NULL;
    TAILQ_FOREACH (app, &host->apps, link) {
        hooks_drop_repeated_error(app, &problems);
    }
    pthread_mutex_lock(&host->publish_lock);
    host->problems_can_change = can_change;
    problems_close(&host->published_problems);
    host->published_problems = problems;
    pthread_mutex_unlock(&host->publish_lock);
}

/* ---- entry points on the script thread ------------------------------------------------------- */

void status_publish(struct script_host *host)
{
    host->published_us = host_now_us(host);
    host->unpublished = false;
    publish_hooks(host);
    publish_apps(host);
    publish_metrics(host);
    publish_problems(host);
}

void script_host_list_open_calls(const struct script_host *host, struct buffer *out)
{
    const struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        open_calls_list(app, out);
    }
}

/* ---- readers on other threads ---------------------------------------------------------------- */

static struct slice ref_published(const struct script_host *host, const struct slice *list)
{
    pthread_mutex_t *lock = (pthread_mutex_t *)&host->publish_lock;
    pthread_mutex_lock(lock);
    struct slice taken = slice_ref(*list);
    pthread_mutex_unlock(lock);
    return taken;
}

struct slice script_host_hooks(const struct script_host *host)
{
    return ref_published(host, &host->published_hooks);
}

struct slice script_host_apps(const struct script_host *host)
{
    return ref_published(host, &host->published_apps);
}

bool script_host_has_started_apps(struct script_host *host)
{
    pthread_mutex_lock(&host->publish_lock);
    const bool has_started = host->has_started_apps;
    pthread_mutex_unlock(&host->publish_lock);
    return has_started;
}

struct slice script_host_metrics(const struct script_host *host)
{
    return ref_published(host, &host->published_metrics);
}

void script_host_check_health(struct script_host *host, struct problems *out)
{
    pthread_mutex_lock(&host->publish_lock);
    problems_add_all(out, &host->published_problems);
    const bool can_change = host->problems_can_change;
    pthread_mutex_unlock(&host->publish_lock);
    /* Wake the host, which does not update the problem list while idle. */
    if (can_change && host->options.wake != NULL) {
        host->options.wake(host->options.ctx);
    }
}
