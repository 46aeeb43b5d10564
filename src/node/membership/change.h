/* Single-server membership change requests. Private to src/node. */
#ifndef MK_NODE_MEMBERSHIP_CHANGE_H
#define MK_NODE_MEMBERSHIP_CHANGE_H

#include "node/membership/member_change.h"
#include "node/node.h"
#include "raft/raft.h"

struct change_request {
    struct member_change change;
    const char *method; /* Original RPC, for forwarding to the leader. Borrowed. */
    struct bytes params;
    uint64_t timeout_us;
    node_reply_fn reply;
    void *ctx;
};

/* Membership change in progress on the leader. */
struct change {
    bool active;
    struct change_request request;
    struct raft_pos at; /* Log position; index 0 if not yet proposed. */
    /* The request is redundant or invalid under the leader's current membership. That membership
     * may be uncommitted or stale, so the leader commits an empty entry before returning the
     * result. */
    bool is_noop;
    enum err result; /* If is_noop, the reply: OK for a redundant request, or else the error. */
    struct errmsg errmsg; /* Message for that error. */
    bool tried;           /* Already attempted; retry at retry_us if the core was busy. */
    uint64_t retry_us;
    uint64_t deadline_us;
};

/* Starts a membership change. Replies with the new member list or, for MEMBER_CHANGE_JOIN, the
 * bootstrap information (bootstrap.h). */
void change_begin(struct node *n, const struct change_request *q);
/* Makes the first attempt to propose a change that has begun. */
void change_round(struct node *n);
/* Completes the change if the applied entry has its index. */
void change_applied(struct node *n, struct raft_pos pos);
/* Fails the pending change if an installed snapshot covers its entry. */
void change_on_snapshot_installed(struct node *n);
/* Answers the forwarded requests to remove this node, once a peer has reported the removal. */
void change_on_removed(struct node *n);
void change_tick(struct node *n, uint64_t now_us);
uint64_t change_deadline(const struct node *n);
void change_close(struct node *n);

#endif
