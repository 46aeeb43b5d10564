#include "script/tasks/overuse.h"

#include <inttypes.h>
#include <string.h>

#include "base/min.h"
#include "script/core/bundled.h"
#include "script/core/hook_lists.h"
#include "script/core/report.h"
#include "script/debug/task_info.h"
#include "script/tasks/app_state.h"
#include "script/tasks/task.h"

enum { LIMIT_SHOWN_US = 60000000, KILL_COUNTED_US = 60000000 };
/* The texts of `excess` below spell out these numbers. */
enum { PERIOD_US = 10000000, BUSY_THREAD_US = 5000000, BUSY_REQUESTS = 25000 };

/* Returns true if the task's usage counts against its app. Neither a client nor an operator's
 * experiment may fail an app or change its health. */
static bool acts_for_app(const struct task *task)
{
    return task->user == SHARE_EXEMPT && task->client != CLIENT_ANONYMOUS &&
           task->client != CLIENT_CONSOLE && task->app->kind != SCRIPT_APP_EVAL;
}

void overuse_on_limit_at(struct app *app, uint64_t limit, const char *resource,
                         const struct task_location *at)
{
    struct overuse *o = &app->overuse;
    /* An unknown line does not replace a known one for the same resource. */
    if (at->line != 0 || resource != o->resource) {
        o->limit_warning.at = *at;
    }
    o->limit_warning.until_us = host_now_us(app->host) + LIMIT_SHOWN_US;
    o->limit = limit;
    o->resource = resource;
    app->host->unpublished = true;
}

void overuse_on_limit(struct app *app, uint64_t limit, const char *resource)
{
    const struct task *task = app->host->current;
    struct task_location at = {0};
    if (task != NULL) {
        task_info_locate_task(task, &at);
    }
    if (task == NULL || acts_for_app(task)) {
        overuse_on_limit_at(app, limit, resource, &at);
    }
}

void overuse_log_line(struct app *app, enum log_level level, struct bytes message,
                      const struct log_field *fields, size_t fields_count)
{
    enum { LINES_MAX = 10000, BYTES_PER_LINE = 500 };
    struct log_limit *limit = &app->own_lines;
    if (!log_limit_allows_burst(limit, host_now_us(app->host), LINES_MAX)) {
        overuse_on_limit(app, LINES_MAX, "log lines in 10 s");
        return;
    }
    if (limit->last_suppressed > 0) {
        const struct log_field notice[] = {log_text("app", app->name),
                                           log_u64("lines", limit->last_suppressed)};
        report_log(app, LOG_LEVEL_WARN, bytes_of_string("dropped log lines of the app"), notice, 2);
    }
    /* A long line counts as several, so that the limit also bounds the size of the log. */
    size_t size_bytes = message.size;
    for (size_t i = 0; i < fields_count; i++) {
        size_bytes += fields[i].kind == LOG_FIELD_TEXT ? fields[i].text.size : 0;
    }
    limit->allowed += (uint32_t)min_u64(size_bytes / BYTES_PER_LINE, LINES_MAX);
    report_log(app, level, message, fields, fields_count);
}

void overuse_on_kill(const struct task *task)
{
    struct app *app = task->app;
    if (!acts_for_app(task)) {
        return;
    }
    /* The array holds the preceding kills. If even the oldest still counts, this one reaches the
     * limit. */
    uint64_t *expiries_us = app->overuse.kill_expiries_us;
    const uint64_t now_us = host_now_us(app->host);
    if (now_us < expiries_us[0]) {
        app_mark_exhausted(app,
                           "its tasks kept exceeding the CPU time limit (limits.script_budget_ms)",
                           &task->failed_at);
    }
    const size_t newest = sizeof app->overuse.kill_expiries_us / sizeof *expiries_us - 1;
    memmove(expiries_us, expiries_us + 1, newest * sizeof *expiries_us);
    expiries_us[newest] = now_us + KILL_COUNTED_US;
}

/* ---- busy apps ------------------------------------------------------------------------------- */

/* Bundled scripts are built for a sustained load, and their lines are of no use to an operator. */
static bool is_measured(const struct task *task)
{
    return acts_for_app(task) && task->app->kind != SCRIPT_APP_MANAGER &&
           !is_bundled_path(task->app->path);
}

/* Adds to the usage in the current period. The task that reaches a limit is most likely the
 * one that adds the most, so the warning has its line. */
static void charge(const struct task *task, uint64_t now_us, uint64_t thread_us, uint64_t requests)
{
    struct overuse *o = &task->app->overuse;
    if (now_us >= o->period_end_us) {
        o->period_end_us = now_us + PERIOD_US;
        o->thread_us = o->requests = 0;
    }
    o->thread_us += thread_us;
    o->requests += requests;
    const bool is_busy = o->thread_us >= BUSY_THREAD_US || o->requests >= BUSY_REQUESTS;
    const bool has_warned_in_period = o->busy_warning.until_us > o->period_end_us;
    if (is_busy && !has_warned_in_period) {
        task_info_locate_task(task, &o->busy_warning.at);
        o->busy_warning.until_us = o->period_end_us + PERIOD_US; /* The next period can renew it. */
        o->excess = o->requests >= BUSY_REQUESTS ? "made 25,000 reads and writes within 10 s"
                                                 : "computed for 5 s within 10 s";
    }
}

void overuse_on_hook_write(struct app *app, uint64_t since_us, const struct task_location *origin)
{
    const uint64_t now_us = host_now_us(app->host);
    if (now_us - since_us >= PERIOD_US) {
        struct overuse *o = &app->overuse;
        o->busy_warning = (struct overuse_warning){.until_us = now_us + PERIOD_US, .at = *origin};
        o->excess = "a commit hook that has been writing for 10 s without being idle";
    }
}

void overuse_on_loop(const struct task *task, uint64_t until_us, const struct task_location *origin)
{
    if (is_measured(task)) {
        struct overuse *o = &task->app->overuse;
        o->busy_warning = (struct overuse_warning){.until_us = until_us, .at = *origin};
        o->excess =
            "a function that has kept rewriting a key for 10 s in response to its own writes";
        task->app->host->unpublished = true;
    }
}

void overuse_on_request(const struct task *task, const char *method)
{
    /* Urgent tasks maintain leases, so their requests are not charged to the app. */
    if (!is_measured(task) || task->is_urgent) {
        return;
    }
    const bool is_write = strcmp(method, "propose") == 0;
    if (is_write || strcmp(method, "query") == 0 || strcmp(method, "range") == 0) {
        charge(task, host_now_us(task->app->host), 0, 1);
        const struct task *call = is_write ? hook_enclosing_call(task) : NULL;
        if (call != NULL && call->on_write != NULL) {
            call->on_write(call);
        }
    }
}

void overuse_on_slice(const struct task *task)
{
    struct script_host *host = task->app->host;
    /* spent_us is the simulated CPU time that the clock does not include yet. */
    const uint64_t now_us = host_now_us(host) + host->spent_us;
    if (is_measured(task)) {
        charge(task, now_us, now_us - min_u64(host->charged_until_us, now_us), 0);
    }
    host->charged_until_us = now_us;
}

void overuse_check_health(const struct app *app, struct problems *out)
{
    const struct overuse *o = &app->overuse;
    const uint64_t now_us = host_now_us(app->host);
    char suffix[LOCATION_SUFFIX_BYTES];
    if (now_us < o->limit_warning.until_us) {
        problems_add(out, PROBLEM_APP_LIMIT, app->name,
                     "app \"%s\" has reached its limit of %" PRIu64 " %s%s", app->name, o->limit,
                     o->resource, location_suffix(&o->limit_warning.at, suffix));
    }
    if (now_us < o->busy_warning.until_us) {
        problems_add(out, PROBLEM_APP_BUSY, app->name, "app \"%s\" has %s%s", app->name, o->excess,
                     location_suffix(&o->busy_warning.at, suffix));
    }
}
