/* Delivers replies to the callers of node_call(). */
#ifndef MK_NODE_CORE_REPLIES_H
#define MK_NODE_CORE_REPLIES_H

#include "node/node.h"

/* Queues a reply for the end of the round. The message and result are copied. */
void node_reply_later(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r);
/* Delivers the queued replies, including replies that their callbacks queue. */
void node_flush_replies(struct node *n);
/* Replies immediately, filling in a default message and leader hint. Must not be called from
 * node_call(). */
void node_reply(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r);

#endif
