/* Node status reporting. Private to src/node. */
#ifndef MK_NODE_STATUS_H
#define MK_NODE_STATUS_H

#include "base/bytes.h"
#include "raft/raft.h"

struct node;

void status_members(struct node *n, struct buffer *out);
/* Writes the installed state machines as [{name, version, hash}, ...]. */
void status_machines(const struct node *n, struct buffer *out);
/* Returns the leader's client address, or NULL if unknown. */
const char *status_leader_client_address(struct node *n);
/* Returns a member's HTTP address, or "" if it is unknown or disabled. */
const char *status_http_address(struct node *n, raft_id id);

#endif
