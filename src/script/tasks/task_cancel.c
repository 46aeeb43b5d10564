/* Cancellation of tasks, and the deadlines at which they are killed. */
#include <stdio.h>

#include "base/assert.h"
#include "base/min.h"
#include "base/text.h"
#include "script/tasks/failure.h"
#include "script/tasks/lead_tasks.h"
#include "script/tasks/preempt.h"
#include "script/tasks/task.h"

enum { PAUSE_CHECK_US = 250000 };

static const struct task_limit unwind_limit = {LIMIT_UNWIND,
                                               "killed: did not exit in time after cancellation"};
static const struct task_limit deferred_limit = {LIMIT_DEFERRED,
                                                 "killed: deferred functions timed out"};
static const struct task_limit grace_limit = {LIMIT_IMPOSED,
                                              "killed: the grace period of its lease has ended"};

static uint64_t longest_grace_us(const struct task *task)
{
    uint64_t grace_us = task->grace_us;
    const struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        grace_us = max_u64(grace_us, longest_grace_us(child));
    }
    return grace_us;
}

uint64_t task_unwind_deadline(const struct task *task)
{
    enum { GRACE_MARGIN_US = 1000000 };
    return host_now_us(task->app->host) +
           max_u64(TASK_UNWIND_US, longest_grace_us(task) + GRACE_MARGIN_US);
}

void task_notify_exit(struct task *task)
{
    struct app *app = task->app;
    if (task->exit_watched && !task->exit_queued) {
        task->exit_queued = true;
        TAILQ_INSERT_TAIL(&app->exited_tasks, task, exit_link);
        if (app->exit_waiter != NULL) {
            task_wake(app->exit_waiter, WAKE_CALL);
        }
    }
}

/* Leader-only work gets no check; see task_check_pause(). */
static void schedule_pause_check(struct task *task)
{
    struct script_host *host = task->app->host;
    const uint64_t at_us = host_now_us(host) + PAUSE_CHECK_US;
    if (task->lead == NULL) {
        deadline_set(&host->deadlines, &task->pause_check, at_us);
    }
}

/* Sets the kill deadline, unless the task has an earlier one or its code has finished. */
static void set_limit(struct task *task, uint64_t at_us, struct task_limit limit)
{
    struct deadline *d = &task->kill_deadline;
    if (task->state >= TASK_RELEASING || (deadline_is_set(d) && d->at_us <= at_us)) {
        return;
    }
    task->limit = limit;
    deadline_set(&task->app->host->deadlines, d, at_us);
    schedule_pause_check(task);
}

static void set_tree_kill_deadline(struct task *task, uint64_t end_us)
{
    set_limit(task, end_us, unwind_limit);
    struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        set_tree_kill_deadline(child, end_us);
    }
}

/* Records the first cancellation of a task whose code has not finished, and interrupts its wait. */
static void mark_canceled(struct task *task, enum err cause, const char *reason)
{
    task->canceled = cause;
    if (task_is_in_deferred(task)) {
        task->notice = NOTICE_LATE; /* settle_outcome() decides whether work has been dropped. */
    } else {
        task->notice = NOTICE_PENDING;
        ending_drop_work(task);
    }
    task->canceled_us = host_now_us(task->app->host);
    text_copy(task->cancel_reason, sizeof task->cancel_reason, reason != NULL ? reason : "");
    task_notify_exit(task);
    heap_claim_release(task); /* Waiting for other claims could use up the time to unwind. */
    if (!task_is_in_deferred(task) && !ending_is_waiting(task)) {
        task_wake(task, WAKE_CANCEL);
    }
}

void task_cancel(struct task *task, enum err cause, const char *reason, uint64_t end_us)
{
    ASSERT(cause != ERR_OK);
    if (task->state == TASK_ENDED) {
        return;
    }
    failure_on_cancel(task);
    set_limit(task, end_us, unwind_limit);
    if (task->canceled == ERR_OK && task->state != TASK_RELEASING) {
        mark_canceled(task, cause, reason);
    }
    struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        if (task_is_deferred_block(child)) {
            set_tree_kill_deadline(child, end_us);
        } else {
            task_cancel(child, cause, reason, end_us);
        }
    }
}

void task_kill(struct task *task, const char *reason)
{
    if (task->state == TASK_ENDED) {
        return;
    }
    struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        task_kill(child, reason);
    }
    if (task->state == TASK_RELEASING) {
        return;
    }
    if (!task->kill_requested) {
        task->kill_requested = true;
        text_copy(task->kill_reason, sizeof task->kill_reason, reason);
    }
    /* task_run() carries out the kill. A running task is killed by the preemption hook, or at
     * its next wait. */
    if (task->state != TASK_RUNNING) {
        task_clear_wait(task);
        heap_claim_release(task);
        task_make_ready(task);
    }
}

/* Kills `victim`, which is the task or an ancestor, unless the task is already being killed. */
static void kill_for_lost_lease(struct task *task, struct task *victim)
{
    task->lease_lost = true;
    if (!task->kill_requested) {
        task_kill(victim, grace_limit.reason);
    }
}

void task_enforce_expiry(struct task *task)
{
    struct script_host *host = task->app->host;
    for (struct task *holder = task; holder != NULL; holder = holder->parent) {
        if (holder->expires_us == 0 || host_now_us(host) < holder->expires_us) {
            continue;
        }
        if (holder->cancels_at_expiry) {
            holder->expires_us = 0; /* The cleanup that follows may compute for longer. */
            task_cancel(holder, ERR_CANCELED, "the lease was lost", task_unwind_deadline(holder));
            const bool is_computing = preempt_used_us(task) >= host->options.limits.slice_us;
            if (is_computing) {
                kill_for_lost_lease(task, task);
            }
        } else {
            kill_for_lost_lease(task, holder);
        }
    }
}

void task_check_pause(struct task *task)
{
    struct script_host *host = task->app->host;
    struct deadline *d = &task->kill_deadline;
    if (!deadline_is_set(d)) {
        return;
    }
    const uint64_t late_us = host_now_us(host) - task->pause_check.at_us;
    if (late_us > PAUSE_CHECK_US) {
        deadline_set(&host->deadlines, d, d->at_us + late_us);
    }
    schedule_pause_check(task);
}

static bool is_due(const struct task *task, const struct deadline *d)
{
    return deadline_is_set(d) && d->at_us <= host_now_us(task->app->host);
}

void task_enforce_deadlines(struct task *task)
{
    struct script_host *host = task->app->host;
    if (task->lead != NULL) {
        lead_check_lease(host);
    }
    task_enforce_expiry(task);
    if (is_due(task, &task->pause_check)) {
        task_check_pause(task);
    }
    if (is_due(task, &task->kill_deadline)) {
        task_kill_overdue(task);
    }
}

void task_set_kill_deadline(struct task *task, uint64_t at_us, const char *reason)
{
    set_limit(task, at_us, (struct task_limit){LIMIT_IMPOSED, reason});
}

void task_set_deferred_limit(struct task *task)
{
    set_limit(task, task_unwind_deadline(task), deferred_limit);
}

void task_clear_deferred_limit(struct task *task)
{
    if (task->limit.kind == LIMIT_DEFERRED) {
        deadline_clear(&task->app->host->deadlines, &task->kill_deadline);
    }
}

/* Returns the time by which the kill deadline may be extended. A task that is still waiting for its
 * children needs the time in which they are killed. Any other gets back the time that they have
 * cost it. */
static uint64_t get_extension_us(const struct task *task)
{
    return task->ending.awaited != AWAITS_NOTHING ? PROCESS_KILL_TIMEOUT_US : task->delay_us;
}

/* Keeps slow children from costing a task its deferred functions. If the task is still waiting,
 * the same rule is applied to each child, so that only the tasks that hold up the others are
 * killed. Returns false if the task itself must be killed. */
static bool extend_deadline(struct task *task, uint64_t from_us, struct task_limit limit)
{
    struct script_host *host = task->app->host;
    bool is_leadership_over =
        task->lead != NULL && (task->lease_lost || host->leadership.is_hurried);
    uint64_t extension_us = get_extension_us(task);
    if (task->overdue || task->state >= TASK_RELEASING || is_leadership_over || extension_us == 0) {
        return false;
    }
    task->overdue = true;
    task->limit = limit;
    deadline_set(&host->deadlines, &task->kill_deadline, from_us + extension_us);
    if (task->ending.awaited != AWAITS_NOTHING) {
        struct task *child;
        TAILQ_FOREACH (child, &task->children, sibling) {
            /* The child usually has the same deadline, which may have been handled first. A later
             * one must not let it use up the extension of its parent. */
            if (!child->overdue && !extend_deadline(child, host_now_us(host), limit)) {
                task_kill(child, limit.reason);
            }
        }
    }
    return true;
}

static void mark_lease_lost(struct task *task)
{
    task->lease_lost = true;
    struct task *child;
    TAILQ_FOREACH (child, &task->children, sibling) {
        mark_lease_lost(child);
    }
}

uint64_t task_extend_for_deferred(struct task *task)
{
    const uint64_t from_us = max_u64(host_now_us(task->app->host), task->kill_deadline.at_us);
    if (!extend_deadline(task, from_us, grace_limit)) {
        return 0;
    }
    mark_lease_lost(task);
    return get_extension_us(task);
}

void task_kill_overdue(struct task *task)
{
    if (extend_deadline(task, host_now_us(task->app->host), task->limit)) {
        return;
    }
    char reason[2 * TASK_WHERE_MAX];
    /* A late cancellation is not the cause if the deferred functions have used up their own time. */
    const bool is_due_to_cancel = task->notice != NOTICE_LATE || task->limit.kind == LIMIT_UNWIND;
    const bool has_reason = is_due_to_cancel && task->cancel_reason[0] != 0;
    snprintf(reason, sizeof reason, "%s%s%s", task->limit.reason, has_reason ? ": " : "",
             has_reason ? task->cancel_reason : "");
    task_kill(task, reason);
}
