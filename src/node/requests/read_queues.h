/* The queues through which pending reads move, and the lanes in which they wait for their turn.
 * Private to this directory.
 *
 * A queue is a list of batches. The reads of a batch wait for the same event, so that they move
 * from one queue to the next in constant time.
 *
 * A lane holds the reads of one user or app that are ready to run. Lanes are served round-robin, so a
 * backlog delays only its owner. */
#ifndef MK_NODE_REQUESTS_READ_QUEUES_H
#define MK_NODE_REQUESTS_READ_QUEUES_H

#include "node/requests/reads.h"

/* A batch is freed when its last read is removed. */
struct read_batch {
    TAILQ_ENTRY(read_batch) link;
    struct read_queue *queue; /* Current queue. */
    enum read_level level;
    bool index_only;  /* The reads return the index without waiting for it to be applied. */
    uint64_t token;   /* Identifies the read index request. */
    raft_index index; /* Minimum index that the reads must observe. */
    TAILQ_HEAD(, pending_read) reads;
};

/* Appends an empty batch to a queue. */
struct read_batch *read_batch_new(struct read_queue *queue, enum read_level level, bool index_only);
void read_batch_move(struct read_batch *b, struct read_queue *to);
/* Moves a batch to a queue that is sorted by index. */
void read_batch_move_in_order(struct read_batch *b, struct read_queue *to);
/* Returns a batch with this index in a sorted queue, adding an empty one if necessary. */
struct read_batch *read_batch_at_index(struct read_queue *queue, raft_index index);
/* Adds a read to a batch, and removes it from its current batch if it has one. */
void read_batch_add(struct read_batch *b, struct pending_read *x);
/* Removes a read from its batch, and frees the batch if it is then empty. */
void read_batch_remove(struct pending_read *x);

/* Moves a read to the end of another queue. The read keeps its index, because a barrier returns the
 * index as its result. */
void read_queue_append(struct read_queue *queue, struct pending_read *x);
/* Returns the first read of a queue, or NULL. */
struct pending_read *read_queue_first(const struct read_queue *queue);
/* Returns true if the read needs its index to be applied, and has already passed that wait. */
bool read_is_released(const struct reads *r, const struct pending_read *x);

/* Each user has separate lanes, so that a pause of one does not delay the reads in another. */
enum read_lane_kind {
    READ_LANE_NEW,         /* includes blocked reads that were woken for the first time */
    READ_LANE_WOKEN_AGAIN, /* blocked reads that an earlier write woke needlessly */
    READ_LANE_OVER_BUDGET, /* reads whose results did not fit into the user's memory budget */
    READ_LANE_HARD_LIMIT,  /* the same, for callers that ignore the soft limit */
};

struct read_lane {
    TAILQ_ENTRY(read_lane) link;
    share_id user;
    enum read_lane_kind kind;
    struct read_queue ready;
    uint64_t wasted_us; /* Time spent since the last pause on reads that blocked again. */
    uint64_t resume_us; /* End of the pause. */
};

/* Moves a read to the end of one of a user's lanes. */
void read_lanes_add(struct reads *r, share_id user, enum read_lane_kind kind,
                    struct pending_read *x);
/* Returns the lane whose turn it is, and moves it to the end of the order. Frees the empty lanes
 * that it passes. Returns NULL if every lane is empty or paused. */
struct read_lane *read_lanes_next(struct reads *r);
/* Stops serving a lane until the given time, and resets its wasted_us. */
void read_lanes_pause(struct reads *r, struct read_lane *lane, uint64_t until_us);
/* Resumes the lanes whose pause is over. Returns true if any lane was resumed. */
bool read_lanes_resume(struct reads *r, uint64_t now_us);
/* Returns the time at which the next pause ends, or UINT64_MAX. */
uint64_t read_lanes_deadline(const struct reads *r);
/* Frees all lanes, which must be empty. */
void read_lanes_close(struct reads *r);

#endif
