/* Dispatches RPC frames from authenticated peers. A peer can call every client method, and also
 * the internal requests and notifications that this module defines. */
#ifndef MK_NODE_API_PEER_METHODS_H
#define MK_NODE_API_PEER_METHODS_H

#include "node/node.h"

void peer_methods_dispatch(struct node *n, raft_id from, struct slice frame);
/* Sends this node's addresses and highest supported cluster version to a peer. */
void peer_methods_send_node_info(struct node *n, raft_id peer);

#endif
