#include "script/tasks/cleanup_problems.h"

#include <stdio.h>
#include <string.h>

#include "script/core/app.h"
#include "script/core/bundled.h"
#include "script/debug/task_info.h"
#include "script/tasks/task.h"

enum { PROBLEMS_MAX = 256, POLL_US = 1000000 };

void cleanup_problems_check_health(const struct script_host *host, struct problems *out)
{
    const struct cleanup_problems *all = &host->cleanup_problems;
    problems_add_all(out, &all->marked);
    problems_add_all(out, &all->unmarked);
    if (all->untracked.text[0] != 0) {
        problems_add(out, PROBLEM_CLEANUP_UNTRACKED, "",
                     "incomplete cleanup commands will not be reported after a restart: %s",
                     all->untracked.text);
    }
}

/* ---- commands -------------------------------------------------------------------------------- */

/* Adds a failed command to the list. A command that has failed repeatedly is one problem, which has
 * a cause if any failure has one. */
static void list_failure(const struct script_host *host,
                         const struct process_failed_cleanup *failure, struct problems *list)
{
    const char *label = failure->label;
    const bool has_cause = failure->cause[0] != 0;
    if (has_cause) {
        problems_remove(list, PROBLEM_CLEANUP_FAILED, label);
    }
    if (list->count == PROBLEMS_MAX || problems_find(list, PROBLEM_CLEANUP_FAILED, label) != NULL) {
        return;
    }
    /* The label has the form APP/COMMAND. */
    int app_bytes = (int)strcspn(label, "/");
    const char *command = label[app_bytes] == '/' ? label + app_bytes + 1 : "";
    problem_set_remedy(problems_add(list, PROBLEM_CLEANUP_FAILED, label,
                                    "app \"%.*s\": cleanup command `%s` failed%s%s", app_bytes,
                                    label, command, has_cause ? ": " : " or was interrupted",
                                    failure->cause),
                       "Unless the work runs on %s again, perform the cleanup there manually. Then "
                       "run moonkeeper cleanups clear %s",
                       host->node_id, host->node_id);
}

/* The context of on_marker(). */
struct reading {
    const struct script_host *host;
    struct problems found;
};

static void on_marker(void *ctx, const struct process_failed_cleanup *failure)
{
    struct reading *reading = ctx;
    const struct problems *unmarked = &reading->host->cleanup_problems.unmarked;
    if (problems_find(unmarked, PROBLEM_CLEANUP_FAILED, failure->label) == NULL) {
        list_failure(reading->host, failure, &reading->found);
    }
}

/* Replaces the `marked` problems with the failures that the markers show, and schedules the next
 * reading if one is needed. The commands are only reported. To run them late could undo the work of
 * a newer holder. */
static void read_markers(struct script_host *host)
{
    struct cleanup_problems *all = &host->cleanup_problems;
    const struct process_port *port = host->options.processes;
    if (port == NULL) {
        return;
    }
    struct reading reading = {.host = host};
    const enum err e = port->each_failed_cleanup(port->ctx, on_marker, &reading);
    if (e == ERR_IO) {
        /* The new list is incomplete, and a problem that it lacks would appear to be resolved. */
        problems_close(&reading.found);
    } else {
        host->unpublished |= all->marked.count > 0 || reading.found.count > 0;
        problems_close(&all->marked);
        all->marked = reading.found;
    }
    /* A command can outlive its app or its node process, and then nothing announces its outcome. */
    if (e != ERR_OK || all->has_commands) {
        deadline_set(&host->deadlines, &all->poll, host_now_us(host) + POLL_US);
    }
}

static void on_poll(struct deadline *d)
{
    read_markers(
        (struct script_host *)((char *)d - offsetof(struct script_host, cleanup_problems.poll)));
}

void cleanup_problems_init(struct script_host *host)
{
    host->cleanup_problems.poll.fire = on_poll;
    deadline_set(&host->deadlines, &host->cleanup_problems.poll, host_now_us(host));
}

void cleanup_problems_close(struct script_host *host)
{
    deadline_clear(&host->deadlines, &host->cleanup_problems.poll);
    problems_close(&host->cleanup_problems.marked);
    problems_close(&host->cleanup_problems.unmarked);
}

void cleanup_problems_track(struct script_host *host)
{
    struct cleanup_problems *all = &host->cleanup_problems;
    const struct process_port *port = host->options.processes;
    struct errmsg errmsg = {""};
    if (port != NULL && port->check_cleanup_tracking != NULL) {
        (void)port->check_cleanup_tracking(port->ctx, &errmsg);
    }
    if (strcmp(errmsg.text, all->untracked.text) != 0) {
        all->untracked = errmsg;
        host->unpublished = true;
    }
    if (!all->has_commands) {
        all->has_commands = true;
        read_markers(host);
    }
}

void cleanup_problems_add_failure(struct script_host *host,
                                  const struct process_failed_cleanup *failure)
{
    const struct process_port *port = host->options.processes;
    if (port == NULL || !port->record_failed_cleanup(port->ctx, failure)) {
        list_failure(host, failure, &host->cleanup_problems.unmarked);
        host->unpublished = true;
    }
    read_markers(host);
}

void cleanup_problems_remove_failure(struct script_host *host, const char *label)
{
    const struct process_port *port = host->options.processes;
    if (port != NULL) {
        port->forget_failed_cleanups(port->ctx, label);
    }
    problems_remove(&host->cleanup_problems.unmarked, PROBLEM_CLEANUP_FAILED, label);
    host->unpublished = true;
    read_markers(host);
}

uint32_t cleanup_problems_clear(struct script_host *host)
{
    struct cleanup_problems *all = &host->cleanup_problems;
    const struct process_port *port = host->options.processes;
    if (port != NULL) {
        port->forget_failed_cleanups(port->ctx, NULL);
    }
    const uint32_t count = all->marked.count + all->unmarked.count;
    problems_close(&all->marked);
    problems_close(&all->unmarked);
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

static void list_interruption(const struct app *app, const struct task_location *at)
{
    struct problems *list = &app->host->cleanup_problems.unmarked;
    char subject[SCRIPT_NAME_MAX + LOCATION_SUFFIX_BYTES];
    snprintf(subject, sizeof subject, "%s/%s:%d", app->name, at->file, at->line);
    /* These warnings must leave room for failed commands. */
    if (list->count >= PROBLEMS_MAX / 2 ||
        problems_find(list, PROBLEM_CLEANUP_INTERRUPTED, subject) != NULL) {
        return;
    }
    problems_add(list, PROBLEM_CLEANUP_INTERRUPTED, subject,
                 "app \"%s\": the deferred function at %s:%d was interrupted or skipped; "
                 "use mk.exec.defer for cleanup that must run",
                 app->name, at->file, at->line);
    app->host->unpublished = true;
}

/* Reports the running deferred function or else the next one to run, which is the last in the list.
 * Runs under app_protect(). */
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
        list_interruption(task->app, &at);
    }
    return 0;
}

/* Returns true if the task or an ancestor is leader-only work, has a lease deadline or has lost a
 * lease. */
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
