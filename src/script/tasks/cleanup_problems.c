#include "script/tasks/cleanup_problems.h"

#include <stdio.h>
#include <string.h>

#include "script/apps/app.h"
#include "script/apps/bundled.h"
#include "script/debug/task_info.h"
#include "script/tasks/task.h"

enum { SHOWN_US = 600000000, POLL_US = 250000 };

static void remove_at(struct cleanup_problems *all, uint32_t i)
{
    all->count--;
    memmove(&all->at[i], &all->at[i + 1], (all->count - i) * sizeof all->at[0]);
}

static void on_expiry(struct deadline *d)
{
    struct script_host *host =
        (struct script_host *)((char *)d - offsetof(struct script_host, cleanup_problems.expiry));
    struct cleanup_problems *all = &host->cleanup_problems;
    while (all->count > 0 && all->at[0].until_us <= host_now_us(host)) {
        remove_at(all, 0);
    }
    if (all->count > 0) {
        deadline_set(&host->deadlines, d, all->at[0].until_us);
    }
    host->unpublished = true;
}

static void add(struct app *app, enum problem_code code, const char *key, const char *cause)
{
    struct script_host *host = app->host;
    struct cleanup_problems *all = &host->cleanup_problems;
    struct cleanup_problem problem = {.code = code, .until_us = host_now_us(host) + SHOWN_US};
    snprintf(problem.subject, sizeof problem.subject, "%s/%s", app->name, key);
    snprintf(problem.cause, sizeof problem.cause, "application \"%s\": %s", app->name, cause);
    for (uint32_t i = all->count; i-- > 0;) {
        if (strcmp(all->at[i].subject, problem.subject) == 0) {
            remove_at(all, i);
        }
    }
    if (all->count == CLEANUP_PROBLEMS_MAX) {
        remove_at(all, 0);
    }
    all->at[all->count++] = problem;
    all->expiry.fire = on_expiry;
    deadline_set(&host->deadlines, &all->expiry, all->at[0].until_us);
    host->unpublished = true;
}

void cleanup_problems_add_failure(struct app *app, const char *key, const char *cause)
{
    add(app, PROBLEM_CLEANUP_FAILED, key, cause);
}

void cleanup_problems_check_health(const struct script_host *host, struct problems *out)
{
    for (uint32_t i = 0; i < host->cleanup_problems.count; i++) {
        const struct cleanup_problem *problem = &host->cleanup_problems.at[i];
        problems_add(out, problem->code, problem->subject, "%s", problem->cause);
    }
    problems_add_all(out, &host->cleanup_problems.inherited);
    if (host->cleanup_problems.untracked.text[0] != 0) {
        problems_add(out, PROBLEM_CLEANUP_UNTRACKED, "",
                     "incomplete cleanup commands will not be reported after a restart: %s",
                     host->cleanup_problems.untracked.text);
    }
}

void cleanup_problems_check_tracking(struct script_host *host)
{
    const struct process_port *port = host->options.processes;
    struct errmsg errmsg = {""};
    if (port != NULL && port->check_cleanup_tracking != NULL) {
        (void)port->check_cleanup_tracking(port->ctx, &errmsg);
    }
    if (strcmp(errmsg.text, host->cleanup_problems.untracked.text) != 0) {
        host->cleanup_problems.untracked = errmsg;
        host->unpublished = true;
    }
}

/* ---- earlier node processes ------------------------------------------------------------------ */

static void add_inherited(void *ctx, const char *label)
{
    struct script_host *host = ctx;
    struct problems *list = &host->cleanup_problems.inherited;
    if (list->count == CLEANUP_PROBLEMS_MAX ||
        problems_find(list, PROBLEM_CLEANUP_FAILED, label) != NULL) {
        return;
    }
    int app_bytes = (int)strcspn(label, "/");
    const char *command = label + app_bytes + (label[app_bytes] == '/');
    problem_set_remedy(
        problems_add(list, PROBLEM_CLEANUP_FAILED, label,
                     "application \"%.*s\": a cleanup command failed or was interrupted under "
                     "an earlier node process: `%s`",
                     app_bytes, label, command),
        "Unless the work runs on %s again, perform the cleanup there manually. Then "
        "run moonkeeper cleanups clear %s",
        host->node_id, host->node_id);
    host->unpublished = true;
}

/* The commands are never run late, because they could undo the work of a newer holder. */
static void on_poll(struct deadline *d)
{
    struct script_host *host =
        (struct script_host *)((char *)d - offsetof(struct script_host, cleanup_problems.poll));
    const struct process_port *port = host->options.processes;
    if (port != NULL && port->each_failed_cleanup(port->ctx, add_inherited, host)) {
        deadline_set(&host->deadlines, d, host_now_us(host) + POLL_US);
    }
}

void cleanup_problems_init(struct script_host *host)
{
    host->cleanup_problems.poll.fire = on_poll;
    deadline_set(&host->deadlines, &host->cleanup_problems.poll, host_now_us(host));
}

void cleanup_problems_close(struct script_host *host)
{
    deadline_clear(&host->deadlines, &host->cleanup_problems.expiry);
    deadline_clear(&host->deadlines, &host->cleanup_problems.poll);
    problems_close(&host->cleanup_problems.inherited);
}

uint32_t cleanup_problems_clear(struct script_host *host)
{
    struct cleanup_problems *all = &host->cleanup_problems;
    const struct process_port *port = host->options.processes;
    if (port != NULL) {
        port->forget_failed_cleanups(port->ctx, NULL);
    }
    uint32_t count = all->inherited.count;
    problems_close(&all->inherited);
    for (uint32_t i = all->count; i-- > 0;) {
        if (all->at[i].code == PROBLEM_CLEANUP_FAILED) {
            remove_at(all, i);
            count++;
        }
    }
    host_publish_lists(host);
    return count;
}

/* ---- deferred functions ---------------------------------------------------------------------- */

/* Finds the definition of element n of the table on top of the stack. The built-in code is ignored,
 * because it does not depend on its deferred functions after a kill. Stack: [-0, +0]. */
static bool locate_deferred(lua_State *L, lua_Integer n, struct task_location *out)
{
    lua_rawgeti(L, -1, n);
    bool is_found = task_info_locate_function(L, -1, out) && !is_bundled_path(out->file);
    lua_pop(L, 1);
    return is_found;
}

/* Runs under app_protect(). */
static int report_interruption(lua_State *L)
{
    struct task *task = lua_touserdata(L, 1);
    task_push(L, task);
    if (lua_getiuservalue(L, -1, TASK_UV_DEFERRED) != LUA_TTABLE) {
        return 0;
    }
    struct task_location at;
    bool is_found = locate_deferred(L, TASK_DEFERRED_RUNNING, &at);
    for (lua_Integer n = (lua_Integer)lua_rawlen(L, -1); !is_found && n > 0; n--) {
        is_found = locate_deferred(L, n, &at);
    }
    if (is_found) {
        char line[sizeof at.file + 16], cause[sizeof line + 128];
        snprintf(line, sizeof line, "%s:%d", at.file, at.line);
        snprintf(cause, sizeof cause,
                 "the deferred function at %s was interrupted or skipped; use mk.exec.defer for "
                 "cleanup that must run",
                 line);
        add(task->app, PROBLEM_CLEANUP_INTERRUPTED, line, cause);
    }
    return 0;
}

static bool is_under_lease(const struct task *task)
{
    while (task != NULL && task->lead == NULL && !task->lease_lost && task->expires_us == 0) {
        task = task->parent;
    }
    return task != NULL;
}

void cleanup_problems_add_interruption(struct task *task)
{
    if (is_under_lease(task)) {
        app_protect(task->app, report_interruption, task);
    }
}
