/* Implements mk.cluster.call. A call goes to a handler and receives exactly one reply or error.
 * Calls share the peer links with Raft at a lower priority. Excess calls are refused and counted. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "base/text.h"
#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    CALLS_MAX = 1024, /* Pending incoming calls from all nodes. */
    /* Pending relayed calls of all non-administrators. The limit is low because each reply can be
     * as large as the maximum message size. */
    RELAYS_MAX = 128,
    DEFAULT_TIMEOUT_MS = 5000,
    INSPECT_TIMEOUT_US = 4000000, /* Shorter than a client's default timeout. */
    TIMEOUT_MS_MAX = 600000,
};

void script_messages_init(struct node *n)
{
    TAILQ_INIT(&n->messages.waiting);
    n->messages.relays.capacity = RELAYS_MAX;
}

static void reply_error(struct node *n, node_reply_fn reply, void *ctx, enum err err,
                        const char *message)
{
    node_reply_later(n, reply, ctx, &(struct node_reply){.err = err, .message = message});
}

/* ---- Incoming calls -------------------------------------------------------------------------- */

static void finish_call(struct node *n, struct message_call *call, const struct node_reply *reply)
{
    TAILQ_REMOVE(&n->messages.waiting, call, link);
    n->messages.count--;
    node_reply_later(n, call->reply, call->ctx, reply);
    free(call);
}

void script_messages_close(struct node *n)
{
    struct message_call *call;
    while ((call = TAILQ_FIRST(&n->messages.waiting)) != NULL) {
        finish_call(n, call, &(struct node_reply){.err = ERR_SHUTDOWN});
    }
}

static struct message_call *add_call(struct node *n, uint64_t deadline_us, node_reply_fn reply,
                                     void *ctx)
{
    struct message_call *call = NEW(struct message_call);
    *call = (struct message_call){
        .id = ++n->messages.last_id, .deadline_us = deadline_us, .reply = reply, .ctx = ctx};
    TAILQ_INSERT_TAIL(&n->messages.waiting, call, link);
    n->messages.count++;
    return call;
}

/* Assigns a call ID and passes the call to the script host. */
static void dispatch_call(struct node *n, struct script_call *request, node_reply_fn reply,
                          void *ctx)
{
    if (n->scripts == NULL) {
        reply_error(n, reply, ctx, ERR_NOT_FOUND, "the target node has no apps loaded");
        return;
    }
    if (n->shutdown.stage >= SHUTDOWN_HOOKS) {
        reply_error(n, reply, ctx, ERR_SHUTDOWN, NULL);
        return;
    }
    if (n->messages.count >= CALLS_MAX) {
        reply_error(n, reply, ctx, ERR_BUSY, "too many pending calls on the target node");
        return;
    }
    struct message_call *call = add_call(n, request->until_us, reply, ctx);
    request->id = call->id;
    if (!script_host_call(n->scripts, request)) {
        n->counters.messages_dropped++;
        finish_call(n, call,
                    &(struct node_reply){.err = ERR_BUSY,
                                         .message = "too many pending calls on the target node"});
    }
}

/* Reads a topic, which must be non-empty and contain no NUL bytes. */
static struct bytes read_topic(struct reader *r)
{
    struct bytes topic = read_str(r, SCRIPT_TOPIC_MAX - 1);
    if (topic.size == 0 || memchr(topic.data, 0, topic.size) != NULL) {
        reader_fail(r, ERR_INVALID);
    }
    return topic;
}

static struct bytes read_payload(struct reader *r)
{
    struct bytes payload = read_raw(r);
    if (payload.size > SCRIPT_MESSAGE_BYTES_MAX) {
        reader_fail(r, ERR_TOO_LARGE);
    }
    return payload;
}

static uint64_t clamp_timeout_us(uint64_t timeout_ms)
{
    return min_u64(timeout_ms, TIMEOUT_MS_MAX) * 1000;
}

/* out must have room for text and a terminator. */
static void copy_bytes(char *out, struct bytes text)
{
    memcpy(out, text.data, text.size);
    out[text.size] = 0;
}

void script_messages_receive_call(struct node *n, raft_id from, struct bytes params,
                                  node_reply_fn reply, void *ctx)
{
    struct reader r = reader_of(params);
    read_array_of(&r, 3);
    struct bytes topic = read_topic(&r);
    struct bytes payload = read_payload(&r);
    uint64_t timeout_us = clamp_timeout_us(read_u64(&r));
    const char *name = members_name(n, from);
    enum err err = reader_end(&r);
    n->counters.messages_received++;
    if (err != ERR_OK) {
        reply_error(n, reply, ctx, err, NULL);
        return;
    }
    if (name[0] == 0) {
        reply_error(n, reply, ctx, ERR_REJECTED,
                    "the target node does not recognize the sender as a member");
        return;
    }
    struct script_call request = {.payload = slice_copy(payload),
                                  .until_us = node_now(n) + timeout_us};
    copy_bytes(request.topic, topic);
    text_copy(request.from, sizeof request.from, name);
    dispatch_call(n, &request, reply, ctx);
    slice_close(&request.payload);
}

static struct message_call *find_call(struct node *n, uint64_t id)
{
    struct message_call *call;
    TAILQ_FOREACH (call, &n->messages.waiting, link) {
        if (call->id == id) {
            return call;
        }
    }
    return NULL;
}

void script_messages_reply(struct node *n, struct bytes params)
{
    char code[32], message[512];
    struct reader r = reader_of(params);
    read_array_of(&r, 4);
    uint64_t id = read_u64(&r);
    read_text(&r, code, sizeof code);
    read_text(&r, message, sizeof message);
    struct bytes result = read_raw(&r);
    if (reader_end(&r) != ERR_OK) {
        return;
    }
    struct message_call *call = find_call(n, id);
    if (call == NULL) {
        return; /* The call has already ended, for example by timing out. */
    }
    enum err err = err_from_name(code); /* ERR_COUNT if the name is unknown */
    finish_call(n, call,
                &(struct node_reply){.err = err == ERR_COUNT ? ERR_REJECTED : err,
                                     .message = message[0] != 0 ? message : NULL,
                                     .result = err == ERR_OK ? result : (struct bytes){0}});
}

void script_messages_tick(struct node *n, uint64_t now_us)
{
    struct message_call *call = TAILQ_FIRST(&n->messages.waiting);
    while (call != NULL) {
        struct message_call *next = TAILQ_NEXT(call, link);
        if (now_us >= call->deadline_us) {
            finish_call(n, call, &(struct node_reply){.err = ERR_TIMEOUT});
        }
        call = next;
    }
}

uint64_t script_messages_deadline(const struct node *n)
{
    uint64_t at = UINT64_MAX;
    const struct message_call *call;
    TAILQ_FOREACH (call, &n->messages.waiting, link) {
        at = min_u64(at, call->deadline_us);
    }
    return at;
}

/* ---- Requests from local scripts ------------------------------------------------------------- */

struct message {
    struct bytes to, topic, payload;
    uint64_t timeout_us;
};

/* Parses [member name, topic, payload, [timeout_ms]]. Errors: INVALID, TOO_LARGE. */
static enum err read_message(struct bytes params, struct message *out)
{
    struct reader r = reader_of(params);
    uint32_t count = read_array(&r);
    out->to = read_str(&r, SCRIPT_NAME_MAX - 1);
    out->topic = read_topic(&r);
    out->payload = read_payload(&r);
    out->timeout_us = clamp_timeout_us(count > 3 ? read_u64(&r) : DEFAULT_TIMEOUT_MS);
    return reader_end(&r);
}

/* Returns the ID of the named member. Replies with an error and returns 0 if it is unknown or
 * disconnected. */
static raft_id find_receiver(struct node *n, struct bytes name, node_reply_fn reply, void *ctx)
{
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        raft_id id = members->at[i].id;
        if (!bytes_is(name, members->at[i].name)) {
            continue;
        }
        const struct peer_link *link = peers_find(n, id);
        if (id == n->id || (link != NULL && link->up)) {
            return id;
        }
        reply_error(n, reply, ctx, ERR_UNREACHABLE, "not connected to the target node");
        return 0;
    }
    struct errmsg errmsg;
    err_format(&errmsg, ERR_NOT_FOUND, "%.*s is not a member", (int)name.size,
               (const char *)name.data);
    reply_error(n, reply, ctx, ERR_NOT_FOUND, errmsg.text);
    return 0;
}

/* Parses a request and returns its recipient. On failure, replies with an error and returns 0. */
static raft_id resolve_message(struct node *n, struct bytes params, struct message *m,
                               node_reply_fn reply, void *ctx)
{
    enum err err = read_message(params, m);
    if (err != ERR_OK) {
        reply_error(n, reply, ctx, err, NULL);
        return 0;
    }
    return find_receiver(n, m->to, reply, ctx);
}

void script_messages_call(struct node *n, struct bytes params, node_reply_fn reply, void *ctx)
{
    struct message m;
    raft_id to = resolve_message(n, params, &m, reply, ctx);
    if (to == 0) {
        return;
    }
    enum err err = ERR_OK;
    struct buffer encoded = {0};
    write_array(&encoded, 3);
    write_str(&encoded, m.topic);
    write_raw(&encoded, m.payload);
    write_u64(&encoded, m.timeout_us / 1000);
    if (to == n->id) {
        script_messages_receive_call(n, to, buffer_bytes(&encoded), reply, ctx);
    } else {
        const struct peer_rpc_call q = {.to = to,
                                        .method = "message_call",
                                        .timeout_us = m.timeout_us,
                                        .reply = reply,
                                        .ctx = ctx};
        err = peer_rpc_request_low_priority(n, &q, buffer_bytes(&encoded));
    }
    if (err != ERR_OK) {
        reply_error(n, reply, ctx, err, "the send queue for the target node is full");
    }
    buffer_close(&encoded);
}

/* ---- Requests from clients ------------------------------------------------------------------- */

/* A pending call of script_messages_relay(). */
struct relayed_call {
    struct node *n;
    node_reply_fn reply;
    void *ctx;
    struct share_claim claim;
    bool has_effects;
};

static void finish_relay(void *ctx, const struct node_reply *reply)
{
    struct relayed_call *relay = ctx;
    share_release(&relay->claim);
    /* Clients repeat a request after these two errors, but the target may have received it. */
    bool is_interrupted = reply->err == ERR_UNREACHABLE || reply->err == ERR_SHUTDOWN;
    const struct node_reply unknown = {.err = ERR_OUTCOME_UNKNOWN,
                                       .message = "the target node went away before it replied"};
    node_reply(relay->n, relay->reply, relay->ctx,
               relay->has_effects && is_interrupted ? &unknown : reply);
    free(relay);
}

void script_messages_inspect(struct node *n, const char *method, struct bytes params,
                             const struct node_caller *caller)
{
    script_messages_relay(
        n, method, params,
        (struct relay_options){.timeout_us = INSPECT_TIMEOUT_US, .user = share_id_of(caller->user)},
        caller);
}

void script_messages_relay(struct node *n, const char *method, struct bytes params,
                           struct relay_options options, const struct node_caller *caller)
{
    struct reader r = reader_of(params);
    read_array(&r);
    struct bytes member = read_str_or_bin(&r, MEMBER_NAME_MAX);
    if (r.err != ERR_OK) {
        reply_error(n, caller->reply, caller->ctx, ERR_INVALID,
                    "the first parameter must be a member ID");
        return;
    }
    /* script_messages_call() checks this too, but finish_relay() could not tell from its error that
     * the request was never sent. */
    if (find_receiver(n, member, caller->reply, caller->ctx) == 0) {
        return;
    }
    struct share_claim claim = {0};
    if (!share_acquire(&n->messages.relays, options.user, 1, &claim)) {
        reply_error(n, caller->reply, caller->ctx, ERR_BUSY, SHARE_EXCEEDED("requests to apps"));
        return;
    }
    struct relayed_call *relay = NEW(struct relayed_call);
    *relay = (struct relayed_call){.n = n,
                                   .reply = caller->reply,
                                   .ctx = caller->ctx,
                                   .claim = claim,
                                   .has_effects = options.has_effects};
    char topic[SCRIPT_TOPIC_MAX];
    snprintf(topic, sizeof topic, SCRIPT_INSPECT_PREFIX "%s", method);
    struct buffer call = {0};
    write_array(&call, 4);
    write_str(&call, member);
    write_text(&call, topic);
    write_raw(&call, params);
    write_u64(&call, options.timeout_us / 1000);
    script_messages_call(n, buffer_bytes(&call), finish_relay, relay);
    buffer_close(&call);
}
