/* Follows this node's leadership and its lease, and stops leader-only work when either ends. The
 * functions are declared in lead.h. */
#include "base/min.h"
#include "script/core/app.h"
#include "script/hooks/hook.h"
#include "script/hooks/states.h"
#include "script/lead/lead.h"
#include "script/lead/lead_accounting.h"
#include "script/tasks/app_state.h"
#include "script/tasks/lead_tasks.h"
#include "wire/writer.h"

/* ---- the lease ------------------------------------------------------------------------------- */

/* Returns how long before the expiry of the lease its tasks are killed. */
static uint64_t margin_us(const struct script_host *host)
{
    return host->options.limits.lease_margin_us;
}

/* Returns how long before the expiry of the lease its tasks are canceled. */
static uint64_t notice_us(const struct script_host *host)
{
    return 2 * margin_us(host);
}

static bool is_lease_valid_at(const struct script_view *view, uint64_t time_us)
{
    return view->lease_until_us > time_us;
}

static const char reason_lease_expired[] = "the lease was not renewed";
static const char reason_not_leader[] = "this node is no longer the leader";
static const char reason_transfer[] = "leadership transfer in progress";

const char *lead_stop_reason(struct script_host *host, uint64_t token)
{
    const char *reason = lead_loss_reason(host, token);
    return reason == NULL && host->leadership.ended_token == token ? reason_transfer : reason;
}

const char *lead_loss_reason(struct script_host *host, uint64_t token)
{
    struct script_view view;
    inbox_view(&host->inbox, &view);
    if (token == 0 || view.token != token || view.role != SCRIPT_LEADER) {
        return reason_not_leader;
    }
    return is_lease_valid_at(&view, host_now_us(host) + margin_us(host)) ? NULL
                                                                         : reason_lease_expired;
}

bool lead_is_lost(struct script_host *host, uint64_t token)
{
    struct script_view view;
    inbox_view(&host->inbox, &view);
    return view.token != token || !is_lease_valid_at(&view, host_now_us(host) + notice_us(host));
}

bool lead_is_valid(struct script_host *host, uint64_t token)
{
    return lead_stop_reason(host, token) == NULL;
}

uint64_t lead_remaining_us(struct script_host *host, uint64_t token)
{
    if (!lead_is_valid(host, token)) {
        return 0;
    }
    struct script_view view;
    inbox_view(&host->inbox, &view);
    uint64_t end_us = view.lease_until_us - margin_us(host);
    uint64_t now_us = host_now_us(host);
    return end_us > now_us ? end_us - now_us : 0;
}

/* ---- stopping work --------------------------------------------------------------------------- */

enum stop_kind {
    STOP_PLANNED,    /* The lease is still being renewed, so the work gets its full grace period. */
    STOP_LEASE_LOST, /* The rest of the lease limits the grace period. */
};

/* Returns the kill deadline for a task canceled now. */
static uint64_t kill_deadline_us(const struct script_host *host, const struct hook *hook,
                                 enum stop_kind kind)
{
    uint64_t now_us = host_now_us(host);
    const uint64_t grace_end_us = now_us + hook->lead.grace_us;
    if (kind == STOP_PLANNED) {
        return grace_end_us;
    }
    if (!is_lease_valid_at(&host->view, now_us + margin_us(host))) {
        return now_us;
    }
    return min_u64(host->view.lease_until_us - margin_us(host), grace_end_us);
}

void lead_stop(struct hook *hook, const char *reason)
{
    struct script_host *host = hook->app->host;
    deadline_clear(&host->deadlines, &hook->lead.start);
    lead_note_end_of_tenure(hook); /* The function may have returned earlier. */
    struct task *task;
    TAILQ_FOREACH (task, &hook->app->tasks, app_link) {
        if (task->lead == hook && task->parent == NULL) {
            task_cancel(task, ERR_NOT_LEADER, reason, kill_deadline_us(host, hook, STOP_PLANNED));
        }
    }
}

/* Cancels all leader-only work, and its scheduled starts. */
static void cancel_all(struct script_host *host, const char *reason, enum stop_kind kind)
{
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_LEAD) {
            deadline_clear(&host->deadlines, &hook->lead.start);
        }
    }
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        struct task *task;
        TAILQ_FOREACH (task, &app->tasks, app_link) {
            if (task->lead == NULL) {
                continue;
            }
            if (kind == STOP_LEASE_LOST) {
                task->lease_lost = true;
            }
            if (task->parent == NULL) {
                task_cancel(task, ERR_NOT_LEADER, reason, kill_deadline_us(host, task->lead, kind));
            }
        }
    }
}

/* ---- leadership changes ---------------------------------------------------------------------- */

static void observe_leadership(const struct script_host *host, bool is_held)
{
    const struct script_observer *observer = &host->options.observer;
    if (observer->lease != NULL) {
        observer->lease(observer->ctx, "leadership", is_held);
    }
}

static void on_leadership_lost(struct script_host *host, const char *reason, enum stop_kind kind)
{
    observe_leadership(host, false);
    host->leadership.active = false;
    cancel_all(host, reason, kind);
}

static void on_leadership_gained(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    observe_leadership(host, true);
    if (l->token != host->view.token) { /* The new token fences all earlier tenures. */
        l->has_unreported_end = false;
        l->report_id = 0;
        l->since_us = host_now_us(host);
    }
    l->active = true;
    l->is_hurried = false;
    l->term = host->view.term;
    l->token = host->view.token;
    struct hook *hook;
    TAILQ_FOREACH (hook, &host->hooks, link) {
        if (hook->kind == HOOK_LEAD) {
            lead_schedule(hook);
        }
    }
}

/* Schedules the next lease check for the time at which the work must be canceled. Once that time
 * has passed, a leader checks periodically. */
static void arm_lease_timer(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    const struct script_view *view = &host->view;
    if (view->role != SCRIPT_LEADER) {
        deadline_clear(&host->deadlines, &l->lease_timer);
        return;
    }
    uint64_t now_us = host_now_us(host);
    uint64_t check_us = now_us + margin_us(host);
    if (is_lease_valid_at(view, now_us + notice_us(host))) {
        check_us = view->lease_until_us - notice_us(host);
    }
    deadline_set(&host->deadlines, &l->lease_timer, check_us);
}

/* Examines tasks instead of hooks, because the tenure of a removed hook may still be stopping. */
static bool has_uninterruptible_work(const struct script_host *host)
{
    const struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        const struct task *task;
        TAILQ_FOREACH (task, &app->tasks, app_link) {
            if (task->lead != NULL && !task->lead->lead.is_interruptible) {
                return true;
            }
        }
    }
    return false;
}

/* Logs that the lease has run out, and emits the event that the event history records. */
static void report_lapse(struct script_host *host)
{
    log_info(host->options.log, "stopping leader-only tasks: lease was not renewed in time",
             log_u64("term", host->leadership.term));
    if (!has_uninterruptible_work(host)) {
        return;
    }
    struct buffer fields = {0};
    write_map(&fields, 1);
    write_text(&fields, "expired_ms");
    write_u64(&fields, host->leadership.lease_until_us / 1000);
    hooks_emit(host, "moonkeeper.leader_lapse", buffer_bytes(&fields));
    buffer_close(&fields);
}

/* Ends what belongs to an earlier token: a transfer, and the gauges that leader-only work has
 * opened. */
static void note_token(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    const struct script_view *view = &host->view;
    if (l->ended_token != 0 && view->token != 0 && view->token != l->ended_token) {
        l->ended_token = 0;
    }
    if (view->token != l->view_token) {
        l->view_token = view->token;
        metrics_end_holder(host, METRIC_LEADER);
    }
}

void lead_update(struct script_host *host)
{
    struct leadership *l = &host->leadership;
    const struct script_view *view = &host->view;
    note_token(host);
    bool is_leader = view->role == SCRIPT_LEADER && view->leader_ready && view->token != 0;
    uint64_t needed_us = host_now_us(host) + notice_us(host);
    bool leased = is_lease_valid_at(view, needed_us);
    bool may_work = is_leader && leased && view->token != l->ended_token;
    if (l->active && (!may_work || view->token != l->token)) {
        /* The last valid lease shows whether this is a lapse. The view cannot, because after a long
         * pause the node may already be a follower, whose view has no lease. */
        if (l->lease_until_us <= needed_us && l->tasks > 0) {
            report_lapse(host);
        }
        const char *reason = is_leader && !leased ? reason_lease_expired : reason_not_leader;
        on_leadership_lost(host, reason, STOP_LEASE_LOST);
    }
    if (leased) {
        l->lease_until_us = view->lease_until_us;
    }
    /* Work that is stopping for a transfer has its full grace period only while the lease lasts. */
    if (!l->active && l->tasks > 0 && !leased) {
        cancel_all(host, reason_lease_expired, STOP_LEASE_LOST);
    }
    if (!l->active && may_work && !host_is_shutting_down(host)) {
        on_leadership_gained(host);
    }
    states_wake_delayed(host);
    arm_lease_timer(host);
}

static void on_lease_timer(struct deadline *d)
{
    struct leadership *l =
        (struct leadership *)((char *)d - offsetof(struct leadership, lease_timer));
    struct script_host *host =
        (struct script_host *)((char *)l - offsetof(struct script_host, leadership));
    inbox_view(&host->inbox, &host->view);
    lead_update(host);
}

void lead_init(struct script_host *host)
{
    host->leadership.lease_timer.fire = on_lease_timer;
    host->leadership.on_task_start = lead_attach_task;
    host->leadership.on_task_end = lead_detach_task;
}

/* ---- transfers ------------------------------------------------------------------------------- */

void lead_end_work(struct script_host *host, const char *reason)
{
    struct leadership *l = &host->leadership;
    l->ended_token = host->view.token;
    l->idle_wanted = true;
    if (l->active) {
        on_leadership_lost(host, reason != NULL ? reason : reason_transfer, STOP_PLANNED);
    }
    lead_notify_if_idle(host);
}

void lead_hurry_work(struct script_host *host)
{
    uint64_t end_us = host_now_us(host) + SCRIPT_URGENT_GRACE_US;
    struct app *app;
    TAILQ_FOREACH (app, &host->apps, link) {
        struct task *task;
        TAILQ_FOREACH (task, &app->tasks, app_link) {
            /* Work that is denied its grace period is not to blame for being killed. */
            if (task->lead != NULL && task->lead->lead.grace_us > SCRIPT_URGENT_GRACE_US) {
                task->lease_lost = true;
                task_set_kill_deadline(task, end_us, "killed: the leader is unhealthy");
            }
        }
    }
    host->leadership.is_hurried = true;
    lead_notify_if_idle(host);
}

void lead_resume_work(struct script_host *host)
{
    host->leadership.ended_token = 0;
    host->leadership.idle_wanted = false;
    lead_update(host);
}
