/* Resynchronizes a stuck node (stuck.h) from another node's snapshot. Private to src/node.
 *
 * The snapshot is downloaded in chunks with the snapshot_read method and installed by
 * snapshot_install.c. The log is kept and continues to accept entries. */
#ifndef MK_NODE_APPLY_RESYNC_H
#define MK_NODE_APPLY_RESYNC_H

#include "node/node.h"
#include "store/snapshot/snapshot.h"

/* State of a snapshot download. */
struct resync {
    bool active;
    raft_id from;
    struct raft_pos last; /* Snapshot position; index 0 if not yet known. */
    uint64_t next_bytes;
    bool complete;          /* Stored and verified; waiting for its last entry to commit locally. */
    bool retry_pending;     /* The source is busy; retry at due_us. */
    uint64_t due_us;        /* Reply deadline, or UINT64_MAX if no request is pending. */
    uint64_t not_before_us; /* Earliest retry time after a failure. */
    struct store_receive receive; /* Chunk being stored. */
};

/* Snapshots being served to remote readers. Each stays pinned for a while after the last read, even
 * if a newer snapshot exists. */
enum { EXPORTS_MAX = 4 };
struct snapshot_exports {
    struct {
        const struct store_snapshot *held; /* NULL: free */
        uint64_t until_us;
    } at[EXPORTS_MAX];
    struct export_read {
        struct node *n; /* NULL: free */
        node_reply_fn reply;
        void *ctx;
        struct store_read_chunk chunk;
    } reads[EXPORTS_MAX];
};

/* Starts downloading a member's snapshot. Does nothing if a download or installation is in
 * progress. */
void resync_begin(struct node *n, raft_id from);
/* Cancels the download before another snapshot is installed. */
void resync_cancel(struct node *n);
void resync_round(struct node *n);
void resync_tick(struct node *n, uint64_t now_us);
uint64_t resync_deadline(const struct node *n);
/* Must be called before closing the store. */
void resync_close(struct node *n);

/* Request for a snapshot chunk. */
struct snapshot_chunk_request {
    raft_index min;       /* Minimum index that the snapshot must include. */
    struct raft_pos last; /* Snapshot position; index 0 selects the newest. */
    uint64_t offset_bytes;
};
/* Replies with [index, term, end, bytes]. Errors: NOT_FOUND (no matching snapshot), BUSY (too many
 * readers). */
void resync_serve_chunk(struct node *n, const struct snapshot_chunk_request *part,
                        node_reply_fn reply, void *ctx);

#endif
