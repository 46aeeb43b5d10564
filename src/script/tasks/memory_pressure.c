#include "script/tasks/memory_pressure.h"

#include <string.h>

#include "script/debug/task_info.h"
#include "script/tasks/app_state.h"
#include "script/tasks/task.h"

/* Percentages of the limit. A table that doubles needs three times its size, so a leak can hit the
 * limit with a heap that is only a third full. */
enum {
    LARGE = 25,       /* above this, a memory error that ends background work exhausts the app */
    HIGH_ENDS = 70,   /* the warning about low memory ends */
    HIGH_BEGINS = 80, /* that warning begins */
    FULL = 90,        /* above this, any memory error exhausts the app */
};
/* The interval and size of the collector's steps during that warning. */
enum { STEP_US = 250000, STEP_KIB = 256 };
enum { REFUSALS_MAX = 3 };
/* The longest time for which a request, or a series of overlapping ones, prevents a restart. */
enum { REQUEST_US = 30000000 };

static bool exceeds(const struct app *app, unsigned percent)
{
    return app->memory.used_bytes > app->memory.limit_bytes / 100 * percent;
}

/* A timer, a daemon or a singleton outlives the request that has started it, so it is the app's own
 * work. Whatever the console starts remains an operator's experiment. */
static bool serves_request(const struct task *task)
{
    const struct task *root = task;
    while (root->parent != NULL) {
        root = root->parent;
    }
    return root->client == CLIENT_CONSOLE ||
           (root->client != CLIENT_NONE && !task_has(root, TRAIT_SPAWNED));
}

static bool has_recent_requests(const struct app *app)
{
    const struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        if (serves_request(task) && host_now_us(app->host) - task->created_us < REQUEST_US) {
            return true;
        }
    }
    return false;
}

/* Returns true if the block that could not grow may be the stack of L. While Lua 5.4.6 moves a
 * stack, its frames hold offsets instead of pointers, and must not be inspected. An offset, unlike
 * an address, does not exceed the size of the block. A frame's function is the first field of its
 * CallInfo. */
static bool is_moving_stack(lua_State *L, size_t held_bytes)
{
    lua_Debug frame;
    uintptr_t function = 0;
    if (lua_getstack(L, 0, &frame)) {
        memcpy(&function, frame.i_ci, sizeof function);
    }
    return function <= held_bytes;
}

void memory_pressure_on_refusal(struct memory *memory, size_t held_bytes)
{
    struct app *app = (struct app *)((char *)memory - offsetof(struct app, memory));
    struct task *task = app->host->current;
    if (task == NULL || task->app != app) {
        return;
    }
    /* A task that has already failed or been killed keeps the line of that failure. */
    if (task->ending.result == RESULT_RAISED || task->raising || task->closing) {
        return;
    }
    bool is_moving = is_moving_stack(task->L, held_bytes);
    for (uint32_t i = 0; i < task->nest_count; i++) {
        is_moving |= is_moving_stack(task->nest[i], held_bytes);
    }
    if (!is_moving) {
        task_info_locate_task(task, &task->failed_at);
        if (!serves_request(task)) {
            app->pressure.refused_at = task->failed_at;
        }
    }
}

void memory_pressure_on_error(struct app *app, const struct task *task, const char *message)
{
    /* The message alone could quote the reply of a server, so the allocator must confirm it. */
    if (task != NULL && strstr(message, "not enough memory") != NULL && app->memory.has_refusals) {
        app->pressure.has_lost_task |= !serves_request(task);
        app->memory.has_refusals = false;
    }
}

void memory_pressure_on_slice(const struct task *task)
{
    struct app *app = task->app;
    if (app->memory.lacking_bytes > 0 && !serves_request(task)) {
        app->pressure.lacking_bytes = app->memory.lacking_bytes;
    }
    app->memory.lacking_bytes = 0;
    app->pressure.refuses_starts = false; /* The task may have released memory. */
}

/* Returns true if memory has run out since the last update, and the heap is large enough to explain
 * that. The second case covers an app that catches its errors, or that has no memory to report
 * them. */
static bool is_full(const struct app *app)
{
    return (app->pressure.has_lost_task && exceeds(app, LARGE)) ||
           (app->memory.has_run_out && exceeds(app, FULL));
}

/* Returns true if the refused allocation still does not fit, and could be a table that doubles. */
static bool cannot_grow(const struct app *app)
{
    size_t lacking = app->pressure.lacking_bytes, used = app->memory.used_bytes;
    return lacking > 0 && lacking / 2 <= used && used + lacking > app->memory.limit_bytes;
}

/* Records the time of any pressure, and discards the observations that no longer point to a
 * leak. */
static void update_episode(struct app *app, bool has_pressure)
{
    enum { EPISODE_US = 300 * 1000 * 1000 };
    struct memory_pressure *p = &app->pressure;
    if (has_pressure) {
        /* Episodes that are far apart say nothing about a leak. */
        if (host_now_us(app->host) - p->pressure_us > EPISODE_US) {
            p->excused_bytes = 0;
            p->refusals = 0;
        }
        p->pressure_us = host_now_us(app->host);
    }
    /* If a quarter of the heap has been released, the requests did explain the pressure. */
    if (app->memory.used_bytes < p->excused_bytes / 4 * 3) {
        p->excused_bytes = 0;
    }
}

/* Returns true if requests explain the pressure, and starts the period for which they may do so.
 * Memory that belongs to requests is released sooner or later, even on a node that is never without
 * one. */
static bool excuse_pressure(struct app *app)
{
    struct memory_pressure *p = &app->pressure;
    if (!has_recent_requests(app)) {
        return false;
    }
    if (p->excused_bytes == 0) {
        p->excused_bytes = app->memory.used_bytes;
        p->excused_us = host_now_us(app->host);
    }
    return host_now_us(app->host) - p->excused_us < REQUEST_US;
}

/* Fails the app if its heap is under pressure that neither requests nor garbage explain. */
static void check_exhaustion(struct app *app)
{
    const bool has_pressure = is_full(app) || cannot_grow(app);
    update_episode(app, has_pressure);
    if (!has_pressure || excuse_pressure(app)) {
        return;
    }
    lua_gc(app->main, LUA_GCCOLLECT); /* The data may have belonged to the task that failed. */
    app->pressure.refusals = cannot_grow(app) ? app->pressure.refusals + 1 : 0;
    if (is_full(app) || app->pressure.refusals >= REFUSALS_MAX) {
        app_mark_exhausted(app, "it exhausted its memory (limits.script_memory_bytes)",
                           &app->pressure.refused_at);
    }
}

void memory_pressure_update(struct app *app)
{
    struct memory_pressure *p = &app->pressure;
    p->refuses_starts = false;
    if (app->host->manager == NULL) {
        return; /* Nothing would restart the app. */
    }
    if (app->state == APP_RUNNING && app->kind != SCRIPT_APP_EVAL) {
        check_exhaustion(app);
    }
    p->has_lost_task = app->memory.has_run_out = false;
    p->lacking_bytes = 0;
    /* An idle app would otherwise keep its garbage, and with it the warning. */
    if (p->is_high && host_now_us(app->host) >= p->step_us) {
        p->step_us = host_now_us(app->host) + STEP_US;
        lua_gc(app->main, LUA_GCSTEP, STEP_KIB);
    }
    p->is_high = exceeds(app, p->is_high ? HIGH_ENDS : HIGH_BEGINS);
}

void memory_pressure_check_health(const struct app *app, struct problems *out)
{
    if (app->pressure.is_high && !app->is_exhausted) {
        problems_add(out, PROBLEM_APP_MEMORY_LOW, app->name,
                     "app \"%s\" uses most of its %zu MiB of memory", app->name,
                     app->memory.limit_bytes >> 20);
    }
}
