#include "script/debug/dead_tasks.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/text.h"
#include "script/apps/app.h"

/* Further errors are still counted by the script_error problem. */
enum { DEAD_TASKS_MAX = 16 };

struct dead_task {
    uint64_t id;
    uint64_t ancestor_id; /* nearest ancestor that is still running, or 0 */
    struct task_location origin;
    char message[256];
};

static uint64_t get_parent_id(const struct task *task)
{
    return task->parent != NULL ? task->parent->id : 0;
}

static bool has_origin(const struct dead_task *dead, const struct task *task)
{
    return dead->origin.line == task->origin.line &&
           strcmp(dead->origin.file, task->origin.file) == 0;
}

static bool has_id(const struct dead_task *dead, const struct task *task)
{
    return dead->id == task->id;
}

static bool has_ancestor(const struct dead_task *dead, const struct task *task)
{
    return dead->ancestor_id == task->id;
}

static void remove_matching(const struct task *task,
                            bool (*matches)(const struct dead_task *, const struct task *))
{
    struct app *app = task->app;
    for (uint32_t i = app->dead_tasks_count; i-- > 0;) {
        if (matches(&app->dead_tasks[i], task)) {
            app->dead_tasks[i] = app->dead_tasks[--app->dead_tasks_count];
            app->host->unpublished = true;
        }
    }
}

void dead_tasks_add(const struct task *task, const char *message)
{
    struct app *app = task->app;
    bool is_timer_call = task->parent != NULL && task->parent->is_timer;
    if (!task->is_work || task->canceled != ERR_OK || is_timer_call || task->is_anonymous ||
        task->is_console) {
        return;
    }
    remove_matching(task, has_origin);
    if (app->dead_tasks_count == DEAD_TASKS_MAX) {
        return;
    }
    app->dead_tasks =
        alloc_resize(app->dead_tasks, app->dead_tasks_count + 1, sizeof *app->dead_tasks);
    struct dead_task *dead = &app->dead_tasks[app->dead_tasks_count++];
    *dead = (struct dead_task){
        .id = task->id, .ancestor_id = get_parent_id(task), .origin = task->origin};
    text_copy(dead->message, sizeof dead->message, app_public_error(app, message));
}

void dead_tasks_on_spawn(const struct task *task)
{
    remove_matching(task, has_origin);
}

void dead_tasks_on_join(const struct task *task)
{
    remove_matching(task, has_id);
}

void dead_tasks_on_finish(const struct task *task)
{
    struct app *app = task->app;
    if (task->is_scope || task->canceled != ERR_OK) {
        remove_matching(task, has_ancestor);
    }
    for (uint32_t i = 0; i < app->dead_tasks_count; i++) {
        if (has_ancestor(&app->dead_tasks[i], task)) {
            app->dead_tasks[i].ancestor_id = get_parent_id(task);
        }
    }
}

void dead_tasks_check_health(const struct app *app, struct problems *out)
{
    for (uint32_t i = 0; i < app->dead_tasks_count; i++) {
        const struct dead_task *dead = &app->dead_tasks[i];
        char subject[SCRIPT_NAME_MAX + sizeof dead->origin.file + 16];
        snprintf(subject, sizeof subject, "%s/%s:%d", app->name, dead->origin.file,
                 dead->origin.line);
        problems_add(out, PROBLEM_TASK_DIED, subject,
                     "application \"%s\": the task started at %s:%d has died: %s", app->name,
                     dead->origin.file, dead->origin.line, dead->message);
    }
}

void dead_tasks_close(struct app *app)
{
    free(app->dead_tasks);
}
