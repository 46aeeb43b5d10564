/* HTTP support for simulated clusters: access to the mock servers, and requests to script
 * routes. */
#include <stdlib.h>
#include <string.h>

#include "auth/token.h"
#include "base/alloc.h"
#include "base/assert.h"
#include "scenario/sim/internal.h"
#include "wire/http_reply.h"

struct http_servers *target_sim_http_servers(struct target *target)
{
    return cluster_http_servers(target_sim_of(target)->cluster);
}

/* A request to a node. Its timer is never canceled, so it is freed only once both its completion
 * callback and its timeout have fired. */
struct sim_http_request {
    struct target_sim *target;
    uint64_t incarnation; /* of the process that accepted the request */
    uint32_t node;
    uint64_t number;     /* script host request ID */
    struct buffer head;  /* status and headers of a streaming response */
    struct buffer body;  /* accumulated body chunks */
    node_reply_fn reply; /* NULL after replying */
    void *ctx;
    bool completed, timer_fired;
    LIST_ENTRY(sim_http_request) link;
};

static void send_reply(struct sim_http_request *pending, const struct node_reply *reply)
{
    if (pending->reply != NULL) {
        pending->target->stage->wake_driver = true;
        pending->reply(pending->ctx, reply);
        pending->reply = NULL;
    }
}

static void free_request(struct sim_http_request *pending)
{
    LIST_REMOVE(pending, link);
    buffer_close(&pending->head);
    buffer_close(&pending->body);
    free(pending);
}

static void free_if_done(struct sim_http_request *pending)
{
    if (pending->completed && pending->timer_fired) {
        free_request(pending);
    }
}

/* Returns true if the process that accepted the request is still running. */
static bool is_process_alive(const struct sim_http_request *pending)
{
    const struct sim_process *p = target_sim_process(pending->target, pending->node);
    return sim_process_running(p) && sim_process_incarnations(p) == pending->incarnation;
}

/* The first chunk has the status and headers. Later ones are buffered and acknowledged at once. */
static void on_chunk(void *ctx, struct bytes chunk)
{
    struct sim_http_request *pending = ctx;
    if (pending->head.size == 0) {
        buffer_add_bytes(&pending->head, chunk);
    } else if (!pending->target->closing && is_process_alive(pending)) {
        buffer_add_bytes(&pending->body, chunk);
        sim_process_http_ack(target_sim_process(pending->target, pending->node), pending->number,
                             chunk.size);
    }
}

/* Combines the chunks into one response. A non-empty result means that the stream was truncated. */
static void complete_stream(struct sim_http_request *pending, struct bytes result)
{
    struct http_reply whole;
    struct buffer out = {0};
    enum err e = read_http_reply(buffer_bytes(&pending->head), &whole);
    ASSERT(e == ERR_OK);
    whole.body = buffer_bytes(&pending->body);
    write_http_reply(&out, &whole);
    if (result.size == 0) {
        send_reply(pending, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(&out)});
    } else {
        send_reply(pending, &(struct node_reply){.err = ERR_UNREACHABLE,
                                                 .message = "response was truncated"});
    }
    buffer_close(&out);
}

static void on_done(void *ctx, struct bytes result)
{
    struct sim_http_request *pending = ctx;
    if (pending->target->closing || !is_process_alive(pending)) {
        send_reply(pending, &(struct node_reply){.err = ERR_UNREACHABLE});
    } else if (pending->head.size > 0) {
        complete_stream(pending, result);
    } else {
        send_reply(pending, &(struct node_reply){.err = ERR_OK, .result = result});
    }
    pending->completed = true;
    free_if_done(pending);
}

static void on_timeout(void *ctx, uint64_t arg)
{
    struct sim_http_request *pending = ctx;
    (void)arg;
    if (!pending->completed && is_process_alive(pending)) {
        sim_process_http_disconnect(target_sim_process(pending->target, pending->node),
                                    pending->number);
    }
    send_reply(pending,
               &(struct node_reply){.err = ERR_TIMEOUT, .message = "node did not respond in time"});
    pending->timer_fired = true;
    free_if_done(pending);
}

static void write_fields(const struct target_http *request, struct buffer *out)
{
    write_array(out, (uint32_t)(2 * request->fields_count));
    for (size_t i = 0; i < request->fields_count; i++) {
        write_text(out, request->fields[i].name);
        write_text(out, request->fields[i].value);
    }
}

/* Identifies the client like a node that requires tokens. Returns false if the node cannot verify
 * the token yet. *out is valid until the next lookup. */
static bool authenticate(struct node *node, struct bytes token, struct user *out)
{
    if (token.size == 0 || node == NULL) { /* A request to a node that is down fails later. */
        *out = user_owner;
        return true;
    }
    uint8_t hash[TOKEN_HASH_BYTES];
    struct errmsg errmsg = {""};
    token_hash(token, hash);
    const enum err e = node_find_user(node, hash, out, &errmsg);
    if (e != ERR_OK) {
        *out = user_unauthenticated;
    }
    return e == ERR_OK || e == ERR_DENIED;
}

static void reply_unavailable(node_reply_fn reply, void *ctx)
{
    struct buffer out = {0};
    write_http_reply(&out, &(struct http_reply){.status = 503});
    reply(ctx, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(&out)});
    buffer_close(&out);
}

/* Returns false if the node is not running or the path cannot be decoded. No callback follows then. */
static bool submit_request(struct sim_http_request *pending, const struct target_http *request,
                           const struct user *user)
{
    struct buffer fields = {0}, path = {0};
    size_t path_size = strcspn(request->target, "?");
    const char *query = request->target + path_size;
    write_fields(request, &fields);
    if (url_decode_path(bytes_of(request->target, path_size), &path)) {
        pending->number = sim_process_http(target_sim_process(pending->target, pending->node),
                                           &(struct script_http_request){
                                               .method = request->method,
                                               .path = buffer_text(&path),
                                               .query = *query == '?' ? query + 1 : query,
                                               .remote = "192.0.2.1:50000",
                                               .fields = buffer_bytes(&fields),
                                               .body = request->body,
                                               .user = user,
                                               .chunk = on_chunk,
                                               .done = on_done,
                                               .ctx = pending,
                                           });
    }
    buffer_close(&fields);
    buffer_close(&path);
    return pending->number != 0;
}

void target_sim_http(struct target *target, uint32_t node, const struct target_http *request,
                     node_reply_fn reply, void *ctx)
{
    struct target_sim *t = target_sim_of(target);
    struct user user;
    if (!authenticate(sim_process_node(target_sim_process(t, node)), request->token, &user)) {
        reply_unavailable(reply, ctx);
        return;
    }
    struct sim_http_request *pending = NEW(struct sim_http_request);
    *pending = (struct sim_http_request){.target = t,
                                         .node = node,
                                         .incarnation =
                                             sim_process_incarnations(target_sim_process(t, node)),
                                         .reply = reply,
                                         .ctx = ctx};
    LIST_INSERT_HEAD(&t->http_requests, pending, link);
    if (submit_request(pending, request, &user)) {
        world_after(cluster_world(t->cluster), request->timeout_us, on_timeout, pending, 0);
        return;
    }
    send_reply(pending,
               &(struct node_reply){.err = ERR_UNREACHABLE, .message = "node is not running"});
    free_request(pending);
}

void target_sim_http_close(struct target_sim *t)
{
    for (struct sim_http_request *pending = LIST_FIRST(&t->http_requests), *next; pending != NULL;
         pending = next) {
        next = LIST_NEXT(pending, link);
        send_reply(pending, &(struct node_reply){.err = ERR_SHUTDOWN});
        free_request(pending);
    }
}
