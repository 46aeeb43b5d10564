/* Processes membership updates: committed configurations, and rosters received from peers. */
#ifndef MK_NODE_MEMBERSHIP_UPDATES_H
#define MK_NODE_MEMBERSHIP_UPDATES_H

#include "node/node.h"

/* Handles a committed configuration entry. Removed members are rejected from now on. */
void members_applied(struct node *n, raft_index index);
/* Handles all configuration entries up to index after a resync. */
void members_apply_through(struct node *n, raft_index index);
/* Broadcasts the roster when the log receives an entry from a new term, because a new leader can
 * undo an uncommitted membership change. */
void roster_round(struct node *n);
/* Adopts an encoded roster if it is newer than both the log and the current roster. */
void roster_receive(struct node *n, raft_id from, struct bytes encoded);

#endif
