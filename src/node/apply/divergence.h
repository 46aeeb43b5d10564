/* Handles a node whose state differs from the majority's (hash_check.h). Private to src/node.
 *
 * The node is quarantined (quarantine.h) and gives its state to no peer. Its log is intact, so it
 * still votes and replicates. It also campaigns, because it may have the longest log of a quorum,
 * but it transfers leadership as soon as it has won. It repeats the notification "withdrawn" to
 * its peers, so that the leader reports it as offline and scripts assign no work to it.
 *
 *   NONE -> DETECTED     A hash check has failed.
 *   DETECTED -> RESYNC   An operator has requested the repair, which then survives restarts.
 *   RESYNC -> NONE       A peer's state has replaced this one, in memory and on disk.
 *
 * A snapshot from the leader has the same effect as a resync. The quarantine ends with the
 * replacement in memory. */
#ifndef MK_NODE_APPLY_DIVERGENCE_H
#define MK_NODE_APPLY_DIVERGENCE_H

#include "node/core/marker.h"

/* The values are stored in the file "diverged". */
enum divergence_stage { DIVERGENCE_NONE, DIVERGENCE_DETECTED, DIVERGENCE_RESYNC };

struct divergence {
    struct marker stage; /* Its value is an enum divergence_stage. */
    /* Lowest index at which a local snapshot is correct, or 0 if the state has not been
     * replaced. */
    raft_index repaired_index;
    uint64_t due_us;   /* Time of the next step. */
    raft_id successor; /* Target of the last transfer, or 0. */
};

/* Loads the stage from the data directory. Blocks. Errors: BUSY. */
enum err divergence_open(struct node *n, struct errmsg *errmsg);
/* Returns true if the state in memory is known to be wrong. */
static inline bool divergence_is_active(const struct divergence *d)
{
    return d->stage.value != DIVERGENCE_NONE && d->repaired_index == 0;
}

/* Returns true if the local snapshot may contain the wrong state. */
bool divergence_affects_snapshot(const struct node *n);
/* Handles the notification "withdrawn". */
void divergence_on_peer_report(struct node *n, raft_id from, struct bytes params);
/* Quarantines the node. Must not be called during a turn. */
void divergence_on_detected(struct node *n);
void divergence_on_resync_requested(struct node *n);
/* Handles the installation of a peer's snapshot. is_saved: it is also the local snapshot. */
void divergence_on_state_replaced(struct node *n, bool is_saved);
void divergence_tick(struct node *n, uint64_t now_us);
uint64_t divergence_deadline(const struct node *n);

#endif
