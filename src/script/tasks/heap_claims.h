/* Divides the Lua heap of an app among the users that it serves.
 *
 * The heap does not record who keeps an object alive, but a task cannot keep more than it has
 * allocated. A task that holds a claim is therefore charged for all of its allocations until it
 * releases the claim. While the claims of a user exceed a sixteenth of the heap, only one holder,
 * the finisher, runs until it releases its claim. The others wait with their replies still encoded
 * and charged to the user's budget. They cannot free that memory before the finisher is done, so
 * the finisher's reads may exceed the soft limit of the budget. Only a task that is ready becomes
 * the finisher, which ensures that none of its reads is already waiting at that limit.
 *
 * A task must not wait for its client or for another task while it holds a claim. Clients that are
 * exempt from other per-user limits count as one user. */
#ifndef MK_SCRIPT_TASKS_HEAP_CLAIMS_H
#define MK_SCRIPT_TASKS_HEAP_CLAIMS_H

#include <stdbool.h>
#include <stddef.h>
#include <sys/queue.h>

struct task;
struct task_list;
LIST_HEAD(heap_users, heap_user);

/* A zeroed claim is not held. */
struct heap_claim {
    struct heap_user *user;
    size_t bytes;
    TAILQ_ENTRY(task) link;
};

/* Does nothing if the task already holds a claim. */
void heap_claim_acquire(struct task *task);
/* This function and the next do nothing if the task holds no claim. */
void heap_claim_charge(struct task *task, size_t bytes);
/* Also returns the user's waiting tasks to the run queue, and may make one of them the finisher. */
void heap_claim_release(struct task *task);

/* Returns the queue in which a ready task must wait, or NULL if it may run. The task becomes the
 * finisher if its user needs one. */
struct task_list *heap_claim_admit(struct task *task);
bool heap_claim_is_finisher(const struct task *task);

#endif
