#include "script/tasks/heap_claims.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "script/tasks/task.h"

/* A user's share is the app's memory limit divided by this number. */
enum { HEAP_DIVISOR = 16 };

/* Exists while the user has a claim. */
struct heap_user {
    share_id id;
    size_t bytes;             /* sum of the claims */
    struct task_list holders; /* oldest claim first */
    struct task_list waiting; /* holders that are ready, but may not run */
    struct task *finisher;    /* the holder that runs while the others wait, or NULL */
    LIST_ENTRY(heap_user) link;
};

static struct heap_user *find_or_add_user(struct app *app, share_id id)
{
    struct heap_user *user;
    LIST_FOREACH (user, &app->heap_users, link) {
        if (user->id == id) {
            return user;
        }
    }
    user = NEW(struct heap_user);
    user->id = id;
    TAILQ_INIT(&user->holders);
    TAILQ_INIT(&user->waiting);
    LIST_INSERT_HEAD(&app->heap_users, user, link);
    return user;
}

void heap_claim_acquire(struct task *task)
{
    if (task->heap.user == NULL) {
        task->heap.user = find_or_add_user(task->app, task->user);
        TAILQ_INSERT_TAIL(&task->heap.user->holders, task, heap.link);
    }
}

void heap_claim_charge(struct task *task, size_t bytes)
{
    if (task->heap.user != NULL) {
        task->heap.bytes += bytes;
        task->heap.user->bytes += bytes;
    }
}

/* Returns the waiting task with the oldest claim, or NULL. */
static struct task *find_oldest_waiter(struct heap_user *user)
{
    if (TAILQ_EMPTY(&user->waiting)) {
        return NULL;
    }
    struct task *holder;
    TAILQ_FOREACH (holder, &user->holders, heap.link) {
        if (holder->queue == &user->waiting) {
            return holder;
        }
    }
    return NULL;
}

void heap_claim_release(struct task *task)
{
    struct heap_user *user = task->heap.user;
    if (user == NULL) {
        return;
    }
    TAILQ_REMOVE(&user->holders, task, heap.link);
    user->bytes -= task->heap.bytes;
    task->heap = (struct heap_claim){0};
    if (user->finisher == task) {
        /* The oldest holder of all would be a bad choice. If it is not ready, its pending read may
         * be waiting for memory that only the waiters can free. */
        user->finisher = find_oldest_waiter(user);
    }
    /* The scheduler passes each of them to heap_claim_admit() again. */
    struct task *waiter;
    while ((waiter = TAILQ_FIRST(&user->waiting)) != NULL) {
        run_queue_remove(waiter);
        run_queue_add(waiter);
    }
    if (TAILQ_EMPTY(&user->holders)) {
        LIST_REMOVE(user, link);
        free(user);
    }
}

bool heap_claim_is_finisher(const struct task *task)
{
    return task->heap.user != NULL && task->heap.user->finisher == task;
}

struct task_list *heap_claim_admit(struct task *task)
{
    struct heap_user *user = task->heap.user;
    if (user == NULL || task == user->finisher) {
        return NULL;
    }
    /* The charges include garbage, such as the pages that a large range has already copied. Such a
     * request should not delay others, so the finisher is not counted, and nothing waits while the
     * whole heap is smaller than two shares. */
    const struct memory *memory = &task->app->memory;
    size_t share_bytes = memory->limit_bytes / HEAP_DIVISOR;
    size_t charged_bytes = user->bytes - (user->finisher != NULL ? user->finisher->heap.bytes : 0);
    if (charged_bytes < share_bytes || memory->used_bytes < 2 * share_bytes) {
        return NULL;
    }
    if (user->finisher == NULL) {
        user->finisher = task;
        return NULL;
    }
    return &user->waiting;
}
