/* Automatic membership changes. The leader adds an invited node when it connects, promotes a
 * prospective voter when it has caught up, and commits addresses that were set with `members update
 * --offline`. Private to src/node. */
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
