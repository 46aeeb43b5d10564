/* Names an app that takes too much of its node, and fails one whose tasks keep exhausting their CPU
 * limit. The limits themselves are enforced where the resources are acquired.
 *
 * An app is busy while it computes, has tasks that are ready, or waits for the node to perform a
 * write or a read, except in an urgent task. One that is busy for two thirds of the time probably has
 * a loop without a pause. */
#ifndef MK_SCRIPT_APPS_OVERUSE_H
#define MK_SCRIPT_APPS_OVERUSE_H

#include <stdbool.h>
#include <stdint.h>

#include "script/tasks/location.h"

struct app;
struct problems;
struct task;

/* An app fails when this many of its tasks have been killed within a minute. */
enum { OVERUSE_KILLS_MAX = 3 };

/* A warning that is shown for some time. */
struct overuse_warning {
    uint64_t until_us;
    struct task_location at;
};

/* All zero for a new app. */
struct overuse {
    struct overuse_warning limit_warning, busy_warning;
    const char *resource; /* of limit_warning */
    uint64_t limit;
    uint64_t busy_us; /* since the app started */
    uint64_t window_start_us,
        window_busy_us;     /* start of the current measurement, and busy_us then */
    uint64_t busy_until_us; /* end of the last slice */
    bool had_ready_tasks;   /* at that time */
    uint64_t kill_expiries_us[OVERUSE_KILLS_MAX - 1]; /* of the latest kills, oldest first */
};

/* Records that the app was refused a resource, at the line of the running task if there is one.
 * resource is a string literal that can follow the number, such as "processes". */
void overuse_on_limit(struct app *app, uint64_t limit, const char *resource);
/* Likewise, at a given line. */
void overuse_on_limit_at(struct app *app, uint64_t limit, const char *resource,
                         const struct task_location *at);
/* Records that a task was killed for exceeding its CPU budget. May mark the app as exhausted. */
void overuse_on_kill(const struct task *task);

/* Call these before and after each time slice. */
void overuse_begin_slice(const struct task *task, uint64_t now_us);
void overuse_end_slice(struct app *app, uint64_t now_us, bool has_ready_tasks);

void overuse_check_health(const struct app *app, struct problems *out);

#endif
