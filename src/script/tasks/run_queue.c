#include "script/tasks/run_queue.h"

#include "base/min.h"
#include "script/tasks/task.h"

enum { BUSY_US_MAX = 100000, REST_DIVISOR = 10, REST_US_MAX = 100000 };

/* A preempted task blocks its whole app, so it does not wait behind the tasks of other users. */
static struct task_list *host_queue_of(const struct task *task)
{
    struct script_host *host = task->app->host;
    bool is_limited = task->user != SHARE_EXEMPT && task != task->app->schedule.preempted;
    return is_limited ? &host->users_ready : &host->ready;
}

void run_queue_add(struct task *task)
{
    if (task->queue == NULL) {
        task->queue = host_queue_of(task);
        TAILQ_INSERT_TAIL(task->queue, task, run_link);
    }
}

void run_queue_remove(struct task *task)
{
    if (task->queue != NULL) {
        TAILQ_REMOVE(task->queue, task, run_link);
        task->queue = NULL;
    }
}

bool run_queue_admit(struct task *task)
{
    struct app_schedule *s = &task->app->schedule;
    bool may_run =
        s->preempted != NULL ? task == s->preempted : task->is_urgent || !deadline_is_set(&s->rest);
    run_queue_remove(task);
    if (!may_run) {
        task->queue = &s->postponed;
    } else if (task != s->preempted) {
        task->queue = heap_claim_admit(task);
    }
    if (task->queue != NULL) {
        TAILQ_INSERT_TAIL(task->queue, task, run_link);
    }
    return task->queue == NULL;
}

/* Returns the postponed tasks to the front of the host's queues, which preserves their order. */
static void resume_postponed(struct app_schedule *s)
{
    struct task *task;
    while ((task = TAILQ_LAST(&s->postponed, task_list)) != NULL) {
        run_queue_remove(task);
        task->queue = host_queue_of(task);
        TAILQ_INSERT_HEAD(task->queue, task, run_link);
    }
}

static void on_rest_ended(struct deadline *d)
{
    resume_postponed((struct app_schedule *)((char *)d - offsetof(struct app_schedule, rest)));
}

void run_queue_init(struct app_schedule *schedule)
{
    *schedule = (struct app_schedule){.rest.fire = on_rest_ended};
    TAILQ_INIT(&schedule->postponed);
}

void run_queue_preempt(struct task *task)
{
    struct app_schedule *s = &task->app->schedule;
    if (s->preempted == NULL) {
        s->preempted = task;
        s->preempted_at_us = host_now_us(task->app->host);
    }
    task_make_ready(task);
}

void run_queue_end_burst(struct task *task)
{
    struct script_host *host = task->app->host;
    struct app_schedule *s = &task->app->schedule;
    if (s->urgent_count > 0 && task->burst_us >= host->options.limits.slice_us) {
        s->busy_us += task->burst_us;
    }
    if (s->busy_us >= BUSY_US_MAX) {
        /* spent_us is the simulated CPU time that the clock does not include yet. */
        uint64_t now_us = host_now_us(host) + host->spent_us;
        deadline_set(&host->deadlines, &s->rest,
                     now_us + min_u64(s->busy_us / REST_DIVISOR, REST_US_MAX));
        s->busy_us = 0;
    }
    task->burst_us = task->exempt_us = 0;
    task->is_slow = false;
    if (s->preempted == task) {
        s->preempted = NULL;
        s->blocked_us += task->is_urgent ? 0 : host_now_us(host) - s->preempted_at_us;
        resume_postponed(s);
    }
}

void run_queue_set_urgent(struct task *task, bool is_urgent)
{
    task->app->schedule.urgent_count -= task->is_urgent;
    task->app->schedule.urgent_count += is_urgent;
    task->is_urgent = is_urgent;
}
