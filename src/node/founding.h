/* How a node with a new data directory gets into a cluster. Private to this folder.
 *
 * A new directory has a member id of its own and no cluster. The node waits until
 *
 *   - the first members that its configuration names are all there, each with a new directory. The
 *     one whose name comes first asks the others, founds the cluster, and tells them. It needs all
 *     of them, never a majority: new disks must not outvote one that has data;
 *   - or a member of a cluster dials it that has its id in the membership.
 *
 * The node then persists the cluster ID, the initial members and a roster (roster.h). The initial
 * members apply until the log replaces them. The list in the configuration is not used again. */
#ifndef MK_NODE_FOUNDING_H
#define MK_NODE_FOUNDING_H

#include "node/node.h"
#include "wire/membership.h"

struct founding {
    struct membership first; /* as the configuration names them; an id is 0 until it was met */
    uint64_t founders;       /* their names and the cluster's, as a hash */
    bool founds;             /* this node asks the others */
    /* A member of a cluster that knows this node by another directory: the disk was replaced. */
    char claimed_by[MEMBER_NAME_MAX + 1];
};

/* For a cluster that can begin without waiting: this node is the only first member, or (in tests)
 * all ids are given. Returns the cluster's id and writes its first members. 0: the node has to
 * wait. */
uint64_t founding_at_once(const struct node *n, const struct membership *first, struct buffer *out);
void founding_init(struct node *n, const struct membership *first);
/* Must this node connect to first member i, to found the cluster? */
bool founding_wants(const struct node *n, uint32_t i);
/* Why this node is in no cluster, and what to do; NULL: it is in one. Scratch. */
const char *founding_reason(struct node *n);
/* The answer to a node that joins by a token: {cluster, name, founding}; founding is for
 * node_join(). */
void founding_answer(const struct node *n, raft_id newcomer, struct buffer *out);
/* This node is in no cluster, and a peer has tried to connect. */
void founding_asked(struct node *n, const struct node_peer *peer);

#endif
