#include "node/requests/read_queues.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"

/* ---- Batches --------------------------------------------------------------------------------- */

struct read_batch *read_batch_new(struct read_queue *queue, enum read_level level, bool index_only)
{
    struct read_batch *b = NEW(struct read_batch);
    TAILQ_INIT(&b->reads);
    b->level = level;
    b->index_only = index_only;
    b->queue = queue;
    TAILQ_INSERT_TAIL(queue, b, link);
    return b;
}

void read_batch_move(struct read_batch *b, struct read_queue *to)
{
    TAILQ_REMOVE(b->queue, b, link);
    TAILQ_INSERT_TAIL(to, b, link);
    b->queue = to;
}

/* Returns the last batch of a sorted queue whose index is at most `index`, or NULL. New batches
 * usually have the highest index, so the search starts at the tail. */
static struct read_batch *find_predecessor(struct read_queue *queue, raft_index index)
{
    struct read_batch *b = TAILQ_LAST(queue, read_queue);
    while (b != NULL && b->index > index) {
        b = TAILQ_PREV(b, read_queue, link);
    }
    return b;
}

void read_batch_move_in_order(struct read_batch *b, struct read_queue *to)
{
    TAILQ_REMOVE(b->queue, b, link);
    struct read_batch *before = find_predecessor(to, b->index);
    if (before != NULL) {
        TAILQ_INSERT_AFTER(to, before, b, link);
    } else {
        TAILQ_INSERT_HEAD(to, b, link);
    }
    b->queue = to;
}

/* Sharing batches keeps the queue short, however many reads wait for the next entry. */
struct read_batch *read_batch_at_index(struct read_queue *queue, raft_index index)
{
    struct read_batch *b = find_predecessor(queue, index);
    if (b == NULL || b->index != index) {
        b = read_batch_new(queue, READ_LOCAL, false);
        b->index = index;
        read_batch_move_in_order(b, queue);
    }
    return b;
}

void read_batch_add(struct read_batch *b, struct pending_read *x)
{
    ASSERT(x->batch != b);
    if (x->batch != NULL) {
        read_batch_remove(x);
    }
    TAILQ_INSERT_TAIL(&b->reads, x, link);
    x->batch = b;
}

void read_batch_remove(struct pending_read *x)
{
    struct read_batch *b = x->batch;
    TAILQ_REMOVE(&b->reads, x, link);
    x->batch = NULL;
    if (TAILQ_EMPTY(&b->reads)) {
        TAILQ_REMOVE(b->queue, b, link);
        free(b);
    }
}

void read_queue_append(struct read_queue *queue, struct pending_read *x)
{
    struct read_batch *b = TAILQ_LAST(queue, read_queue);
    /* A read that moves to the end of its own queue must leave its batch, which may then be
     * freed. */
    if (b == NULL || b == x->batch || b->index != x->batch->index) {
        b = read_batch_new(queue, x->batch->level, x->batch->index_only);
        b->index = x->batch->index;
    }
    read_batch_add(b, x);
}

struct pending_read *read_queue_first(const struct read_queue *queue)
{
    return TAILQ_EMPTY(queue) ? NULL : TAILQ_FIRST(&TAILQ_FIRST(queue)->reads);
}

bool read_is_released(const struct reads *r, const struct pending_read *x)
{
    const struct read_queue *queue = x->batch->queue;
    return x->kind != READ_INDEX && queue != &r->fresh && queue != &r->requested &&
           queue != &r->indexed;
}

/* ---- Lanes ----------------------------------------------------------------------------------- */

static struct read_lane *find_lane(const struct read_lanes *lanes, share_id user,
                                   enum read_lane_kind kind)
{
    struct read_lane *lane;
    TAILQ_FOREACH (lane, lanes, link) {
        if (lane->user == user && lane->kind == kind) {
            return lane;
        }
    }
    return NULL;
}

void read_lanes_add(struct reads *r, share_id user, enum read_lane_kind kind,
                    struct pending_read *x)
{
    struct read_lane *lane = find_lane(&r->lanes, user, kind);
    if (lane == NULL) {
        lane = find_lane(&r->paused_lanes, user, kind);
    }
    if (lane == NULL) {
        lane = NEW(struct read_lane);
        lane->user = user;
        lane->kind = kind;
        TAILQ_INIT(&lane->ready);
        TAILQ_INSERT_TAIL(&r->lanes, lane, link);
    }
    read_queue_append(&lane->ready, x);
}

struct read_lane *read_lanes_next(struct reads *r)
{
    struct read_lane *next;
    for (struct read_lane *lane = TAILQ_FIRST(&r->lanes); lane != NULL; lane = next) {
        next = TAILQ_NEXT(lane, link);
        TAILQ_REMOVE(&r->lanes, lane, link);
        if (!TAILQ_EMPTY(&lane->ready)) {
            TAILQ_INSERT_TAIL(&r->lanes, lane, link);
            return lane;
        }
        free(lane);
    }
    return NULL;
}

void read_lanes_pause(struct reads *r, struct read_lane *lane, uint64_t until_us)
{
    TAILQ_REMOVE(&r->lanes, lane, link);
    TAILQ_INSERT_TAIL(&r->paused_lanes, lane, link);
    lane->resume_us = until_us;
    lane->wasted_us = 0;
}

bool read_lanes_resume(struct reads *r, uint64_t now_us)
{
    bool has_resumed = false;
    struct read_lane *next;
    for (struct read_lane *lane = TAILQ_FIRST(&r->paused_lanes); lane != NULL; lane = next) {
        next = TAILQ_NEXT(lane, link);
        if (lane->resume_us <= now_us) {
            TAILQ_REMOVE(&r->paused_lanes, lane, link);
            TAILQ_INSERT_TAIL(&r->lanes, lane, link);
            has_resumed = true;
        }
    }
    return has_resumed;
}

uint64_t read_lanes_deadline(const struct reads *r)
{
    uint64_t at_us = UINT64_MAX;
    const struct read_lane *lane;
    TAILQ_FOREACH (lane, &r->paused_lanes, link) {
        at_us = min_u64(at_us, lane->resume_us);
    }
    return at_us;
}

void read_lanes_close(struct reads *r)
{
    read_lanes_resume(r, UINT64_MAX);
    const struct read_lane *occupied = read_lanes_next(r); /* This frees the empty lanes. */
    ASSERT(occupied == NULL);
}
