/* Serves this node's snapshots in chunks, for the method snapshot_read. Private to src/node.
 *
 * A snapshot stays pinned for a while after its last read, even if a newer one exists. */
#ifndef MK_NODE_APPLY_SNAPSHOT_EXPORT_H
#define MK_NODE_APPLY_SNAPSHOT_EXPORT_H

#include "node/node.h"
#include "store/snapshot/snapshot.h"

enum { EXPORTS_MAX = 4 };

/* Pin on one snapshot, shared by its readers. */
struct export_slot {
    const struct store_snapshot *held; /* NULL: free */
    uint64_t until_us;                 /* Time at which the pin expires. */
};

/* Disk read of one chunk, and the request that waits for it. */
struct export_read {
    struct node *n; /* NULL: free */
    node_reply_fn reply;
    void *ctx;
    struct store_read_chunk chunk;
};

struct snapshot_exports {
    struct export_slot slots[EXPORTS_MAX];
    struct export_read reads[EXPORTS_MAX];
};

struct snapshot_chunk_request {
    raft_index min;       /* Minimum index that the snapshot must include. */
    struct raft_pos last; /* Snapshot position; index 0 selects the newest. */
    uint64_t offset_bytes;
};

/* Replies with [index, term, end, bytes]. Errors: NOT_FOUND (no matching snapshot), BUSY (too many
 * readers). */
void snapshot_export_read(struct node *n, const struct snapshot_chunk_request *request,
                          node_reply_fn reply, void *ctx);
/* Unpins the snapshots that have not been read recently. */
void snapshot_export_tick(struct node *n, uint64_t now_us);
uint64_t snapshot_export_deadline(const struct node *n);
/* Fails the pending reads. Must be called before closing the store. */
void snapshot_export_close(struct node *n);

#endif
