#include "script/hooks/uncaught.h"

#include <stdio.h>
#include <string.h>

#include "script/core/app.h"
#include "script/core/report.h"
#include "script/hooks/health.h"
#include "script/hooks/hook.h"
#include "script/tasks/app_state.h"
#include "script/tasks/failure.h"
#include "script/tasks/span.h"
#include "wire/writer.h"

/* Emits the "error" event. */
static void emit_uncaught(const struct app *app, const struct uncaught *e)
{
    if (strncmp(e->where, "hook error/", strlen("hook error/")) == 0) {
        return; /* prevent an error hook from triggering itself */
    }
    struct buffer fields = {0};
    report_write_uncaught(&fields, app, e);
    hooks_emit(app->host, "error", buffer_bytes(&fields));
    buffer_close(&fields);
}

void uncaught_handle(struct app *app, const struct task *task, const char *where,
                     const char *message, const char *traceback, uint64_t count)
{
    struct uncaught e = {.where = where,
                         .message = message,
                         .traceback = traceback != NULL ? traceback : "",
                         .count = count};
    /* An operator's mistake is not the app's failure. */
    if (task != NULL && task->client == CLIENT_CONSOLE) {
        report_log_uncaught_limited(app, task, e);
        return;
    }
    /* The error of an app with secrets may contain one, so only the node's log gets the real text.
     * Everything else can reach the Raft log or a user who is not an administrator. */
    struct uncaught public = e;
    char text[FAILURE_TEXT_BYTES];
    if (app->withheld_error != NULL) {
        public.message = app_public_error(app, message);
        if (task != NULL) {
            public.message = failure_describe(task, public.message, text);
        }
        public.traceback = "";
    }
    uint64_t now_us = host_now_us(app->host);
    memory_pressure_on_error(app, task, message);
    span_add_error(app, where, e.traceback);
    app->errors++;
    app->host->unpublished = true;
    /* Anyone can cause these errors, so they must not affect a rollout or the node's health. */
    if (task != NULL && task->client == CLIENT_ANONYMOUS) {
        app->anonymous_errors++;
        if (log_limit_allows(&app->anonymous_log, now_us)) {
            e.suppressed = app->anonymous_log.last_suppressed;
            report_log_uncaught(app, task, &e);
            emit_uncaught(app, &public);
        }
        return;
    }
    const bool was_failing = hook_note_error(task, public.message);
    /* These two cases do not fail a trial. Otherwise, no version could pass it while the
     * destination of a hook is down, or replace leader-only work that hangs. */
    const bool is_removed_work = task != NULL && task->lead != NULL && task->lead->removed;
    if (!was_failing && !is_removed_work) {
        if (app->uncaught.message == NULL) {
            manager_notify(app->host);
        }
        app_set_uncaught(app, public.message, public.traceback);
    }
    /* last_error becomes a health problem, which must not repeat the problem of a failing hook. */
    if (task == NULL || !hook_is_call_reported(task)) {
        app->last_error_us = now_us;
        snprintf(app->last_error, sizeof app->last_error, "%s: %s", where, public.message);
    }
    report_log_uncaught_limited(app, task, e);
    emit_uncaught(app, &public);
}
