/* Measures gaps between messages from the leader. Private to src/node. */
#ifndef MK_NODE_CORE_LEADER_CONTACT_H
#define MK_NODE_CORE_LEADER_CONTACT_H

#include "raft/raft.h"

struct node;

/* Longest gap between appends in one term. A gap close to the minimum election timeout indicates a
 * risk of spurious elections. */
struct leader_contact {
    raft_term term;
    uint64_t last_contact_us;
    uint64_t longest_us;
};

/* Must be called for each received message, after the core has processed it. */
void leader_contact_on_message(struct node *n, const struct raft_message *m);
/* Returns the longest gap in this term, including the current one. Returns 0 on the leader or
 * before the first append. */
uint64_t leader_contact_longest_us(const struct node *n);

#endif
