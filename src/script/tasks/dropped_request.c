#include "script/tasks/dropped_request.h"

#include <stdio.h>

#include "script/core/bundled.h"
#include "script/core/host.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/debug/task_info.h"
#include "script/tasks/task.h"
#include "wire/problem.h"

enum { SHOWN_US = 600000000, LOG_INTERVAL_US = 10000000 };

/* A task whose cancellation is pending has only been overtaken by it. As with uncaught errors, the
 * tasks of consoles and anonymous clients must not affect the node's health. */
static bool is_reported(const struct task *task)
{
    return task_must_unwind(task) && task->notice != NOTICE_PENDING &&
           task->client != CLIENT_ANONYMOUS && task->client != CLIENT_CONSOLE &&
           !is_bundled_path(task->app->path);
}

void dropped_request_check(lua_State *L)
{
    struct app *app = thread_app(L);
    const struct task *task = app->host->current;
    if (task == NULL || !is_reported(task)) {
        return;
    }
    struct dropped_request *last = &app->dropped_request;
    const uint64_t until_us = host_now_us(app->host) + SHOWN_US;
    if (last->until_us != 0 && until_us - last->until_us < LOG_INTERVAL_US) {
        return;
    }
    last->until_us = until_us;
    task_info_locate_task(task, &last->at);
    app->host->unpublished = true;
    char line[LOCATION_SUFFIX_BYTES];
    snprintf(line, sizeof line, "%s:%d", last->at.file, last->at.line);
    const struct log_field fields[] = {log_text("app", app->name), log_text("line", line)};
    report_log(app, LOG_LEVEL_WARN, bytes_of_string("request of a canceled task was dropped"),
               fields, sizeof fields / sizeof *fields);
}

bool dropped_request_check_health(const struct app *app, struct problems *out)
{
    const struct dropped_request *last = &app->dropped_request;
    if (host_now_us(app->host) >= last->until_us) {
        return false;
    }
    char subject[SCRIPT_NAME_MAX + LOCATION_SUFFIX_BYTES];
    snprintf(subject, sizeof subject, "%s/%s:%d", app->name, last->at.file, last->at.line);
    struct problem *problem = problems_add(
        out, PROBLEM_APP_REPORT, subject,
        "app \"%s\": the request at %s:%d was dropped, because its task had been canceled",
        app->name, last->at.file, last->at.line);
    problem->severity = SEVERITY_WARNING;
    problem_set_remedy(problem,
                       "Move cleanup from <close> handlers and from the code after pcall into "
                       "mk.task.defer. To catch other errors, use mk.task.try instead of pcall");
    return true;
}
