/* Cluster bootstrap and admission of a node with a new data directory. Private to src/node.
 *
 * A new data directory has a random member ID and no cluster ID. The node joins a cluster in one of
 * two ways:
 *
 *   - All configured initial members are running with new directories. The member whose name sorts
 *     first collects their IDs and creates the cluster. A majority is not sufficient, because empty
 *     nodes could then outvote a node that has data.
 *   - A member of an existing cluster connects after this node's ID was added to the membership.
 *
 * The node then persists the cluster ID, the initial members and a roster (roster.h). The initial
 * members apply until the log replaces them. The list in the configuration is not used again. */
#ifndef MK_NODE_MEMBERSHIP_BOOTSTRAP_H
#define MK_NODE_MEMBERSHIP_BOOTSTRAP_H

#include "node/node.h"
#include "wire/membership.h"

struct bootstrap {
    struct membership initial; /* Configured members; an ID is 0 until that member is contacted. */
    uint64_t bootstrap_hash;   /* Hash of the cluster name and initial member names. */
    bool is_coordinator;       /* This node coordinates the bootstrap. */
    /* Peer that knows this node by a different ID, which indicates a replaced disk. */
    char claimed_by[MEMBER_NAME_MAX + 1];
};

/* Bootstraps immediately if this node is the only initial member or all IDs are given (in tests).
 * Encodes the members into out and returns the cluster ID, or returns 0 if the node must wait. */
uint64_t bootstrap_try_immediate(const struct node *n, const struct membership *initial,
                                 struct buffer *out);
/* Records the configured initial members, and decides whether this node coordinates. */
void bootstrap_init(struct node *n, const struct membership *initial);
/* Writes the reply to a join request, including the bootstrap data for node_join(). */
void bootstrap_write_reply(const struct node *n, raft_id joiner, struct buffer *out);
/* Records a connection attempt received before this node has joined a cluster. */
void bootstrap_on_peer_attempt(struct node *n, const struct node_peer *peer);

#endif
