#include "script/hooks/failures.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/doubling.h"
#include "base/min.h"
#include "base/text.h"
#include "script/hooks/hook.h"
#include "script/hooks/states.h"

enum {
    /* The delay before a call is repeated doubles from the first value to the second. */
    RETRY_MIN_US = 100000,
    RETRY_MAX_US = 10000000,
};

/* Returns the hook that the task works for, or NULL. task may be NULL. */
static struct hook *find_hook_of(const struct task *task)
{
    if (task == NULL) {
        return NULL;
    }
    const struct task *call = hook_enclosing_call(task);
    return call != NULL ? call->owner : task->lead;
}

bool hook_note_error(const struct task *task, const char *message)
{
    struct hook *hook = find_hook_of(task);
    if (hook == NULL) {
        return false;
    }
    text_copy(hook->failures.message, sizeof hook->failures.message, message);
    hook->error_reports++;
    return hook->kind != HOOK_LEAD && hook->failures.count > 0;
}

void hook_count_failure(struct hook *hook)
{
    struct hook_failures *f = &hook->failures;
    hook->errors++;
    hook->app->host->stats.hook_errors++;
    if (f->count == 0) {
        f->since_us = hook->call_start_us;
    }
    f->count++;
    f->last_us = host_now_us(hook->app->host);
    f->index = hook->commits.called.first;
    f->is_batch = commit_hook_is_batch(hook);
}

void hook_expire_failures(struct hook *hook)
{
    if (hook->failures.count > 0 && states_find_retry(hook) == NULL &&
        host_now_us(hook->app->host) - hook->failures.last_us >= HOOK_SHOWN_US) {
        hook->failures.count = 0;
    }
}

uint64_t hook_retry_delay_us(uint64_t failures)
{
    uint64_t delay_us = RETRY_MIN_US;
    for (uint64_t i = 1; i < failures && delay_us < RETRY_MAX_US; i++) {
        delay_us = doubling_next_us(delay_us, RETRY_MIN_US, RETRY_MAX_US);
    }
    return delay_us;
}

void hook_back_off(struct hook *hook)
{
    struct script_host *host = hook->app->host;
    deadline_set(&host->deadlines, &hook->retry,
                 host_now_us(host) + hook_retry_delay_us(hook->failures.count));
}

bool hook_is_failing(const struct hook *hook)
{
    if (hook->failures.count == 0 || hook->state == HOOK_OFF || hook->kind == HOOK_LEAD) {
        return false;
    }
    /* A hook for a state event fails for as long as it has work left, and a commit hook until it
     * gets past its entry. Other calls are not repeated, so their failure only ages. */
    if (hook->events.group != GROUP_NONE) {
        return hook->call != NULL || hook->events.queue.count > 0 ||
               states_find_retry(hook) != NULL;
    }
    return hook->kind == HOOK_COMMIT ||
           host_now_us(hook->app->host) - hook->failures.last_us < HOOK_SHOWN_US;
}

/* ---- hooks that settings register again ------------------------------------------------------ */

struct removed_failures {
    struct removed_failures *next;
    struct hook_failures failures;
    /* The identity of the removed hook; see struct hook. */
    char event[HOOK_EVENT_MAX];
    char name[SCRIPT_NAME_MAX];
    bool unnamed;
    struct task_location origin;
    uint64_t text_hash;
};

void hook_leave_failures(const struct hook *hook)
{
    if (hook->failures.count == 0) {
        return;
    }
    struct removed_failures *removed = NEW(struct removed_failures);
    removed->failures = hook->failures;
    text_copy(removed->event, sizeof removed->event, hook->event);
    text_copy(removed->name, sizeof removed->name, hook->name);
    removed->unnamed = hook->unnamed;
    removed->origin = hook->origin;
    removed->text_hash = hook->events.text_hash;
    removed->next = hook->app->removed_failures;
    hook->app->removed_failures = removed;
}

static bool is_same_hook(const struct removed_failures *removed, const struct hook *hook)
{
    if (strcmp(removed->event, hook->event) != 0 || removed->text_hash != hook->events.text_hash) {
        return false;
    }
    if (removed->unnamed && hook->unnamed) {
        return removed->origin.line == hook->origin.line &&
               strcmp(removed->origin.file, hook->origin.file) == 0;
    }
    return strcmp(removed->name, hook->name) == 0;
}

void hook_take_failures(struct hook *hook)
{
    struct removed_failures **link = &hook->app->removed_failures;
    while (*link != NULL && !is_same_hook(*link, hook)) {
        link = &(*link)->next;
    }
    struct removed_failures *removed = *link;
    if (removed == NULL) {
        return;
    }
    hook->failures = removed->failures;
    hook_set_name(hook, removed->name);
    *link = removed->next;
    free(removed);
}

void hooks_drop_failures(struct app *app)
{
    while (app->removed_failures != NULL) {
        struct removed_failures *removed = app->removed_failures;
        app->removed_failures = removed->next;
        free(removed);
    }
}
