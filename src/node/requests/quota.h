/* Replicated limit on the total data size of all state machines. Private to src/node.
 *
 * This module stores the limit and reports on it; machines_apply() enforces it. Session records
 * have a separate, fixed budget (sessions.h). If they shared the quota, recording the outcome
 * of a delete could use more space than the delete frees.
 *
 *     00 'q'   [limit_bytes, reserve_limit_bytes]; absent until the quota is first set */
#ifndef MK_NODE_REQUESTS_QUOTA_H
#define MK_NODE_REQUESTS_QUOTA_H

#include "machine/machine.h"

struct node;
struct problems;

/* These values affect the outcome of commands, so they must be the same on all nodes. */
enum {
    QUOTA_DEFAULT_BYTES = 64 << 20,
    QUOTA_MIN_BYTES = 64 << 10,
    /* Space beyond the limit for the commands that call meta.quota("reserve"). */
    QUOTA_RESERVE_BYTES = 8 << 20,
};
#define QUOTA_MAX_BYTES (UINT64_C(1) << 40)

struct quota {
    struct machine_quota limits; /* copy of the replicated record */
};

/* Reads the quota from the state. Call it whenever the state has been created or replaced. */
void quota_load(struct node *n);
/* Applies a command for PERMISSIONS_QUOTA_MACHINE. The only supported command is ["set", {bytes}].
 * Appends {limit_bytes, used_bytes} to n->apply.result. Errors: INVALID. */
enum err quota_apply(struct node *n, struct bytes payload, struct errmsg *errmsg);
/* Reports a state that is close to its quota, and a quota that is too large for this node's memory.
 * Forgets the latest refused write unless it is being reported. */
void quota_check_health(struct node *n, struct problems *out);
/* Appends the map {limit_bytes, reserve_limit_bytes, used_bytes}. */
void quota_write_status(const struct node *n, struct buffer *out);

#endif
