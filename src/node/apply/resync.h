/* Resynchronizes a stuck node (stuck.h) from another node's snapshot. Private to src/node.
 *
 * The snapshot is downloaded in chunks from the source's snapshot_export.c, and installed by
 * snapshot_install.c. The log is kept and continues to accept entries. */
#ifndef MK_NODE_APPLY_RESYNC_H
#define MK_NODE_APPLY_RESYNC_H

#include "node/node.h"
#include "store/snapshot/snapshot.h"

enum resync_state {
    RESYNC_IDLE,
    RESYNC_REQUESTING, /* Waits for a chunk, and gives up at due_us. */
    RESYNC_PAUSING,    /* The source is busy, so the request is repeated at due_us. */
    RESYNC_STORING,    /* Writes a chunk, without a time limit. */
    RESYNC_DISCARDING, /* The download has been stopped, but that write has yet to end. */
    RESYNC_COMPLETE, /* The snapshot is verified, and waits for its last entry to commit locally. */
};

struct resync {
    enum resync_state state;
    raft_id from;                 /* Source of the download. */
    struct raft_pos last;         /* Snapshot position; index 0 if not yet known. */
    uint64_t next_bytes;          /* Offset of the chunk being requested or stored. */
    uint64_t due_us;              /* See enum resync_state. */
    uint64_t not_before_us;       /* Earliest start of the next download. */
    struct store_receive receive; /* Chunk being stored. */
};

/* Starts downloading a member's snapshot. Does nothing if a download or installation is in
 * progress, if the node is isolated by a quarantine, or before not_before_us. */
void resync_begin(struct node *n, raft_id from);
/* Cancels the download before another snapshot is installed. */
void resync_cancel(struct node *n);
void resync_round(struct node *n);
void resync_tick(struct node *n, uint64_t now_us);
uint64_t resync_deadline(const struct node *n);
/* Must be called before closing the store. */
void resync_close(struct node *n);

#endif
