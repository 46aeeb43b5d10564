/* Bounded multi-producer, single-consumer queue of pointers. Popping an item transfers ownership to
 * the consumer. The wake callback runs on the producer's thread, without the lock held, when the
 * queue becomes non-empty. */
#ifndef MK_BASE_QUEUE_H
#define MK_BASE_QUEUE_H

#include <pthread.h>
#include <stdbool.h>
#include <stddef.h>

struct queue {
    pthread_mutex_t lock;
    pthread_cond_t not_empty;
    void **ring;
    size_t capacity; /* power of two */
    size_t head;
    size_t count;
    size_t limit; /* Maximum number of items. */
    bool is_shut_down;
    void (*wake)(void *ctx);
    void *wake_ctx;
};

/* Initializes a queue that holds up to limit items. wake may be NULL. */
void queue_init(struct queue *q, size_t limit, void (*wake)(void *ctx), void *wake_ctx);
/* Frees the queue, which must be empty. Accepts a zeroed object. */
void queue_close(struct queue *q);
/* Returns false if the queue is full or shut down, in which case the caller still owns the item. */
bool queue_push(struct queue *q, void *item);
/* Removes the oldest item without blocking. Returns NULL if the queue is empty. */
void *queue_pop(struct queue *q);
/* Waits for an item. Returns NULL once the queue is shut down and empty. */
void *queue_wait(struct queue *q);
/* Rejects further pushes and wakes all waiters. */
void queue_shutdown(struct queue *q);
size_t queue_count(struct queue *q);

#endif
