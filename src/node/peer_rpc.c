/* Requests from node to node, as MessagePack-RPC in frames of the peer links. They ask what a
 * client could ask (the receiver answers with its node_call()), and what only nodes say:
 *
 *     notify  about   [client_address, http_address, name, rules]   on each new link
 *     notify  acknowledged [index, term]                 rollback.h
 *     notify  append  [entry, ...]                       commands for the leader's log
 *     notify  refused [session, seq, error]              the leader will not take that one
 *     notify  disk_full []                               the sender's is: disk_full.c
 *     notify  online  [term, number, members]            presence.c
 *     notify  message [topic, payload]                   to scripts: script_messages.c
 *     request message_call [topic, payload, timeout_ms]  likewise
 *     request state_compare, notify state_differs        hash_check.h
 *
 * A frame may be lost: a request then times out, and whoever sends commands sends them again. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "node/methods.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/rpc.h"
#include "wire/writer.h"

enum {
    ENTRY_BYTES_MAX = 64 << 20,
    WAITING_MAX = 1024, /* The list is scanned on every round. */
};

void peer_rpc_init(struct node *n)
{
    TAILQ_INIT(&n->peer_rpc.waiting);
    /* Start at a random ID so that a late response to the previous process cannot match a new
     * request and cause a stale read. */
    n->peer_rpc.next_msgid = (uint32_t)entropy_u64(n->ports.entropy);
}

static void complete_request(struct node *n, struct peer_rpc_pending *r,
                             const struct node_reply *reply)
{
    TAILQ_REMOVE(&n->peer_rpc.waiting, r, link);
    n->peer_rpc.count--;
    node_reply_later(n, r->reply, r->ctx, reply);
    free(r);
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
static void prepare_request(struct node *n, const struct peer_rpc_call *q, struct bytes params)
{
    struct peer_rpc_pending *r = NEW(struct peer_rpc_pending);
    *r = (struct peer_rpc_pending){.msgid = ++n->peer_rpc.next_msgid,
                                   .to = q->to,
                                   .deadline_us = node_now(n) + q->timeout_us,
                                   .mutating = q->mutating,
                                   .reply = q->reply,
                                   .ctx = q->ctx};
    TAILQ_INSERT_TAIL(&n->peer_rpc.waiting, r, link);
    n->peer_rpc.count++;
    buffer_clear(&n->scratch);
    rpc_write_request(&n->scratch, r->msgid, bytes_of_string(q->method), params);
}

static void send_request(struct node *n, const struct peer_rpc_call *q, struct bytes params)
{
    prepare_request(n, q, params);
    peers_send_frame(n, q->to, buffer_bytes(&n->scratch));
}

void peer_rpc_request(struct node *n, raft_id to, const char *method, struct bytes params,
                      uint64_t timeout_us, node_reply_fn reply, void *ctx)
{
    const struct peer_rpc_call q = {
        .to = to, .method = method, .timeout_us = timeout_us, .reply = reply, .ctx = ctx};
    send_request(n, &q, params);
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
    send_request(n, &q, params);
}

enum err peer_rpc_request_low_priority(struct node *n, const struct peer_rpc_call *q,
                                       struct bytes params)
{
    if (n->peer_rpc.count >= WAITING_MAX / 2) { /* Reserve half for normal-priority requests. */
        return ERR_BUSY;
    }
    prepare_request(n, q, params);
    if (peers_send_low_priority(n, q->to, buffer_bytes(&n->scratch))) {
        return ERR_OK;
    }
    struct peer_rpc_pending *r = TAILQ_LAST(&n->peer_rpc.waiting, peer_rpc_list);
    TAILQ_REMOVE(&n->peer_rpc.waiting, r, link);
    n->peer_rpc.count--;
    free(r);
    return ERR_BUSY;
}

enum err peer_rpc_notify_low_priority(struct node *n, raft_id to, const char *method,
                                      struct bytes params)
{
    buffer_clear(&n->scratch);
    rpc_write_notify(&n->scratch, bytes_of_string(method), params);
    return peers_send_low_priority(n, to, buffer_bytes(&n->scratch)) ? ERR_OK : ERR_BUSY;
}

void peer_rpc_notify(struct node *n, raft_id to, const char *method, struct bytes params)
{
    buffer_clear(&n->scratch);
    rpc_write_notify(&n->scratch, bytes_of_string(method), params);
    peers_send_frame(n, to, buffer_bytes(&n->scratch));
}

void peer_rpc_send_node_info(struct node *n, raft_id peer)
{
    struct buffer params = {0};
    write_array(&params, 3);
    write_text(&params, n->client_address);
    write_text(&params, n->http_address);
    write_u64(&params, cluster_version_supported(n));
    peer_rpc_notify(n, peer, "about", buffer_bytes(&params));
    buffer_close(&params);
}

/* ---- receiving ------------------------------------------------------------------------------ */

static void on_node_info(struct node *n, raft_id from, struct bytes params)
{
    struct peer_link *o;
    char client[sizeof o->client_address], http[sizeof o->http_address];
    struct reader r = reader_of(params);
    read_array_of(&r, 3);
    read_text(&r, client, sizeof client);
    read_text(&r, http, sizeof http);
    uint32_t max_version = read_u32_max(&r, UINT32_MAX);
    if (reader_end(&r) != ERR_OK) {
        return;
    }
    o = peers_find(n, from);
    if (o != NULL) {
        memcpy(o->client_address, client, sizeof client);
        memcpy(o->http_address, http, sizeof http);
        o->max_version = max_version;
        reconcile_schedule(n);
    }
}

static void on_forwarded_entries(struct node *n, raft_id from, struct bytes params)
{
    struct reader r = reader_of(params);
    uint32_t count = read_array(&r);
    for (uint32_t i = 0; i < count; i++) {
        struct bytes body = read_bin(&r, ENTRY_BYTES_MAX);
        if (r.err != ERR_OK) {
            return;
        }
        proposals_add_forwarded(n, from, body);
    }
}

static void on_command_rejected(struct node *n, struct bytes params)
{
    uint8_t session[ENTRY_SESSION_BYTES];
    char code[32];
    struct reader r = reader_of(params);
    read_array_of(&r, 3);
    read_fixed_bin(&r, session, sizeof session);
    uint64_t seq = read_u64(&r);
    read_text(&r, code, sizeof code);
    if (reader_end(&r) == ERR_OK && err_from_name(code) != ERR_COUNT &&
        err_from_name(code) != ERR_OK) {
        proposals_rejected(n, session, seq, err_from_name(code));
    }
}

struct incoming_request {
    struct node *n;
    raft_id from;
    uint32_t msgid;
    bool low_priority; /* Send the response at low priority. */
};

static void send_response(void *ctx, const struct node_reply *reply)
{
    struct incoming_request *in = ctx;
    struct buffer frame = {0};
    if (reply->err == ERR_OK) {
        rpc_write_result(&frame, in->msgid, reply->result);
    } else {
        struct rpc_error error = {.code = bytes_of_string(err_name(reply->err)),
                                  .message = bytes_of_string(reply->message),
                                  .data = reply->result};
        rpc_write_error(&frame, in->msgid, &error);
    }
    if (in->low_priority) {
        peers_send_low_priority(in->n, in->from, buffer_bytes(&frame));
    } else {
        peers_send_frame(in->n, in->from, buffer_bytes(&frame));
    }
    buffer_close(&frame);
    free(in);
}

static bool is_leader_only(struct bytes name)
{
    const struct node_method *method = node_method_find(name);
    return method != NULL && (method->flags & METHOD_LEADER_ONLY) != 0;
}

static void receive_request(struct node *n, raft_id from, const struct rpc_message *m)
{
    struct incoming_request *in = NEW(struct incoming_request);
    *in = (struct incoming_request){.n = n, .from = from, .msgid = m->msgid};
    in->low_priority = bytes_is(m->method, "message_call") || bytes_is(m->method, "snapshot_read");
    if (bytes_is(m->method, "message_call")) {
        script_messages_receive_call(n, from, m->params, send_response, in);
        return;
    }
    if (bytes_is(m->method, "state_compare")) {
        struct buffer sums = {0};
        hash_check_write_reply(n, m->params, &sums);
        node_reply_later(n, send_response, in, &(struct node_reply){.result = buffer_bytes(&sums)});
        buffer_close(&sums);
        return;
    }
    if (!node_is_leader(n) && is_leader_only(m->method)) {
        node_reply_later(n, send_response, in, &(struct node_reply){.err = ERR_NOT_LEADER});
        return;
    }
    node_call(n, m->method, m->params, send_response, in);
}

static void receive_response(struct node *n, raft_id from, const struct rpc_message *m)
{
    struct peer_rpc_pending *r;
    TAILQ_FOREACH (r, &n->peer_rpc.waiting, link) {
        if (r->msgid == m->msgid && r->to == from) {
            break;
        }
    }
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

void peer_rpc_receive(struct node *n, raft_id from, struct slice frame)
{
    struct rpc_message m;
    enum err e = rpc_decode(slice_bytes(frame), &m);
    if (e != ERR_OK) {
        node_log_dropped_frame(n, from, "malformed request", e);
        return;
    }
    switch (m.type) {
    case RPC_REQUEST:
        receive_request(n, from, &m);
        break;
    case RPC_RESPONSE:
        receive_response(n, from, &m);
        break;
    case RPC_NOTIFY:
        if (bytes_is(m.method, "about")) {
            on_node_info(n, from, m.params);
        } else if (bytes_is(m.method, "acknowledged")) {
            rollback_receive_evidence(n, from, m.params);
        } else if (bytes_is(m.method, "members")) {
            roster_receive(n, from, m.params);
        } else if (bytes_is(m.method, "append")) {
            on_forwarded_entries(n, from, m.params);
        } else if (bytes_is(m.method, "refused")) {
            on_command_rejected(n, m.params);
        } else if (bytes_is(m.method, "disk_full")) {
            disk_full_on_peer_status(n, from, true);
        } else if (bytes_is(m.method, "disk_available")) {
            disk_full_on_peer_status(n, from, false);
        } else if (bytes_is(m.method, "online")) {
            presence_on_update(n, from, m.params);
        } else if (bytes_is(m.method, "state_diverged")) {
            hash_check_on_result(n, from, m.params);
        } else if (bytes_is(m.method, "message")) {
            script_messages_receive(n, from, m.params);
        }
        break;
    }
}

/* ---- Timeouts and link failures -------------------------------------------------------------- */

void peer_rpc_link_down(struct node *n, raft_id peer)
{
    struct peer_rpc_pending *r = TAILQ_FIRST(&n->peer_rpc.waiting);
    while (r != NULL) {
        struct peer_rpc_pending *next = TAILQ_NEXT(r, link);
        if (r->to == peer) {
            fail_request(n, r, ERR_UNREACHABLE);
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
