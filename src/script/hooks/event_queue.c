#include "script/hooks/event_queue.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"

struct queued_event *queued_event_new(struct script_event *event_take, uint64_t at_us)
{
    struct queued_event *queued = NEW(struct queued_event);
    *queued = (struct queued_event){.references = 1, .at_us = at_us, .event = event_take};
    return queued;
}

struct queued_event *queued_event_ref(struct queued_event *queued)
{
    queued->references++;
    return queued;
}

void queued_event_release(struct queued_event *queued)
{
    ASSERT(queued->references > 0);
    if (--queued->references == 0) {
        script_event_free(queued->event);
        free(queued);
    }
}

static struct queued_event **slot_at(const struct event_queue *queue, uint32_t position)
{
    return &queue->ring[(queue->head + position) & (queue->capacity - 1)];
}

void event_queue_close(struct event_queue *queue)
{
    for (uint32_t i = 0; i < queue->count; i++) {
        queued_event_release(*slot_at(queue, i));
    }
    free(queue->ring);
    *queue = (struct event_queue){0};
}

struct queued_event *event_queue_at(const struct event_queue *queue, uint32_t position)
{
    ASSERT(position < queue->count);
    return *slot_at(queue, position);
}

bool event_queue_contains(const struct event_queue *queue, const struct queued_event *queued)
{
    for (uint32_t i = 0; i < queue->count; i++) {
        if (*slot_at(queue, i) == queued) {
            return true;
        }
    }
    return false;
}

void event_queue_push(struct event_queue *queue, struct queued_event *queued)
{
    if (queue->count == queue->capacity) {
        const uint32_t capacity = queue->capacity == 0 ? 4 : queue->capacity * 2;
        struct queued_event **grown = alloc_zeroed(capacity, sizeof(struct queued_event *));
        for (uint32_t i = 0; i < queue->count; i++) {
            grown[i] = *slot_at(queue, i);
        }
        free(queue->ring);
        queue->ring = grown;
        queue->head = 0;
        queue->capacity = capacity;
    }
    *slot_at(queue, queue->count++) = queued_event_ref(queued);
    queue->bytes += queued->event->fields.size;
}

void event_queue_insert(struct event_queue *queue, struct queued_event *queued)
{
    event_queue_push(queue, queued);
    uint32_t i = queue->count - 1;
    for (; i > 0 && event_queue_at(queue, i - 1)->event->seq > queued->event->seq; i--) {
        *slot_at(queue, i) = *slot_at(queue, i - 1);
    }
    *slot_at(queue, i) = queued;
}

bool event_queue_remove(struct event_queue *queue, const struct queued_event *queued)
{
    for (uint32_t i = 0; i < queue->count; i++) {
        if (*slot_at(queue, i) == queued) {
            queued_event_release(event_queue_take(queue, i));
            return true;
        }
    }
    return false;
}

struct queued_event *event_queue_take(struct event_queue *queue, uint32_t position)
{
    struct queued_event *queued = event_queue_at(queue, position);
    /* Moving the older events makes the usual case, position 0, free. */
    for (; position > 0; position--) {
        *slot_at(queue, position) = *slot_at(queue, position - 1);
    }
    queue->head++;
    queue->count--;
    queue->bytes -= queued->event->fields.size;
    return queued;
}
