/* Decides whether a full disk or a shutdown makes the node refuse requests. health/disk_full.c and
 * shutdown.c maintain the state that these functions read. Private to src/node. */
#ifndef MK_NODE_REQUESTS_REFUSAL_H
#define MK_NODE_REQUESTS_REFUSAL_H

#include "raft/raft.h"

struct node;

/* Returns the error message for requests that are rejected while refusal_is_disk_full() is true. */
const char *refusal_local_disk_reason(const struct node *n);

/* Returns an error message if this node or a quorum lacks space for new commands, otherwise
 * NULL. */
const char *refusal_disk_reason(const struct node *n);

/* Returns true if the local log cannot grow. Requests that depend on new entries must be rejected
 * so that clients try another node. */
bool refusal_is_disk_full(const struct node *n);

/* Returns the last index that can be applied without more disk space. */
raft_index refusal_last_storable_index(struct node *n);

/* Returns true if this node has been removed, or if the cluster has other members but no voter is
 * connected. */
bool refusal_is_isolated(struct node *n);

/* Returns true if requests must be rejected because the node is draining, or is isolated during
 * shutdown. */
bool refusal_is_shutting_down(struct node *n);

#endif
