/* Graceful shutdown. Private to src/node. */
#ifndef MK_NODE_SHUTDOWN_H
#define MK_NODE_SHUTDOWN_H

#include "node/node.h"
#include "raft/raft.h"

enum shutdown_stage {
    SHUTDOWN_NONE,
    SHUTDOWN_TRANSFER,
    SHUTDOWN_HOOKS,
    SHUTDOWN_DRAIN,
    SHUTDOWN_DONE
};

struct node_shutdown_state {
    enum shutdown_stage stage;
    uint64_t deadline_us;
    uint64_t timeout_us;       /* Time limit without the extensions for grace periods. */
    uint64_t next_transfer_us; /* Earliest transfer after a reelection during the hooks. */
    raft_id last_target;       /* Target of the latest such transfer, or 0. */
    raft_index time_index;     /* Entry that records the cluster time of the shutdown, or 0. */
    uint64_t poll_us;          /* Time of the next progress check. */
    void (*done)(void *ctx);
    void *ctx;
};

/* Fails an overdue transfer, and requests a round while the node is stopping. */
void shutdown_tick(struct node *n, uint64_t now_us);
/* Advances the shutdown as far as possible, and calls its `done` function at the end. */
void shutdown_advance(struct node *n);
uint64_t shutdown_deadline(const struct node *n);
void shutdown_close(struct node *n);

#endif
