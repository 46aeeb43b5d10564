/* Decides which peers this node trusts. Private to src/node.
 *
 * The log alone is not enough. A new or lagging node must accept a leader that its log does not list
 * yet (thesis §4.1), and must reject removed members that its log still lists. It therefore also
 * keeps a roster: the membership according to a more up-to-date log. A roster comes from the join
 * response, which is persisted, or from an authenticated member. It expires when the local commit
 * index reaches its position. It affects only connections and health, never Raft's quorums. */
#ifndef MK_NODE_CORE_ROSTER_H
#define MK_NODE_CORE_ROSTER_H

#include "node/node.h"
#include "wire/membership.h"

struct roster_state {
    struct roster received;
    raft_index recovered_index; /* Last log index when the process started. */
    raft_term broadcast_term;   /* Term of the last log entry at the latest broadcast. */
};

/* Loads the persisted roster. Call after the log has been recovered. */
void roster_load(struct node *n);
/* Returns the members of the received roster, or NULL if it has expired or there is none. */
const struct membership *roster_members(const struct node *n);
/* Returns the members of the received roster if it is ahead of the log, and otherwise the current members. */
const struct membership *roster_newest_members(const struct node *n);
/* Returns the newest record of a trusted member, or NULL. Valid until the membership changes. */
const struct membership_member *roster_find(const struct node *n, raft_id id);
/* Returns true if the removal of this member is known to be committed. */
bool roster_was_removed(const struct node *n, raft_id id);

/* Appends the encoding of this node's newest roster. */
void roster_write(const struct node *n, struct buffer *out);
void roster_send(struct node *n, raft_id peer);
void roster_broadcast(struct node *n);

#endif
