/* RPC between nodes over the Raft links. Private to src/node. */
#ifndef MK_NODE_CORE_PEER_RPC_H
#define MK_NODE_CORE_PEER_RPC_H

#include <sys/queue.h>

#include "node/node.h"
#include "raft/raft.h"
#include "wire/rpc.h"

/* Outgoing request awaiting a response. */
struct peer_rpc_pending {
    TAILQ_ENTRY(peer_rpc_pending) link;
    uint32_t msgid;
    raft_id to;
    uint64_t deadline_us;
    bool mutating; /* This and the following fields are as in struct peer_rpc_call. */
    bool removes_self;
    node_reply_fn reply;
    void *ctx;
};

struct peer_rpc {
    TAILQ_HEAD(, peer_rpc_pending) waiting;
    uint32_t count;
    uint32_t next_msgid;
};

struct peer_rpc_call {
    raft_id to;
    const char *method;
    uint64_t timeout_us;
    bool mutating;     /* Has side effects, so a lost response means an unknown outcome. */
    bool removes_self; /* See peer_rpc_confirm_removal(). */
    node_reply_fn reply;
    void *ctx;
};

void peer_rpc_init(struct node *n);
void peer_rpc_close(struct node *n);
/* Returns true if too many requests are pending to forward another client request. */
bool peer_rpc_is_full(const struct node *n);
/* Returns true if the limit for ordinary users has been reached. The other half of the capacity is
 * reserved for administrators. */
bool peer_rpc_is_half_full(const struct node *n);
/* Sends a request. The reply callback runs exactly once, and never during this call. The limits
 * above are not enforced here. */
void peer_rpc_send(struct node *n, const struct peer_rpc_call *q, struct bytes params);
/* Calls a method on a peer. Fails with TIMEOUT or UNREACHABLE if no response arrives. */
void peer_rpc_request(struct node *n, raft_id to, const char *method, struct bytes params,
                      uint64_t timeout_us, node_reply_fn reply, void *ctx);
/* Like peer_rpc_request(), but reports a missing response as OUTCOME_UNKNOWN. */
void peer_rpc_request_mutating(struct node *n, raft_id to, const char *method, struct bytes params,
                               uint64_t timeout_us, node_reply_fn reply, void *ctx);
void peer_rpc_notify(struct node *n, raft_id to, const char *method, struct bytes params);
/* Overtakes the frames that wait for the link, which must be congested. params must be small. */
void peer_rpc_notify_urgently(struct node *n, raft_id to, const char *method, struct bytes params);
/* Sends a request behind the Raft traffic. Errors: BUSY (queue full), in which case the reply
 * callback is not called. */
enum err peer_rpc_request_low_priority(struct node *n, const struct peer_rpc_call *q,
                                       struct bytes params);
void peer_rpc_on_response(struct node *n, raft_id from, const struct rpc_message *m);
void peer_rpc_link_down(struct node *n, raft_id peer);
/* Completes the requests to remove this node. The leader closes the link when it commits the
 * removal, so it cannot respond. These requests therefore outlast the link. */
void peer_rpc_confirm_removal(struct node *n, struct bytes result);
void peer_rpc_tick(struct node *n, uint64_t now_us);
uint64_t peer_rpc_deadline(const struct node *n);

#endif
