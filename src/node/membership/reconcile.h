/* Changes of the membership that the leader makes by itself. Private to this folder.
 *   - an invited node that has come becomes a member
 *   - a learner that is meant to vote becomes a voter when it has caught up
 *   - an address set by `members update --offline` is written to the log */
#ifndef MK_NODE_MEMBERSHIP_RECONCILE_H
#define MK_NODE_MEMBERSHIP_RECONCILE_H

#include "node/node.h"
#include "raft/raft.h"
#include "wire/membership.h"

enum { JOINERS_MAX = 8 };

struct reconcile {
    /* Invited nodes that have responded (ID, name and key). */
    struct membership_member joiners[JOINERS_MAX];
    uint32_t joiners_count;
    uint64_t due_us; /* Time of the next check, or UINT64_MAX. */
};

void reconcile_init(struct node *n);
/* Queues a new node for admission if it was invited and this node is the leader. */
void reconcile_on_new_peer(struct node *n, const struct node_peer *peer);
/* Schedules a check after a leadership or membership change. */
void reconcile_schedule(struct node *n);
void reconcile_tick(struct node *n, uint64_t now_us);
uint64_t reconcile_deadline(const struct node *n);

#endif
