#include "script/debug/dead_tasks.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/text.h"
#include "script/core/app.h"

/* Limits on the records of an app. An origin is the line that has spawned a task, and it has one
 * record per call key. Further errors are still counted by the script_error problem. */
enum { ORIGINS_MAX = 16, KEYS_PER_ORIGIN_MAX = 16 };

struct dead_task {
    uint64_t id;
    uint64_t ancestor_id; /* nearest ancestor that is still running, or 0 */
    uint64_t call_key;    /* see struct task; 0 for none */
    struct task_location origin;
    char message[256];
};

static uint64_t get_parent_id(const struct task *task)
{
    return task->parent != NULL ? task->parent->id : 0;
}

static bool has_origin(const struct dead_task *dead, const struct task_location *origin)
{
    return dead->origin.line == origin->line && strcmp(dead->origin.file, origin->file) == 0;
}

/* Returns how many of the records before `end` have the origin. */
static uint32_t count_records(const struct app *app, uint32_t end,
                              const struct task_location *origin)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < end; i++) {
        if (has_origin(&app->dead_tasks[i], origin)) {
            count++;
        }
    }
    return count;
}

static bool is_first_of_origin(const struct app *app, uint32_t index)
{
    return count_records(app, index, &app->dead_tasks[index].origin) == 0;
}

static bool has_room(const struct app *app, const struct task_location *origin)
{
    const uint32_t keys = count_records(app, app->dead_tasks_count, origin);
    if (keys > 0) {
        return keys < KEYS_PER_ORIGIN_MAX;
    }
    uint32_t origins = 0;
    for (uint32_t i = 0; i < app->dead_tasks_count; i++) {
        if (is_first_of_origin(app, i)) {
            origins++;
        }
    }
    return origins < ORIGINS_MAX;
}

/* Returns true if the task redoes the work of the dead one: it has the same origin, and the same
 * call key if both have one. */
static bool is_replaced_by(const struct dead_task *dead, const struct task *task)
{
    const bool have_keys = dead->call_key != 0 && task->call_key != 0;
    return (!have_keys || dead->call_key == task->call_key) && has_origin(dead, &task->origin);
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
    /* The last record fills the gap. Going backward ensures that it has already been tested. */
    for (uint32_t i = app->dead_tasks_count; i-- > 0;) {
        if (matches(&app->dead_tasks[i], task)) {
            app->dead_tasks[i] = app->dead_tasks[--app->dead_tasks_count];
            app->host->unpublished = true;
        }
    }
}

/* Returns true if nothing will redo the work of a task that has failed. The library repeats or
 * reports its own calls, and a canceled task was meant to end. Unauthenticated clients and the
 * console must not be able to leave a lasting problem. */
static bool is_background_work(const struct task *task)
{
    return task_has(task, TRAIT_WORK) && !task_has(task, TRAIT_CALLED_BY_LIBRARY) &&
           task->canceled == ERR_OK && task->client != CLIENT_ANONYMOUS &&
           task->client != CLIENT_CONSOLE;
}

void dead_tasks_add(const struct task *task, const char *message)
{
    struct app *app = task->app;
    if (!is_background_work(task)) {
        return;
    }
    remove_matching(task, is_replaced_by);
    if (!has_room(app, &task->origin)) {
        return;
    }
    app->dead_tasks =
        alloc_resize(app->dead_tasks, app->dead_tasks_count + 1, sizeof *app->dead_tasks);
    struct dead_task *dead = &app->dead_tasks[app->dead_tasks_count++];
    *dead = (struct dead_task){.id = task->id,
                               .ancestor_id = get_parent_id(task),
                               .call_key = task->call_key,
                               .origin = task->origin};
    text_copy(dead->message, sizeof dead->message, app_public_error(app, message));
}

void dead_tasks_on_spawn(const struct task *task)
{
    remove_matching(task, is_replaced_by);
}

void dead_tasks_on_join(const struct task *task)
{
    remove_matching(task, has_id);
}

void dead_tasks_on_finish(const struct task *task)
{
    struct app *app = task->app;
    if (task_has(task, TRAIT_OWNS_TIMERS) || task->canceled != ERR_OK) {
        remove_matching(task, has_ancestor);
    }
    /* The records that remain pass to the task's parent, which is now their nearest running
     * ancestor. */
    for (uint32_t i = 0; i < app->dead_tasks_count; i++) {
        if (has_ancestor(&app->dead_tasks[i], task)) {
            app->dead_tasks[i].ancestor_id = get_parent_id(task);
        }
    }
}

void dead_tasks_check_health(const struct app *app, struct problems *out)
{
    for (uint32_t i = 0; i < app->dead_tasks_count; i++) {
        if (!is_first_of_origin(app, i)) {
            continue;
        }
        const struct dead_task *dead = &app->dead_tasks[i];
        char subject[SCRIPT_NAME_MAX + sizeof dead->origin.file + 16];
        snprintf(subject, sizeof subject, "%s/%s:%d", app->name, dead->origin.file,
                 dead->origin.line);
        problems_add(out, PROBLEM_TASK_DIED, subject,
                     "app \"%s\": the task started at %s:%d has died: %s", app->name,
                     dead->origin.file, dead->origin.line, dead->message);
    }
}

void dead_tasks_close(struct app *app)
{
    free(app->dead_tasks);
}
