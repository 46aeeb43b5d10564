#include "script/lead/lead_accounting.h"

#include "base/assert.h"
#include "script/hooks/hook.h"
#include "script/tasks/request.h"
#include "wire/writer.h"

void lead_note_end_of_tenure(const struct hook *hook)
{
    struct leadership *l = &hook->app->host->leadership;
    /* The current token already fences the writes of a tenure with an older one. */
    if (hook->lead.token == l->token) {
        l->has_unreported_end = true;
    }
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

void lead_attach_task(struct task *task)
{
    struct script_host *host = task->app->host;
    task->lead->lead.tasks++;
    host->leadership.tasks++;
    atomic_store(&host->leader_work, true);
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
        /* lead_update() has ended the leader's gauges when the token changed, but the work may have
         * opened another one while it was unwinding. */
        if (task->lead->lead.token != host->view.token) {
            metrics_end_holder(host, METRIC_LEADER);
        }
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
