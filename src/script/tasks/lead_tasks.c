#include "script/tasks/lead_tasks.h"

#include <stdio.h>

#include "base/assert.h"
#include "script/hooks/hook.h"
#include "script/tasks/request.h"
#include "wire/writer.h"

void lead_check_lease(struct script_host *host)
{
    if (host->view.role == SCRIPT_LEADER &&
        host->view.lease_until_us <= host_now_us(host) + host->options.limits.lease_margin_us) {
        /* The main loop would fire the timer only after the task had run without a lease. */
        struct deadline *timer = &host->leadership.lease_timer;
        timer->fire(timer);
    }
}

/* ---- task accounting ------------------------------------------------------------------------- */

void lead_note_end_of_tenure(const struct hook *hook)
{
    struct leadership *l = &hook->app->host->leadership;
    l->has_unreported_end |= hook->lead.token == l->token;
}

void lead_notify_if_idle(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    if (l->idle_wanted && l->tasks == 0 && (l->cleaners == 0 || l->is_hurried)) {
        l->idle_wanted = false;
        struct buffer params = {0};
        write_array(&params, 0);
        request_send(host, "leader_idle", &params);
    }
}

static void on_work_ended(struct script_host *host)
{
    atomic_store(&host->leader_work, host->leadership.tasks > 0 || host->leadership.cleaners > 0);
    lead_notify_if_idle(host);
}

static void wake_cleaner(const struct hook *hook)
{
    struct task *task;
    TAILQ_FOREACH (task, &hook->app->tasks, app_link) {
        if (task->cleaner.scope == hook->lead.scope) {
            task_wake(task, WAKE_CALL);
        }
    }
}

void lead_attach_task(struct task *task, struct hook *hook)
{
    task->lead = hook;
    if (hook != NULL) {
        hook->lead.tasks++;
        struct script_host *host = task->app->host;
        host->leadership.tasks++;
        atomic_store(&host->leader_work, true);
    }
}

void lead_abandon_cleaner(struct task *task)
{
    if (task->cleaner.is_awaited) {
        task->cleaner.is_awaited = false;
        task->app->host->leadership.cleaners--;
        on_work_ended(task->app->host);
    }
}

void lead_detach_task(struct task *task)
{
    struct script_host *host = task->app->host;
    lead_abandon_cleaner(task);
    if (task->lead == NULL) {
        return;
    }
    ASSERT(host->leadership.tasks > 0);
    ASSERT(task->lead->lead.tasks > 0);
    if (--task->lead->lead.tasks == 0) {
        lead_note_end_of_tenure(task->lead);
        wake_cleaner(task->lead);
        hook_wake(task->lead);
    }
    task->lead = NULL;
    host->leadership.tasks--;
    on_work_ended(host);
}

bool script_host_has_leader_work(const struct script_host *host)
{
    return atomic_load(&host->leader_work);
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
        observer->run_started(observer->ctx, format_work(hook, work), false, hook->lead.token);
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
