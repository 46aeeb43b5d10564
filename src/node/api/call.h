/* A method call in progress, and the functions with which its handler replies. */
#ifndef MK_NODE_API_CALL_H
#define MK_NODE_API_CALL_H

#include "node/node.h"

/* Valid only until the handler returns. A handler that replies later copies *caller. */
struct call {
    struct node *n;
    const struct node_caller *caller;
    const struct node_method *method; /* NULL if it is unknown, but never in a handler. */
    struct bytes params;
};

/* These queue the reply, which is delivered at the end of the round. ERR_DENIED for a user is also
 * added to the audit trail. */
void call_reply(const struct call *c, const struct node_reply *r);
void call_reply_status(const struct call *c, enum err err, const char *message);
/* Replies with the encoded result and closes the buffer. */
void call_reply_buffer(const struct call *c, struct buffer *result);
/* Replies with ERR_INVALID and the given message, or the parameter synopsis if message is NULL. */
void call_reject_params(const struct call *c, const char *message);

/* Looks up a member by name; an empty name yields 0. Replies with an error and returns false if the
 * name is unknown. */
bool call_find_member(const struct call *c, struct bytes name, raft_id *out);

#endif
