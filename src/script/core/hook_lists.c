#include "script/core/hook_lists.h"

#include "script/hooks/hook.h"

struct hook_list *app_hook_list(struct app *app)
{
    return app->phase == APP_STAGED ? &app->staged_hooks : &app->host->hooks;
}

bool task_owns_hooks(const struct task *owner)
{
    const struct hook *hook;
    TAILQ_FOREACH (hook, app_hook_list(owner->app), link) {
        if (hook->owner == owner) {
            return true;
        }
    }
    return false;
}

const struct task *hook_enclosing_call(const struct task *task)
{
    while (task != NULL && !task_has(task, TRAIT_HOOK_CALL)) {
        task = task->parent;
    }
    return task;
}

void hook_wake(struct hook *hook)
{
    if (!hook->due) {
        hook->due = true;
        TAILQ_INSERT_TAIL(&hook->app->host->due_hooks, hook, due_link);
    }
}

void hooks_wake_app(const struct app *app)
{
    struct hook *hook;
    TAILQ_FOREACH (hook, &app->host->hooks, link) {
        if (hook->app == app) {
            hook_wake(hook);
        }
    }
}

void app_resume_hooks(struct app *app)
{
    if (app->defers_hooks) {
        app->defers_hooks = false;
        hooks_wake_app(app);
    }
}
