/* Names an app that takes too much of its node, and fails an app whose tasks keep exhausting their
 * CPU limit. The limits themselves are enforced where the resources are acquired.
 *
 * An app is busy if, in a period of 10 s, it occupies the script thread for 5 s or makes 25,000 reads
 * and writes, or one of its commit hooks writes and is never idle, or a subscription or `follow`
 * triggers itself (lua/moonkeeper/util/feedback.lua). Any other loop cannot be distinguished from
 * useful work, and is not reported. */
#ifndef MK_SCRIPT_TASKS_OVERUSE_H
#define MK_SCRIPT_TASKS_OVERUSE_H

#include <stdbool.h>
#include <stdint.h>

#include "base/log.h"
#include "script/core/location.h"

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
    const char *resource;                             /* resource named in limit_warning */
    uint64_t limit;                                   /* of that resource */
    const char *excess;                               /* activity described in busy_warning */
    uint64_t period_end_us;                           /* end of the current period of 10 s */
    uint64_t thread_us, requests;                     /* used in that period */
    uint64_t kill_expiries_us[OVERUSE_KILLS_MAX - 1]; /* expiries of recent kills, oldest first */
};

/* Records that the app was refused a resource, at the line of the running task if there is one.
 * resource is a string literal that can follow the number, such as "processes". */
void overuse_on_limit(struct app *app, uint64_t limit, const char *resource);
/* Likewise, at a given line. */
void overuse_on_limit_at(struct app *app, uint64_t limit, const char *resource,
                         const struct task_location *at);
/* Like report_log(), for a line that the script itself logs. Drops the line if the app has reached
 * its limit. A later line reports the number of dropped ones. */
void overuse_log_line(struct app *app, enum log_level level, struct bytes message,
                      const struct log_field *fields, size_t fields_count);
/* Records that a task was killed for exceeding its CPU budget. May mark the app as exhausted. */
void overuse_on_kill(const struct task *task);

/* Counts a request to the node if it is a read or a write. A write is also passed to the on_write
 * callback of the enclosing hook call. */
void overuse_on_request(const struct task *task, const char *method);
/* Notes a write of a commit hook that has been writing without a rest since the given time. */
void overuse_on_hook_write(struct app *app, uint64_t since_us, const struct task_location *origin);
/* Reports, until the given time, that the function at origin triggers itself. */
void overuse_on_loop(const struct task *task, uint64_t until_us,
                     const struct task_location *origin);
/* Charges the time slice that has just ended, and the host's work to prepare it. */
void overuse_on_slice(const struct task *task);

void overuse_check_health(const struct app *app, struct problems *out);

#endif
