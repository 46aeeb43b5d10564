#include "script/tasks/run_queue.h"

#include "base/min.h"
#include "script/tasks/task.h"

/* After BUSY_US_MAX of long bursts, an app rests for a fraction of their time; see run_queue.h. */
enum { BUSY_US_MAX = 100000, REST_DIVISOR = 10, REST_US_MAX = 100000 };

/* ---- queues ---------------------------------------------------------------------------------- */

static void request_quantum(struct app *app)
{
    if (!app->schedule.awaits_quantum) {
        app->schedule.awaits_quantum = true;
        TAILQ_INSERT_TAIL(&app->host->ready_apps, app, schedule.quantum_link);
    }
}

static void withdraw_quantum(struct app *app)
{
    if (app->schedule.awaits_quantum) {
        app->schedule.awaits_quantum = false;
        TAILQ_REMOVE(&app->host->ready_apps, app, schedule.quantum_link);
    }
}

static struct task_list *queue_of(const struct task *task)
{
    struct app_schedule *s = &task->app->schedule;
    return task->user != SHARE_EXEMPT ? &s->users_ready : &s->ready;
}

void run_queue_add(struct task *task)
{
    if (task->queue == NULL) {
        task->queue = queue_of(task);
        TAILQ_INSERT_TAIL(task->queue, task, run_link);
        request_quantum(task->app);
    }
}

void run_queue_remove(struct task *task)
{
    if (task->queue != NULL) {
        TAILQ_REMOVE(task->queue, task, run_link);
        task->queue = NULL;
    }
}

/* Returns the postponed tasks to the front of their queues, which preserves their order. */
static void on_rest_ended(struct deadline *d)
{
    struct app *app = (struct app *)((char *)d - offsetof(struct app, schedule.rest));
    struct task *task;
    while ((task = TAILQ_LAST(&app->schedule.postponed, task_list)) != NULL) {
        run_queue_remove(task);
        task->queue = queue_of(task);
        TAILQ_INSERT_HEAD(task->queue, task, run_link);
        request_quantum(app);
    }
}

void run_queue_init(struct app *app)
{
    struct app_schedule *s = &app->schedule;
    *s = (struct app_schedule){.rest.fire = on_rest_ended};
    TAILQ_INIT(&s->ready);
    TAILQ_INIT(&s->users_ready);
    TAILQ_INIT(&s->postponed);
}

void run_queue_close(struct app *app)
{
    withdraw_quantum(app);
    deadline_clear(&app->host->deadlines, &app->schedule.rest);
}

/* ---- quanta ---------------------------------------------------------------------------------- */

/* Times are host_now_us(), plus the simulated CPU time that the clock does not include yet. */
struct quantum {
    struct app *app;
    uint64_t now_us;
    uint64_t end_us;
};

static struct quantum begin_quantum(struct app *app)
{
    const uint64_t now_us = host_now_us(app->host) + app->host->spent_us;
    return (struct quantum){app, now_us, now_us + app->host->options.limits.slice_us};
}

/* Must be called between two tasks of a quantum, because it also updates the time. */
static bool is_over(struct quantum *quantum)
{
    quantum->now_us = host_now_us(quantum->app->host) + quantum->app->host->spent_us;
    return quantum->now_us >= quantum->end_us || quantum->app->schedule.preempted != NULL ||
           host_should_charge_cpu(quantum->app->host);
}

static bool has_ready_tasks(const struct app_schedule *s)
{
    return !TAILQ_EMPTY(&s->ready) || !TAILQ_EMPTY(&s->users_ready);
}

/* Returns the queue in which a ready task must wait for the end of a rest or for memory, or NULL if
 * it may run. A preempted task always may, because nothing else in its app can run until its burst
 * ends. */
static struct task_list *admit(struct task *task)
{
    struct app_schedule *s = &task->app->schedule;
    if (task == s->preempted) {
        return NULL;
    }
    if (deadline_is_set(&s->rest) && !task->is_urgent) {
        return &s->postponed;
    }
    return heap_claim_admit(task);
}

/* Dequeues a task, and runs it for one slice unless it must be postponed. May free the task. */
static void run_or_postpone(const struct quantum *quantum, struct task *task)
{
    struct script_host *host = quantum->app->host;
    run_queue_remove(task);
    task->queue = admit(task);
    if (task->queue != NULL) {
        TAILQ_INSERT_TAIL(task->queue, task, run_link);
        return;
    }
    task_run(task, quantum->now_us - host->spent_us); /* It expects the time of the clock. */
}

/* Runs the tasks in the queue `ready`, which must not be empty. Tasks that become ready meanwhile
 * wait for the next quantum, so that hooks and timers can start. */
static void run_own_tasks(struct app *app)
{
    struct task_list *queue = &app->schedule.ready;
    struct quantum quantum = begin_quantum(app);
    struct task *task, *last = TAILQ_LAST(queue, task_list);
    do {
        task = TAILQ_FIRST(queue);
        run_or_postpone(&quantum, task); /* Only the address of the task is used below. */
    } while (task != last && !TAILQ_EMPTY(queue) && !is_over(&quantum));
}

/* Moves all tasks of the user to the back of the queue, in their order. */
static void move_to_back(struct task_list *queue, share_id user)
{
    struct task_list moved = TAILQ_HEAD_INITIALIZER(moved);
    for (struct task *task = TAILQ_FIRST(queue), *next; task != NULL; task = next) {
        next = TAILQ_NEXT(task, run_link);
        if (task->user == user) {
            TAILQ_REMOVE(queue, task, run_link);
            TAILQ_INSERT_TAIL(&moved, task, run_link);
        }
    }
    TAILQ_CONCAT(queue, &moved, run_link);
}

/* Runs the tasks in the queue `users_ready`. If the time runs out, the user whose task ran last
 * moves to the back of the queue, so that the other users come first in the next quantum. */
static void run_users_tasks(struct app *app)
{
    enum { TASKS_MAX = 256 };
    struct task_list *queue = &app->schedule.users_ready;
    struct quantum quantum = begin_quantum(app);
    for (int i = 0; i < TASKS_MAX && !TAILQ_EMPTY(queue); i++) {
        const share_id user = TAILQ_FIRST(queue)->user;
        run_or_postpone(&quantum, TAILQ_FIRST(queue));
        if (is_over(&quantum)) {
            move_to_back(queue, user);
            return;
        }
    }
}

static void run_quantum(struct app *app)
{
    struct app_schedule *s = &app->schedule;
    /* A preempted burst continues first, and uses up the turn of its queue. If that queue could
     * then start another long burst, the other queue might never run. */
    const struct task_list *continued = s->preempted != NULL ? queue_of(s->preempted) : NULL;
    if (continued != NULL) {
        struct quantum quantum = begin_quantum(app);
        run_or_postpone(&quantum, s->preempted);
    }
    if (s->preempted == NULL && continued != &s->ready && !TAILQ_EMPTY(&s->ready)) {
        run_own_tasks(app);
    }
    if (s->preempted == NULL && continued != &s->users_ready && !TAILQ_EMPTY(&s->users_ready)) {
        run_users_tasks(app);
    }
    /* The app has kept its place until now, so it goes behind the apps that its tasks have woken. */
    withdraw_quantum(app);
    if (has_ready_tasks(s)) {
        request_quantum(app);
    }
}

void run_queue_run_round(struct script_host *host)
{
    /* An app that still has ready tasks goes to the back, so the list may never become empty. */
    struct app *app, *last = TAILQ_LAST(&host->ready_apps, app_list);
    while ((app = TAILQ_FIRST(&host->ready_apps)) != NULL) {
        run_quantum(app);
        if (app == last || host_should_charge_cpu(host)) {
            break;
        }
    }
}

/* ---- bursts ---------------------------------------------------------------------------------- */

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
    /* These are the two kinds of bursts that count toward a rest; see run_queue.h. */
    if (task->has_overrun ||
        (s->urgent_count > 0 && task->burst_us >= host->options.limits.slice_us)) {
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
    task->is_slow = task->has_overrun = false;
    if (s->preempted == task) {
        s->preempted = NULL;
        if (!task->is_urgent) {
            s->blocked_us += host_now_us(host) - s->preempted_at_us;
        }
    }
}

void run_queue_set_urgent(struct task *task, bool is_urgent)
{
    if (is_urgent && !task->is_urgent) {
        task->app->schedule.urgent_count++;
    } else if (!is_urgent && task->is_urgent) {
        task->app->schedule.urgent_count--;
    }
    task->is_urgent = is_urgent;
}
