#include "script/tasks/app_state.h"

#include <stdio.h>

#include "base/alloc.h"
#include "script/core/app.h"
#include "script/core/hook_lists.h"
#include "script/core/manager_state.h"
#include "script/core/report.h"
#include "script/tasks/task.h"

void manager_notify(struct script_host *host)
{
    struct manager *m = host->manager;
    if (m == NULL) {
        return;
    }
    m->revision++;
    struct task *task;
    while ((task = TAILQ_FIRST(&m->waiters)) != NULL) {
        task_wake(task, WAKE_CALL);
    }
}

static void set_state(struct app *app, enum app_state state)
{
    /* Hooks that are repeated after an error are not called while their app is starting. */
    if (app->state == APP_STARTING) {
        app->code_hash = app_code_hash(app);
        hooks_wake_app(app);
    }
    app->state = state;
    manager_notify(app->host);
}

void app_mark_started(struct app *app)
{
    if (app->state == APP_STARTING) {
        set_state(app, APP_RUNNING);
    }
}

void app_mark_failed(struct app *app, const char *failure, const char *traceback)
{
    if (app->state != APP_FAILED) {
        set_state(app, APP_FAILED);
        app->failure = alloc_string(app_public_error(app, failure));
        bool keeps_traceback = traceback != NULL && app->withheld_error == NULL;
        app->traceback = keeps_traceback ? alloc_string(traceback) : NULL;
    }
}

void app_mark_exhausted(struct app *app, const char *reason, const struct task_location *at)
{
    if (app->state != APP_RUNNING || app->host->manager == NULL) {
        return;
    }
    char suffix[LOCATION_SUFFIX_BYTES], text[sizeof app->last_error];
    snprintf(text, sizeof text, "%s%s", reason, location_suffix(at, suffix));
    set_state(app, APP_FAILED);
    app->is_exhausted = true;
    /* The text does not come from the script, so it needs no app_public_error() to hide secrets. */
    app->failure = alloc_string(text);
    const struct log_field fields[] = {log_text("app", app->name), log_text("reason", text)};
    report_log(app, LOG_LEVEL_ERROR, bytes_of_string("restarting the app"), fields, 2);
}
