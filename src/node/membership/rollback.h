/* Detects a data directory that was replaced by an older copy. Private to src/node.
 *
 * A leader records the last committed entry that each peer has acknowledged. Committed entries are
 * never truncated, so the record stays valid after a leader change. It is kept in memory and sent
 * to the peer on every new link:
 *
 *     notify acknowledged [index, term]
 *
 * A node that lacks this entry is quarantined until it receives the entry again (quarantine.h). */
#ifndef MK_NODE_MEMBERSHIP_ROLLBACK_H
#define MK_NODE_MEMBERSHIP_ROLLBACK_H

#include "node/node.h"

struct rollback {
    struct raft_pos lost; /* Last entry that this node acknowledged and then lost, or {0}. */
    bool rejected;        /* A leader rejected this node's log without naming an entry. */
};

/* Records the peers' acknowledgments after a Raft step, if this node is the leader. */
void rollback_record_progress(struct node *n);
void rollback_send_evidence(struct node *n, raft_id peer);
void rollback_receive_evidence(struct node *n, raft_id from, struct bytes params);
/* Clears the rollback reports that no longer apply. Returns the vote floor (raft.h) to enforce for
 * the remaining reports, or {0} if there are none. */
struct raft_pos rollback_review(struct node *n);

#endif
