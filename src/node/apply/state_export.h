/* Serves the state in the snapshot format directly from memory, so that a backup works on a node
 * whose disk is full or gone. Private to src/node.
 *
 * An export pins a root of the state and encodes it as its reader advances. It is identified by the
 * position of the state and by the offset that the reader will request next. Two readers with the
 * same position and offset need the same bytes, so it does not matter which export serves which. */
#ifndef MK_NODE_APPLY_STATE_EXPORT_H
#define MK_NODE_APPLY_STATE_EXPORT_H

#include "node/apply/snapshot_export.h"

/* Each export can keep an old version of the whole state in memory. */
enum { STATE_EXPORTS_MAX = 2 };

struct state_exports {
    struct state_export *at[STATE_EXPORTS_MAX]; /* NULL: free. */
};

/* Appends [index, term, end, bytes] to out. Index 0 starts an export of the current state. The
 * bytes are empty while a new export advances to the requested offset.
 *
 * Errors: BUSY (too many exports, or the state does not include entry min or has not been recovered
 * yet), EXPIRED (the requested state is no longer available). */
enum err state_export_read(struct node *n, const struct snapshot_chunk_request *request,
                           struct buffer *out, struct errmsg *errmsg);
/* Ends the exports whose readers have been idle for too long. */
void state_export_tick(struct node *n, uint64_t now_us);
uint64_t state_export_deadline(const struct node *n);
void state_export_close(struct node *n);

#endif
