#include "script/tasks/lead_tasks.h"

#include <stdio.h>

#include "script/hooks/hook.h"

void lead_check_lease(struct script_host *host)
{
    if (host->view.role == SCRIPT_LEADER &&
        host->view.lease_until_us <= host_now_us(host) + host->options.limits.lease_margin_us) {
        /* The main loop would fire the timer only after the task had run without a lease. */
        struct deadline *timer = &host->leadership.lease_timer;
        timer->fire(timer);
    }
}

/* ---- observation ----------------------------------------------------------------------------- */

enum { WORK_NAME_BYTES = 512 };

static const char *format_work(const struct hook *hook, char out[WORK_NAME_BYTES])
{
    snprintf(out, WORK_NAME_BYTES, "%s/%s", hook->app->name, hook->name);
    return out;
}

void lead_observe_start(const struct hook *hook)
{
    const struct script_observer *observer = &hook->app->host->options.observer;
    char work[WORK_NAME_BYTES];
    if (observer->run_started != NULL) {
        const bool is_holder = false; /* of a lock or a singleton */
        observer->run_started(observer->ctx, format_work(hook, work), is_holder, hook->lead.token);
    }
}

void lead_observe_request(const struct hook *hook, const struct script_request *request)
{
    const struct script_observer *observer = &hook->app->host->options.observer;
    char work[WORK_NAME_BYTES];
    if (observer->run_request != NULL) {
        observer->run_request(observer->ctx, format_work(hook, work), request);
    }
}

void lead_observe_slice(const struct task *task)
{
    const struct script_observer *observer = &task->app->host->options.observer;
    if (observer->leader_work != NULL) {
        observer->leader_work(observer->ctx, task->lead->lead.token);
    }
}
