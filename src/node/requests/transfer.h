/* Leadership transfer. Private to src/node. */
#ifndef MK_NODE_REQUESTS_TRANSFER_H
#define MK_NODE_REQUESTS_TRANSFER_H

#include "node/node.h"
#include "raft/raft.h"

struct transfer {
    bool active;
    bool waiting_for_work; /* Waiting for the leader-only work to stop. */
    bool is_urgent;        /* The grace periods of leader-only work have been shortened. */
    raft_id target;        /* 0 lets the core choose. */
    raft_term term;        /* Term in which the transfer began. */
    uint64_t timeout_us;   /* Time limit once the leader-only work has stopped. */
    uint64_t deadline_us;
    node_reply_fn reply; /* NULL for internal transfers. */
    void *ctx;
};

/* Stops the leader-only work and then transfers leadership. The grace periods of that work do not
 * count toward timeout_us. */
void transfer_begin(struct node *n, raft_id target, uint64_t timeout_us, node_reply_fn reply,
                    void *ctx);
/* Shortens the grace periods for which the current transfer is waiting, if any. */
void transfer_hurry(struct node *n);
/* Transfers leadership because of a health problem, without waiting for long grace periods. If
 * a transfer is already waiting for them, hurries that one instead and does not call reply. Requires
 * transfer_can_evacuate(). */
void transfer_evacuate(struct node *n, raft_id target, uint64_t timeout_us, node_reply_fn reply,
                       void *ctx);
/* Returns true if this node leads, and can either begin a transfer or hurry the active one. */
bool transfer_can_evacuate(const struct node *n);
/* Returns the first possible successor that follows the member `after` in the circular order of the
 * membership, or 0. `accepts` is an additional condition, or NULL. */
raft_id transfer_next_voter(struct node *n, raft_id after, bool (*accepts)(struct node *, raft_id));
/* Returns an upper bound on the time that scripts take to stop any work. */
uint64_t transfer_grace_us(const struct node *n);
/* Returns true if scripts have leader-only work, which must stop before a transfer. */
bool transfer_has_leader_work(const struct node *n);
/* Returns transfer_grace_us() if there is leader-only work, and otherwise 0. */
uint64_t transfer_leader_work_grace_us(const struct node *n);
/* Returns true if another voter is connected. */
bool transfer_has_successor(struct node *n);
/* Completes the active transfer if another node leads, and fails it if this node was reelected. */
void transfer_leader_changed(struct node *n);
/* Handles the Raft core's note that it has given up on the transfer. */
void transfer_aborted(struct node *n);
/* Continues a transfer that has been waiting for the leader-only work to stop. */
void transfer_leader_idle(struct node *n);
/* Fails an overdue transfer. */
void transfer_tick(struct node *n, uint64_t now_us);
/* Returns the time at which transfer_tick() is due, or UINT64_MAX. */
uint64_t transfer_deadline(const struct node *n);
/* Fails the active transfer, if any, with ERR_SHUTDOWN. */
void transfer_close(struct node *n);

#endif
