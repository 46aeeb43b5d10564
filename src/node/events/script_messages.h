/* Messaging between scripts on different nodes. Private to src/node. */
#ifndef MK_NODE_EVENTS_SCRIPT_MESSAGES_H
#define MK_NODE_EVENTS_SCRIPT_MESSAGES_H

#include <sys/queue.h>

#include "auth/share.h"
#include "node/node.h"
#include "raft/raft.h"

/* Incoming call awaiting a reply from a local script. */
struct message_call {
    TAILQ_ENTRY(message_call) link;
    uint64_t id;
    uint64_t deadline_us;
    node_reply_fn reply;
    void *ctx;
};

struct script_messages {
    TAILQ_HEAD(, message_call) waiting; /* oldest first */
    uint32_t count;
    uint64_t last_id;
    struct share_pool relays; /* Pending calls of script_messages_relay(). */
};

void script_messages_init(struct node *n);
/* Fails the waiting calls with SHUTDOWN. */
void script_messages_close(struct node *n);
/* These handle requests from local scripts. See script.h for the parameters. */
void script_messages_call(struct node *n, struct bytes params, node_reply_fn reply, void *ctx);
void script_messages_reply(struct node *n, struct bytes params);
/* Handles an incoming call: [topic, payload, timeout_ms]. */
void script_messages_receive_call(struct node *n, raft_id from, struct bytes params,
                                  node_reply_fn reply, void *ctx);
/* Fails the overdue calls with TIMEOUT. */
void script_messages_tick(struct node *n, uint64_t now_us);
uint64_t script_messages_deadline(const struct node *n);

struct relay_options {
    uint64_t timeout_us;
    share_id user;    /* whose share of the pending calls applies */
    bool has_effects; /* An interrupted call fails with OUTCOME_UNKNOWN. */
};
/* Passes an RPC method to the script host of the member named by its first parameter.
 * Replies with BUSY if the user has too many such calls pending. */
void script_messages_relay(struct node *n, const char *method, struct bytes params,
                           struct relay_options options, const struct node_caller *caller);
/* Like script_messages_relay(), for a method that has no timeout parameter. */
void script_messages_inspect(struct node *n, const char *method, struct bytes params,
                             const struct node_caller *caller);

#endif
