#include "script/apps/overuse.h"

#include <inttypes.h>
#include <string.h>

#include "base/min.h"
#include "script/apps/app.h"
#include "script/apps/bundled.h"
#include "script/debug/task_info.h"
#include "script/tasks/task.h"

enum { LIMIT_SHOWN_US = 60000000, KILL_COUNTED_US = 60000000 };
enum { WINDOW_US = 5000000, BUSY_PERCENT = 66 };
/* A longer wait is due to another app or to an outage, and does not count. */
enum { WAIT_US_MAX = 250000 };

/* A client must not be able to fail an app or to change its health, nor an operator's experiment. */
static bool acts_for_app(const struct task *task)
{
    return task->user == SHARE_EXEMPT && !task->is_anonymous && !task->is_console &&
           task->app->kind != SCRIPT_APP_EVAL;
}

void overuse_on_limit_at(struct app *app, uint64_t limit, const char *resource,
                         const struct task_location *at)
{
    struct overuse *o = &app->overuse;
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

void overuse_on_kill(const struct task *task)
{
    struct app *app = task->app;
    if (!acts_for_app(task)) {
        return;
    }
    uint64_t *expiries_us = app->overuse.kill_expiries_us;
    const uint64_t now_us = host_now_us(app->host);
    if (now_us < expiries_us[0]) {
        app_mark_exhausted(app,
                           "its tasks kept exceeding the CPU time limit (limits.script_budget_ms)",
                           &task->failed_at);
    }
    memmove(expiries_us, expiries_us + 1, (OVERUSE_KILLS_MAX - 2) * sizeof *expiries_us);
    expiries_us[OVERUSE_KILLS_MAX - 2] = now_us + KILL_COUNTED_US;
}

static void end_window(const struct task *task, uint64_t now_us)
{
    struct app *app = task->app;
    struct overuse *o = &app->overuse;
    /* Bundled scripts are built for a sustained load, and their lines are of no use to an operator. */
    if (o->busy_us - o->window_busy_us >= (now_us - o->window_start_us) / 100 * BUSY_PERCENT &&
        acts_for_app(task) && app->kind != SCRIPT_APP_MANAGER && !is_bundled_path(app->path)) {
        task_info_locate_task(task, &o->busy_warning.at);
        o->busy_warning.until_us = now_us + 2 * WINDOW_US;
    }
    o->window_start_us = now_us;
    o->window_busy_us = o->busy_us;
}

void overuse_begin_slice(const struct task *task, uint64_t now_us)
{
    struct overuse *o = &task->app->overuse;
    now_us = max_u64(now_us, o->busy_until_us); /* The simulator may discard CPU time. */
    const uint64_t since_us = o->had_ready_tasks ? o->busy_until_us : task->waiting_since_us;
    if ((o->had_ready_tasks || task->waits_busily) && now_us - since_us <= WAIT_US_MAX) {
        o->busy_us += now_us - max_u64(since_us, o->busy_until_us);
    }
    /* Other tasks may have run during the wait. All of it is busy, not only the part after them. */
    if (task->waits_busily && task->app_busy_us != 0 &&
        now_us - task->waiting_since_us <= WAIT_US_MAX) {
        o->busy_us = max_u64(o->busy_us, task->app_busy_us + (now_us - task->waiting_since_us));
    }
    o->busy_until_us = now_us;
    if (now_us - o->window_start_us >= WINDOW_US) {
        end_window(task, now_us);
    }
}

void overuse_end_slice(struct app *app, uint64_t now_us, bool has_ready_tasks)
{
    struct overuse *o = &app->overuse;
    now_us = max_u64(now_us, o->busy_until_us);
    o->busy_us += now_us - o->busy_until_us;
    o->busy_until_us = now_us;
    o->had_ready_tasks = has_ready_tasks;
}

void overuse_check_health(const struct app *app, struct problems *out)
{
    const struct overuse *o = &app->overuse;
    const uint64_t now_us = host_now_us(app->host);
    char suffix[LOCATION_SUFFIX_BYTES];
    if (now_us < o->limit_warning.until_us) {
        problems_add(out, PROBLEM_APP_LIMIT, app->name,
                     "application \"%s\" has reached its limit of %" PRIu64 " %s%s", app->name,
                     o->limit, o->resource, location_suffix(&o->limit_warning.at, suffix));
    }
    if (now_us < o->busy_warning.until_us) {
        problems_add(out, PROBLEM_APP_BUSY, app->name,
                     "application \"%s\" computes, writes or reads without a pause%s", app->name,
                     location_suffix(&o->busy_warning.at, suffix));
    }
}
