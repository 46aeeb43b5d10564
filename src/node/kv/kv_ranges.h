/* Cursors for consistent reads of key ranges. Private to src/node.
 *
 * A read that needs more than one step or one page keeps a cursor, which pins a snapshot of the
 * state and the history after its revision. options.range_bytes_max limits the memory of all
 * cursors, and separately the replaced data and history that they keep alive.
 *
 * A prepared cursor serves a range within a transaction. State machines cannot read the history,
 * which differs between nodes, and cannot split a command into several steps. The client therefore
 * prepares the range before it proposes the transaction, which checks the revision, reports the
 * size and reserves memory. Afterward, it reads the cursor at the position of the range in the
 * transaction. */
#ifndef MK_NODE_KV_KV_RANGES_H
#define MK_NODE_KV_KV_RANGES_H

#include <sys/queue.h>

#include "auth/share.h"
#include "machine/machine.h"
#include "node/kv/kv_scan.h"
#include "node/node.h"

enum { KV_CURSOR_SECONDS = 60 }; /* lifetime of a cursor */

struct kv_ranges {
    TAILQ_HEAD(, kv_cursor) cursors; /* Oldest first. */
    struct share_pool pool;          /* bytes */
    uint64_t used_bytes;             /* Includes memory used by callers exempt from the pool. */
    struct buffer page;              /* scratch */
};

/* A request for one page. */
struct kv_range_read {
    uint64_t cursor;      /* 0 until the read has a cursor */
    uint64_t offset;      /* Number of records that the caller has received. */
    struct kv_version at; /* Position for the first page of a prepared cursor; otherwise zero. */
};

void kv_ranges_init(struct node *n);
/* Closes all cursors. Must be called before the history is reset. */
void kv_ranges_close_all(struct node *n);

/* Performs one step of a read. The reply is appended to out in the last step; until then, out is
 * unchanged and the caller must repeat the call. A query named "range" gets the reply of the RPC
 * method, and one named "list" gets a single page in the format of the kv query. A new cursor is
 * charged to the caller's account.
 *
 * Errors close the cursor: INVALID (bad arguments or a future revision), EXPIRED (the revision is
 * compacted or the cursor is gone), BUSY (no memory is left, or a snapshot is being installed). */
enum err kv_ranges_step(struct node *n, const struct machine_query *query, share_id user,
                        const struct node_caller *caller, struct kv_range_read *read,
                        struct buffer *out, struct errmsg *errmsg);
/* Gets the arguments of a user's cursor, borrowed until it closes. Errors: EXPIRED. */
enum err kv_ranges_get_args(struct node *n, uint64_t cursor, share_id user, struct bytes *out,
                            struct errmsg *errmsg);
/* Closes a user's cursor if it exists. */
void kv_ranges_close(struct node *n, uint64_t cursor, share_id user);
/* Closes the cursor, if any, that was opened by the read with this nonzero node_caller.request_id. */
void kv_ranges_cancel(struct node *n, uint64_t request_id);

/* Closes cursors that keep too much replaced data alive, and releases unneeded history. */
void kv_ranges_round(struct node *n);
/* Closes cursors at the end of their lifetime. */
void kv_ranges_tick(struct node *n, uint64_t now_us);
uint64_t kv_ranges_deadline(const struct node *n);

#endif
