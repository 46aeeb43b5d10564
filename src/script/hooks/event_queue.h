/* Events that wait for a hook. Script thread only. */
#ifndef MK_SCRIPT_HOOKS_EVENT_QUEUE_H
#define MK_SCRIPT_HOOKS_EVENT_QUEUE_H

#include "script/script.h"

/* A reference-counted event, shared by all hooks that receive it. */
struct queued_event {
    uint32_t references;
    uint64_t at_us; /* arrival time on the host's clock */
    struct script_event *event;
    bool is_current; /* it is a state event that describes the present; see states.h */
};

/* Returns an event with one reference. */
struct queued_event *queued_event_new(struct script_event *event_take, uint64_t at_us);
struct queued_event *queued_event_ref(struct queued_event *queued);
void queued_event_release(struct queued_event *queued);

/* A FIFO queue that holds a reference to each of its events. A zeroed queue is empty. */
struct event_queue {
    struct queued_event **ring;
    uint32_t capacity; /* power of two, or 0 */
    uint32_t head;     /* index of the oldest event, modulo the capacity */
    uint32_t count;
    size_t bytes; /* total size of the events' fields */
};

void event_queue_close(struct event_queue *queue);
/* Returns the event at a position below queue->count. The oldest is at 0. */
struct queued_event *event_queue_at(const struct event_queue *queue, uint32_t position);
bool event_queue_contains(const struct event_queue *queue, const struct queued_event *queued);
void event_queue_push(struct event_queue *queue, struct queued_event *queued);
/* Adds an event to a queue that is sorted by sequence number, and keeps it sorted. */
void event_queue_insert(struct event_queue *queue, struct queued_event *queued);
/* Removes and releases an event. Returns false if it was not in the queue. */
bool event_queue_remove(struct event_queue *queue, const struct queued_event *queued);
/* Removes the event at a position, and transfers its reference to the caller. */
struct queued_event *event_queue_take(struct event_queue *queue, uint32_t position);

#endif
