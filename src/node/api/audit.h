/* The audit trail. The node that receives an administrative request from a client records it with
 * the authenticated user: in the server log and, unless it fails, in the event history.
 * Observers can read the history, so addresses, commands, permissions and denials are only logged. */
#ifndef MK_NODE_API_AUDIT_H
#define MK_NODE_API_AUDIT_H

#include "node/api/call.h"

/* The destination of a call's reply. */
struct audit_reply {
    node_reply_fn fn;
    void *ctx;
};

/* Returns true if a client's call of this method may need a record, whatever its parameters. */
bool audit_covers_method(const struct call *c);
/* Returns a replacement for the caller's reply function, which must be called exactly once. */
struct audit_reply audit_method(const struct call *c);
/* Replaces *reply likewise if an authorized command is an administrative action (auth/actions.h) or
 * may yet be denied, and appends the arguments to propose if they differ from the client's.
 * Errors: INVALID, DENIED. */
enum err audit_command(const struct call *c, const struct machine_request *q,
                       struct audit_reply *reply, struct buffer *new_args, struct errmsg *errmsg);

#endif
