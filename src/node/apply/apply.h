/* Applies committed entries to the state machines. Private to src/node. */
#ifndef MK_NODE_APPLY_APPLY_H
#define MK_NODE_APPLY_APPLY_H

#include "base/bytes.h"
#include "base/err.h"
#include "node/core/outcomes.h"
#include "raft/raft.h"
#include "store/store.h"

struct node;
struct snapshot_meta;

struct apply {
    raft_index last_applied;
    raft_index fencing_token; /* Index of the latest no-op, which is the current fencing token. */
    int64_t cluster_time_ms;  /* Timestamps of the last applied entry. */
    int64_t wall_ms;
    uint64_t interrupted_us; /* End of the last slice if it left entries to apply; otherwise 0. */
    bool reading;            /* `read` is in progress. */
    bool failed;             /* No more entries are applied because of a fatal error. */
    struct store_read read;  /* Latest read of entries that are not in the log cache. */
    struct buffer result;    /* Result of the entry being applied. */
    struct outcomes outcomes;
};

void apply_close(struct node *n);
/* Applies committed entries for one time slice of 1 to 25 ms. Returns true if more are ready. */
bool apply_slice(struct node *n);
/* Resets derived state after a snapshot is installed. */
void apply_on_state_replaced(struct node *n, raft_index last_applied,
                             const struct snapshot_meta *meta);
/* Loads the current fencing token from the state. */
void apply_load_fencing_token(struct node *n);
/* Stops applying entries, steps down and marks the node as failed. */
void apply_stop(struct node *n, enum err err, const char *message);

#endif
