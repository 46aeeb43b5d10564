/* Handling of a full disk; see store/README.md for detection. A data directory that is missing or
 * unwritable is handled in the same way. Private to src/node. */
#ifndef MK_NODE_HEALTH_DISK_FULL_H
#define MK_NODE_HEALTH_DISK_FULL_H

#include "raft/raft.h"

struct node;

struct disk_full {
    bool full;           /* as of the last tick */
    uint64_t changed_us; /* Time when full last changed. */
    uint64_t poll_us;    /* Time of the next disk poll and peer notification. */
    /* On the leader, the time until which no quorum has free space, or 0. */
    uint64_t quorum_full_until_us;
    /* Leadership transfer state. */
    uint64_t next_attempt_us; /* Earliest time of the next attempt. */
    uint64_t backoff_us;      /* Current backoff, or 0. */
    raft_id last_target;      /* Target of the last attempt, or 0. */
    bool logged_no_target;    /* The lack of a transfer target has been logged. */
};

/* Returns false if a follower must drop the message because its log cannot grow. */
bool disk_full_allows_append(const struct node *n, const struct raft_append *append);
/* Records a peer's disk status. */
void disk_full_on_peer_status(struct node *n, raft_id peer, bool full);
void disk_full_tick(struct node *n, uint64_t now_us);
uint64_t disk_full_deadline(const struct node *n);

#endif
