#include "node/core/replies.h"

#include <stdio.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "node/node_internal.h"

/* Reply deferred to the end of the round, so that node_call() never invokes its callback
 * directly. */
struct deferred_reply {
    STAILQ_ENTRY(deferred_reply) link;
    enum err err;
    char *message;
    struct slice result;
    node_reply_fn reply;
    void *ctx;
};

void node_reply_later(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r)
{
    if (reply == NULL) {
        return;
    }
    struct deferred_reply *ready = NEW(struct deferred_reply);
    ready->err = r->err;
    ready->message = r->message != NULL ? alloc_string(r->message) : NULL;
    ready->result = r->result.size > 0 ? slice_copy(r->result) : (struct slice){0};
    ready->reply = reply;
    ready->ctx = ctx;
    STAILQ_INSERT_TAIL(&n->deferred_replies, ready, link);
    node_request_round(n);
}

void node_flush_replies(struct node *n)
{
    struct deferred_reply *ready;
    while ((ready = STAILQ_FIRST(&n->deferred_replies)) != NULL) {
        STAILQ_REMOVE_HEAD(&n->deferred_replies, link);
        node_reply(n, ready->reply, ready->ctx,
                   &(struct node_reply){.err = ready->err,
                                        .message = ready->message,
                                        .result = slice_bytes(ready->result)});
        free(ready->message);
        slice_close(&ready->result);
        free(ready);
    }
}

void node_reply(struct node *n, node_reply_fn reply, void *ctx, const struct node_reply *r)
{
    struct node_reply full = *r;
    char text[160];
    if (full.err == ERR_NOT_LEADER && full.message == NULL) {
        full.message = "no leader is known";
        if (n->leader != 0 && n->leader != n->id) {
            snprintf(text, sizeof text, "this node, %s, is not the leader; %s is", n->name,
                     members_name(n, n->leader));
            full.message = text;
        }
    } else if (full.err != ERR_OK && full.message == NULL) {
        full.message = err_message(full.err);
    }
    if (full.err == ERR_NOT_LEADER && full.leader == NULL) {
        const char *address = peers_client_address(n, raft_leader(n->raft));
        full.leader = address[0] != 0 ? address : NULL;
    }
    if (reply != NULL) {
        reply(ctx, &full);
    }
}
