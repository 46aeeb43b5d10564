/* Sends MessagePack-RPC requests and notifications over the peer links and matches the responses.
 * Frames can be lost: a request then times out, and the caller decides whether to retry. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "node/node_internal.h"
#include "wire/rpc.h"

enum {
    WAITING_MAX = 1024, /* The list is scanned on every round. */
};

void peer_rpc_init(struct node *n)
{
    TAILQ_INIT(&n->peer_rpc.waiting);
    /* Start at a random ID so that a late response to the previous process cannot match a new
     * request and cause a stale read. */
    n->peer_rpc.next_msgid = (uint32_t)entropy_u64(n->ports.entropy);
}

static void free_request(struct node *n, struct peer_rpc_pending *r)
{
    TAILQ_REMOVE(&n->peer_rpc.waiting, r, link);
    n->peer_rpc.count--;
    free(r);
}

static void complete_request(struct node *n, struct peer_rpc_pending *r,
                             const struct node_reply *reply)
{
    node_reply_later(n, r->reply, r->ctx, reply);
    free_request(n, r);
}

/* Fails a request that received no response. */
static void fail_request(struct node *n, struct peer_rpc_pending *r, enum err err)
{
    complete_request(n, r, &(struct node_reply){.err = r->mutating ? ERR_OUTCOME_UNKNOWN : err});
}

void peer_rpc_close(struct node *n)
{
    struct peer_rpc_pending *r;
    while ((r = TAILQ_FIRST(&n->peer_rpc.waiting)) != NULL) {
        fail_request(n, r, ERR_SHUTDOWN);
    }
}

bool peer_rpc_is_full(const struct node *n)
{
    return n->peer_rpc.count >= WAITING_MAX;
}

bool peer_rpc_is_half_full(const struct node *n)
{
    return n->peer_rpc.count >= WAITING_MAX / 2;
}

/* Registers a pending request and encodes it into the scratch buffer. */
static struct peer_rpc_pending *prepare_request(struct node *n, const struct peer_rpc_call *q,
                                                struct bytes params)
{
    struct peer_rpc_pending *r = NEW(struct peer_rpc_pending);
    *r = (struct peer_rpc_pending){.msgid = ++n->peer_rpc.next_msgid,
                                   .to = q->to,
                                   .deadline_us = node_now(n) + q->timeout_us,
                                   .mutating = q->mutating,
                                   .removes_self = q->removes_self,
                                   .reply = q->reply,
                                   .ctx = q->ctx};
    TAILQ_INSERT_TAIL(&n->peer_rpc.waiting, r, link);
    n->peer_rpc.count++;
    buffer_clear(&n->scratch);
    rpc_write_request(&n->scratch, r->msgid, bytes_of_string(q->method), params);
    return r;
}

void peer_rpc_send(struct node *n, const struct peer_rpc_call *q, struct bytes params)
{
    prepare_request(n, q, params);
    peers_send_frame(n, q->to, buffer_bytes(&n->scratch));
}

void peer_rpc_request(struct node *n, raft_id to, const char *method, struct bytes params,
                      uint64_t timeout_us, node_reply_fn reply, void *ctx)
{
    const struct peer_rpc_call q = {
        .to = to, .method = method, .timeout_us = timeout_us, .reply = reply, .ctx = ctx};
    peer_rpc_send(n, &q, params);
}

void peer_rpc_request_mutating(struct node *n, raft_id to, const char *method, struct bytes params,
                               uint64_t timeout_us, node_reply_fn reply, void *ctx)
{
    const struct peer_rpc_call q = {.to = to,
                                    .method = method,
                                    .timeout_us = timeout_us,
                                    .mutating = true,
                                    .reply = reply,
                                    .ctx = ctx};
    peer_rpc_send(n, &q, params);
}

enum err peer_rpc_request_low_priority(struct node *n, const struct peer_rpc_call *q,
                                       struct bytes params)
{
    if (peer_rpc_is_half_full(n)) { /* Reserve half for normal-priority requests. */
        return ERR_BUSY;
    }
    struct peer_rpc_pending *r = prepare_request(n, q, params);
    if (peers_send_low_priority(n, q->to, buffer_bytes(&n->scratch))) {
        return ERR_OK;
    }
    free_request(n, r);
    return ERR_BUSY;
}

void peer_rpc_notify(struct node *n, raft_id to, const char *method, struct bytes params)
{
    buffer_clear(&n->scratch);
    rpc_write_notify(&n->scratch, bytes_of_string(method), params);
    peers_send_frame(n, to, buffer_bytes(&n->scratch));
}

void peer_rpc_notify_urgently(struct node *n, raft_id to, const char *method, struct bytes params)
{
    buffer_clear(&n->scratch);
    rpc_write_notify(&n->scratch, bytes_of_string(method), params);
    peers_send_urgent(n, to, buffer_bytes(&n->scratch));
}

/* ---- receiving ------------------------------------------------------------------------------ */

static struct peer_rpc_pending *find_request(const struct node *n, raft_id to, uint32_t msgid)
{
    struct peer_rpc_pending *r;
    TAILQ_FOREACH (r, &n->peer_rpc.waiting, link) {
        if (r->msgid == msgid && r->to == to) {
            return r;
        }
    }
    return NULL;
}

void peer_rpc_on_response(struct node *n, raft_id from, const struct rpc_message *m)
{
    struct peer_rpc_pending *r = find_request(n, from, m->msgid);
    if (r == NULL) {
        return; /* The request has timed out. */
    }
    if (rpc_is_nil(m->error)) {
        complete_request(n, r, &(struct node_reply){.err = ERR_OK, .result = m->result});
        return;
    }
    struct rpc_error error;
    char code[32] = "";
    char message[256] = "";
    if (rpc_error_decode(m->error, &error) == ERR_OK) {
        snprintf(code, sizeof code, "%.*s", (int)error.code.size, (const char *)error.code.data);
        snprintf(message, sizeof message, "%.*s", (int)error.message.size,
                 (const char *)error.message.data);
    }
    enum err err = err_from_name(code);
    bool known = err != ERR_COUNT && err != ERR_OK;
    complete_request(n, r,
                     &(struct node_reply){.err = known ? err : ERR_INVALID,
                                          .message = message[0] != 0 ? message : NULL});
}

/* ---- Timeouts and link failures -------------------------------------------------------------- */

void peer_rpc_link_down(struct node *n, raft_id peer)
{
    struct peer_rpc_pending *r = TAILQ_FIRST(&n->peer_rpc.waiting);
    while (r != NULL) {
        struct peer_rpc_pending *next = TAILQ_NEXT(r, link);
        if (r->to == peer && !r->removes_self) {
            fail_request(n, r, ERR_UNREACHABLE);
        }
        r = next;
    }
}

void peer_rpc_confirm_removal(struct node *n, struct bytes result)
{
    struct peer_rpc_pending *r = TAILQ_FIRST(&n->peer_rpc.waiting);
    while (r != NULL) {
        struct peer_rpc_pending *next = TAILQ_NEXT(r, link);
        if (r->removes_self) {
            complete_request(n, r, &(struct node_reply){.err = ERR_OK, .result = result});
        }
        r = next;
    }
}

void peer_rpc_tick(struct node *n, uint64_t now_us)
{
    struct peer_rpc_pending *r = TAILQ_FIRST(&n->peer_rpc.waiting);
    while (r != NULL) {
        struct peer_rpc_pending *next = TAILQ_NEXT(r, link);
        if (now_us >= r->deadline_us) {
            fail_request(n, r, ERR_TIMEOUT);
        }
        r = next;
    }
}

uint64_t peer_rpc_deadline(const struct node *n)
{
    uint64_t at = UINT64_MAX;
    const struct peer_rpc_pending *r;
    TAILQ_FOREACH (r, &n->peer_rpc.waiting, link) {
        if (r->deadline_us < at) {
            at = r->deadline_us;
        }
    }
    return at;
}
