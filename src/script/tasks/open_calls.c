#include "script/tasks/open_calls.h"

#include <stdio.h>
#include <string.h>

#include "script/core/bundled.h"
#include "wire/problem.h"

enum { WARNING_US = 60000000, PROBLEMS_PER_APP_MAX = 16 };

/* Returns the first task or timer of the script for which the call waits, or NULL. */
static const struct task *find_child(const struct task *call)
{
    const struct task *child;
    TAILQ_FOREACH (child, &call->children, sibling) {
        if (ending_awaits(call, child) && child->canceled == ERR_OK && child->origin.line != 0) {
            return child;
        }
    }
    return NULL;
}

static const char *describe_kind(const struct task *child)
{
    return task_roles[child->role].kind;
}

static void describe(const struct task *child, char out[OPEN_CALL_TEXT_BYTES])
{
    snprintf(out, OPEN_CALL_TEXT_BYTES,
             "a function has returned, but waits for the %s started at %s:%d; if that is not "
             "intended, cancel the %s before returning, or declare it with <close>",
             describe_kind(child), child->origin.file, child->origin.line, describe_kind(child));
}

bool open_calls_describe(const struct task *task, char out[OPEN_CALL_TEXT_BYTES])
{
    const struct task *call;
    TAILQ_FOREACH (call, &task->app->open_calls, join_link) {
        const struct task *child = task_is_within(call, task) ? find_child(call) : NULL;
        if (child != NULL) {
            describe(child, out);
            return true;
        }
    }
    out[0] = 0;
    return false;
}

void open_calls_list(const struct app *app, struct buffer *out)
{
    const struct task *call;
    TAILQ_FOREACH (call, &app->open_calls, join_link) {
        const struct task *child = find_child(call);
        if (child == NULL || is_bundled_path(child->origin.file)) {
            continue;
        }
        char text[OPEN_CALL_TEXT_BYTES];
        describe(child, text);
        /* Many calls can be open because of the same line. */
        if (strstr(buffer_text(out), text) == NULL) {
            buffer_add_format(out, "\nIn the app \"%s\", %s.", app->name, text);
        }
    }
}

void open_calls_check_health(const struct app *app, struct problems *out)
{
    const uint32_t count_max = out->count + PROBLEMS_PER_APP_MAX;
    const struct task *call;
    TAILQ_FOREACH (call, &app->open_calls, join_link) {
        /* The list is ordered by the start of the wait, so all later calls have waited less. */
        if (host_now_us(app->host) - call->waiting_since_us < WARNING_US ||
            out->count == count_max) {
            return;
        }
        /* As in uncaught_handle(), these clients must not affect the node's health. */
        const bool is_reported = task_has(call, TRAIT_WARNS_IF_OPEN) &&
                                 call->client != CLIENT_ANONYMOUS && call->client != CLIENT_CONSOLE;
        const struct task *child = is_reported ? find_child(call) : NULL;
        if (child == NULL) {
            continue;
        }
        char subject[SCRIPT_NAME_MAX + LOCATION_SUFFIX_BYTES];
        snprintf(subject, sizeof subject, "%s/%s:%d", app->name, child->origin.file,
                 child->origin.line);
        if (problems_find(out, PROBLEM_CALL_OPEN, subject) == NULL) {
            problems_add(out, PROBLEM_CALL_OPEN, subject,
                         "app \"%s\": a function has returned, but has waited for over a minute "
                         "for the %s started at %s:%d",
                         app->name, describe_kind(child), child->origin.file, child->origin.line);
        }
    }
}
