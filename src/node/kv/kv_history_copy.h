/* Copies of the kv history, which let it outlive a restart or the installation of a snapshot.
 * Private to src/node.
 *
 * Snapshots are identical on all nodes, but histories are not. A copy is therefore kept in a
 * separate file, or is fetched from the sender of a snapshot. It consists of a head, [floor,
 * summarized, first, summary], followed by pieces that contain whole changes in the format of the
 * history's blocks.
 *
 * A copy is valid for every snapshot up to its last index. Later changes are ignored, because the
 * node records them again when it applies the log, and in the summary they only cost precision.
 * Without a copy, the history begins with the snapshot's last entry, whose changes are in the
 * snapshot's metadata. */
#ifndef MK_NODE_KV_KV_HISTORY_COPY_H
#define MK_NODE_KV_KV_HISTORY_COPY_H

#include "node/kv/kv_history.h"
#include "store/snapshot/snapshot.h"

/* The history that belongs to the snapshot being loaded. A zeroed object has no copy. */
struct kv_history_import {
    raft_index last;            /* Last entry in the snapshot. */
    struct buffer last_changes; /* See kv_history_write_last(). */
    struct kv_history *copy;    /* NULL until the head has arrived. */
    raft_index index;           /* Entry that is being received, */
    uint64_t count;             /* and the number of its changes so far. */
};

/* Encodes the last applied entry's changes for a snapshot as [key, before, after, ...], or nil if
 * they are too large. */
void kv_history_write_last(const struct node *n, struct buffer *out);
/* Appends the pieces of a copy for store_save(). They share the history's memory. */
void kv_history_export(const struct kv_history *h, struct store_changes *out);
/* Accepts a zeroed object. */
void kv_history_export_close(struct store_changes *changes);

/* Begins the import for a snapshot, discarding any unfinished one. */
void kv_history_import_begin(struct node *n, raft_index last, struct bytes last_changes);
/* Imports the next piece of the copy in the data directory. Errors: INVALID. */
enum err kv_history_import_piece(struct node *n, struct bytes piece);
/* Discards the pieces that have been imported. */
void kv_history_import_discard(struct node *n);
/* Ends a transfer that cannot be completed. The changes are lost, but the floor remains known, so
 * a watch of one unchanged key can still resume. */
void kv_history_import_give_up(struct node *n);
/* Replaces the history with the imported one after the state has been replaced. */
void kv_history_import_end(struct node *n);
/* Accepts a zeroed object. */
void kv_history_import_close(struct node *n);

/* The peer method "history_read" takes [last, index, count] as in struct kv_history_import, and
 * returns [head or nil, piece, is_end]. The sender keeps no state: if it has evicted the requested
 * position, it starts over with a new head. */
void kv_history_write_request(const struct node *n, struct buffer *out);
/* Errors: INVALID, NOT_FOUND (this node has not applied `last`). */
enum err kv_history_serve_request(struct node *n, struct bytes params, struct buffer *out);
/* Errors: INVALID, TRUNCATED, TOO_LARGE. */
enum err kv_history_import_reply(struct node *n, struct bytes reply, bool *is_end);

#endif
