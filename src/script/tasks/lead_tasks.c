#include "script/tasks/lead_tasks.h"

#include <stdio.h>

#include "script/hooks/hook.h"
#include "wire/fence.h"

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

void lead_observe_start(const struct hook *hook)
{
    const struct script_observer *observer = &hook->app->host->options.observer;
    if (observer->run_started == NULL) {
        return;
    }
    char work[WORK_NAME_BYTES], key[FENCE_TENURE_KEY_BYTES];
    snprintf(work, sizeof work, "%s/%s", hook->app->name, hook->name);
    const struct script_run run = {.work = work,
                                   .limit = 1,
                                   .key = fence_tenure_format(hook->lead.tenure, key),
                                   .token = hook->lead.tenure_token};
    observer->run_started(observer->ctx, &run);
}

void lead_observe_request(const struct hook *hook, const struct script_request *request)
{
    const struct script_observer *observer = &hook->app->host->options.observer;
    if (observer->run_request != NULL) {
        observer->run_request(observer->ctx, hook->lead.token, request);
    }
}

void lead_observe_slice(const struct task *task)
{
    const struct script_observer *observer = &task->app->host->options.observer;
    if (observer->leader_work != NULL) {
        observer->leader_work(observer->ctx, task->lead->lead.token);
    }
}
