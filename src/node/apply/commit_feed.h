/* Delivers committed entries to commit hooks. Private to src/node. */
#ifndef MK_NODE_APPLY_COMMIT_FEED_H
#define MK_NODE_APPLY_COMMIT_FEED_H

#include "raft/raft.h"
#include "store/store.h"

struct node;

struct commit_feed {
    bool active;
    uint64_t generation;
    raft_index next;
    bool reading;
    bool failing;      /* The last read failed. */
    uint64_t retry_us; /* Earliest retry time, or 0. */
    struct store_read read;
};

/* Moves the cursor to from (>= 1), which need not be applied yet. */
void commit_feed_resume(struct node *n, raft_index from, uint64_t generation);
void commit_feed_pump(struct node *n);
void commit_feed_close(struct node *n);
void commit_feed_tick(struct node *n, uint64_t now_us);
uint64_t commit_feed_deadline(const struct node *n);

#endif
