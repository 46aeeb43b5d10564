/* Changes of the membership that the leader makes by itself. Private to this folder.
 *   - an invited node that has come becomes a member
 *   - a learner that is meant to vote becomes a voter when it has caught up
 *   - an address set by `members update --offline` is written to the log */
#ifndef MK_NODE_OWN_CHANGES_H
#define MK_NODE_OWN_CHANGES_H

#include "node/node.h"
#include "raft/raft.h"
#include "wire/membership.h"

enum { NEWCOMERS_MAX = 8 };

struct own_changes {
    /* New data directories that answered where somebody was invited: id, name and key. */
    struct membership_member newcomers[NEWCOMERS_MAX];
    uint32_t newcomers_count;
    uint64_t due_us; /* when to look again; UINT64_MAX: there is nothing to do */
};

void own_changes_init(struct node *n);
/* A node without a cluster has answered. If it was invited and this node leads, it becomes a
 * member. */
void own_changes_met(struct node *n, const struct node_peer *peer);
/* Look soon: this node has become leader, or something about the members has changed. */
void own_changes_review(struct node *n);
void own_changes_tick(struct node *n, uint64_t now_us);
uint64_t own_changes_deadline(const struct node *n);

#endif
