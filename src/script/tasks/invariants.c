#include "script/tasks/invariants.h"

#include "base/assert.h"
#include "script/tasks/failure.h"
#include "script/tasks/task.h"

/* A cancellation has nothing to interrupt in a releasing task, and therefore leaves no mark on it. */
static bool is_stopping(const struct task *task)
{
    return task->canceled != ERR_OK || task->state == TASK_RELEASING;
}

/* ---- the state of a task --------------------------------------------------------------------- */

/* A listed task is suspended where it can yield, unless its code has finished. */
static void check_suspension(const struct task *task)
{
    ASSERT(task->state != TASK_RUNNING);
    ASSERT(task->state != TASK_ENDED);
    if (task->state != TASK_RELEASING) {
        ASSERT(task->blocked == 0);
        ASSERT(!task->no_preempt);
        ASSERT(!task->raising);
        ASSERT(!task->closing);
    }
}

/* A task is queued exactly while it is ready, unless it is a root that its staged app holds back. */
static void check_readiness(const struct task *task)
{
    ASSERT((task->queue != NULL) == (task->state == TASK_READY && !task->held));
    if (task->held) {
        ASSERT(task->state == TASK_READY);
        ASSERT(task->app->phase == APP_STAGED);
        ASSERT(task->parent == NULL);
    }
}

/* Only a waiting task has an alarm, a request or a place in a wait queue, so no wakeup is stale. */
static void check_wait(const struct task *task)
{
    if (task->state != TASK_WAITING) {
        ASSERT(!deadline_is_set(&task->alarm));
        ASSERT(task->request_id == 0);
        ASSERT(task->wait_queue == NULL);
    }
    const struct task *joiner;
    TAILQ_FOREACH (joiner, &task->joiners, join_link) {
        ASSERT(joiner->wait_queue == &task->joiners);
    }
}

/* A task does not sleep through a kill, a cancellation or the end of the children that it awaits. */
static void check_wakeups(const struct task *task)
{
    if (task->state != TASK_WAITING) {
        return;
    }
    ASSERT(!task->kill_requested);
    if (task->ending.awaited == AWAITS_NOTHING) {
        ASSERT(!task_must_unwind(task));
    } else {
        ASSERT(ending_is_waiting(task));
    }
}

/* A task that is canceled, runs deferred functions or is releasing has a limited time left. */
static void check_time_limit(const struct task *task)
{
    if (task->state == TASK_RELEASING) {
        ASSERT(deadline_is_set(&task->kill_deadline));
    } else if (task->canceled != ERR_OK || task_is_in_deferred(task)) {
        ASSERT(deadline_is_set(&task->kill_deadline) || task->kill_requested);
    }
}

/* ---- the end of a task ----------------------------------------------------------------------- */

/* The role and the result decide which steps of ending.h a task takes, and what it awaits in them. */
static void check_phase(const struct task *task)
{
    const struct task_ending *ending = &task->ending;
    if (task->state == TASK_RELEASING) {
        return; /* It keeps the phase in which its code has finished or was killed. */
    }
    switch (ending->phase) {
    case TASK_IN_FUNCTION:
        ASSERT(ending->result == RESULT_OK);
        break;
    case TASK_AWAITING_WORK:
        ASSERT(task_has(task, TRAIT_AWAITS_WORK));
        ASSERT(ending->result == RESULT_OK);
        ASSERT(ending->awaited == AWAITS_WORK);
        break;
    case TASK_STOPPING_CHILDREN:
        ASSERT(ending->result != RESULT_OK || task->canceled != ERR_OK);
        ASSERT(ending->awaited == AWAITS_ALL);
        break;
    case TASK_IN_DEFERRED:
        break; /* Like the function, a deferred function can join children. */
    case TASK_STOPPING_REST:
        ASSERT(task_has(task, TRAIT_JOINS_ALL));
        ASSERT(ending->awaited == AWAITS_ALL);
        break;
    }
}

/* A returned error counts only in a role that stops on it, and only a raised one is delivered. */
static void check_result(const struct task *task)
{
    const struct task_ending *ending = &task->ending;
    if (ending->result == RESULT_RETURNED_ERROR) {
        ASSERT(task_has(task, TRAIT_STOPS_ON_RESULT));
        ASSERT(ending->tolerated == ERR_OK);
    }
    ASSERT(ending->tolerated == ERR_OK || failure_is_tolerated(ending->tolerated));
    ASSERT(!ending->is_error_delivered || ending->result == RESULT_RAISED);
}

/* The notice, the fault and the state of the caller all describe a cancellation. */
static void check_cancellation(const struct task *task)
{
    if (task->canceled == ERR_OK) {
        ASSERT(task->notice == NOTICE_PENDING);
        ASSERT(task->catches_count == 0);
    }
    if (!is_stopping(task)) {
        ASSERT(task->ending.fault == FAULT_NONE);
        ASSERT(task->ending.caller == CALLER_PRESENT);
    }
    if (task->notice == NOTICE_LATE) {
        ASSERT(task->ending.phase >= TASK_IN_DEFERRED);
    }
    if (task->ending.fault == FAULT_DESCENDANT) {
        ASSERT(task_has(task, TRAIT_OWNER) || task_has(task, TRAIT_SCOPE));
    }
}

/* The outcome is set when the code has finished, and agrees with the result and the cancellation. */
static void check_outcome(const struct task *task)
{
    if (task->state != TASK_RELEASING) {
        ASSERT(task->outcome == TASK_RETURNED);
        return;
    }
    if (task->ending.result == RESULT_RAISED) {
        ASSERT(task->outcome == TASK_FAILED || task->outcome == TASK_WAS_KILLED);
    }
    if (task->outcome == TASK_WAS_CANCELED) {
        ASSERT(task->canceled != ERR_OK);
    }
}

/* ---- parents and children -------------------------------------------------------------------- */

/* A child is younger than its parent, and shares its app, its user and its leader-only work. */
static void check_inheritance(const struct task *child)
{
    const struct task *parent = child->parent;
    ASSERT(parent->state != TASK_ENDED);
    ASSERT(!task_has(parent, TRAIT_ACTS_AS_APP));
    ASSERT(child->id > parent->id);
    ASSERT(child->app == parent->app);
    ASSERT(child->user == parent->user);
    ASSERT(child->lead == parent->lead);
}

/* A task that is canceled or stops its children spares only the blocks of its deferred functions. */
static void check_propagation(const struct task *child)
{
    const struct task *parent = child->parent;
    const enum task_phase phase = parent->ending.phase;
    if (parent->canceled != ERR_OK || phase == TASK_STOPPING_CHILDREN ||
        phase == TASK_STOPPING_REST) {
        ASSERT(is_stopping(child) || task_is_deferred_block(child));
    }
}

/* ---- the tasks of an app --------------------------------------------------------------------- */

/* The app's counters and the lists of children agree with its list of tasks. */
static void check_counts(const struct app *app)
{
    uint32_t tasks = 0, roots = 0, regular_roots = 0, children = 0, urgent = 0;
    const struct task *task, *child;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        tasks++;
        roots += task->parent == NULL;
        regular_roots += task->parent == NULL && !task->is_daemon;
        urgent += task->is_urgent;
        TAILQ_FOREACH (child, &task->children, sibling) {
            ASSERT(child->parent == task);
            children++;
        }
    }
    ASSERT(app->tasks_count == tasks);
    ASSERT(roots + children == tasks);
    ASSERT(app->regular_roots_count == regular_roots);
    ASSERT(app->schedule.urgent_count == urgent);
}

/* The scheduler returns to an app that has a ready, postponed or preempted task. */
static void check_schedule(const struct app *app)
{
    const struct app_schedule *s = &app->schedule;
    ASSERT(s->awaits_quantum || TAILQ_EMPTY(&s->ready));
    ASSERT(s->awaits_quantum || TAILQ_EMPTY(&s->users_ready));
    ASSERT(deadline_is_set(&s->rest) || TAILQ_EMPTY(&s->postponed));
    if (s->preempted != NULL) {
        ASSERT(s->preempted->queue == &s->ready || s->preempted->queue == &s->users_ready);
    }
}

/* Each pending request is charged to its app, and its task, if any, is waiting for it. */
static void check_requests(const struct app *app)
{
    const struct request_table *table = &app->host->requests;
    uint32_t counts[REQUEST_KINDS] = {0};
    size_t size_bytes = 0;
    for (uint32_t i = 0; i < table->count; i++) {
        const struct request_slot *slot = &table->slots[i];
        if (slot->app != app) {
            continue;
        }
        counts[slot->cost.kind]++;
        size_bytes += slot->cost.size_bytes;
        if (slot->task != NULL) {
            ASSERT(request_table_find(table, slot->task->request_id) == slot);
        } else {
            ASSERT(slot->cost.kind == REQUEST_FILE);
        }
    }
    for (enum request_kind kind = 0; kind < REQUEST_KINDS; kind++) {
        ASSERT(app->requests_counts[kind] == counts[kind]);
    }
    ASSERT(app->requests_bytes == size_bytes);
}

/* A socket does not outlive its owner, and is draining once the owner's code has finished. */
static void check_sockets(const struct app *app)
{
    uint32_t count = 0;
    const struct script_socket *s;
    LIST_FOREACH (s, &app->sockets, link) {
        count++;
        ASSERT(s->is_draining == deadline_is_set(&s->poll));
        if (s->owner != NULL) {
            ASSERT(s->owner->has_opened_socket);
            ASSERT(s->owner->state != TASK_ENDED);
            ASSERT(s->owner->state != TASK_RELEASING || s->is_draining);
        }
    }
    ASSERT(app->sockets_count == count);
}

void tasks_check_app(const struct app *app)
{
    const struct task *task;
    TAILQ_FOREACH (task, &app->tasks, app_link) {
        check_suspension(task);
        check_readiness(task);
        check_wait(task);
        check_wakeups(task);
        check_time_limit(task);
        check_phase(task);
        check_result(task);
        check_cancellation(task);
        check_outcome(task);
        if (task->parent != NULL) {
            check_inheritance(task);
            check_propagation(task);
        }
    }
    check_counts(app);
    check_schedule(app);
    check_requests(app);
    check_sockets(app);
}

/* ---- the tables of the host ------------------------------------------------------------------ */

/* A process is being killed as soon as the code of its owner or of its keeper has finished. */
static void check_process_owner(const struct process *p, const struct task *owner)
{
    if (owner != NULL) {
        ASSERT(owner->app == p->app);
        ASSERT(owner->state != TASK_ENDED);
        ASSERT(owner->state != TASK_RELEASING || p->release != 0);
    }
}

/* The deadlines form a heap, in which each of them knows its slot. */
static void check_deadlines(const struct deadlines *all)
{
    for (size_t slot = 1; slot <= all->count; slot++) {
        const struct deadline *d = all->heap[slot - 1];
        ASSERT(d->slot == slot);
        ASSERT(slot == 1 || all->heap[slot / 2 - 1]->at_us <= d->at_us);
    }
}

void tasks_check_host(const struct script_host *host)
{
    ASSERT(host->current == NULL);
    const struct process *p;
    LIST_FOREACH (p, &host->processes, link) {
        check_process_owner(p, p->owner);
        check_process_owner(p, p->keeper);
    }
    check_deadlines(&host->deadlines);
}
