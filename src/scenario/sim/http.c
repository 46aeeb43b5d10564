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

/* A request to a node. Freed once both its completion callback and its timeout have fired. */
struct sim_http_request {
    struct target_sim *target;
    uint64_t incarnation;
    uint32_t node;
    uint64_t number;     /* script host request ID */
    struct buffer head;  /* status and headers of a streaming response */
    struct buffer body;  /* accumulated body chunks */
    node_reply_fn reply; /* NULL after replying */
    void *ctx;
    bool completed, timer_fired;
    LIST_ENTRY(sim_http_request) link;
};

static void send_reply(struct sim_http_request *a, const struct node_reply *reply)
{
    if (a->reply != NULL) {
        a->target->stage->wake_driver = true;
        a->reply(a->ctx, reply);
        a->reply = NULL;
    }
}

static void free_request(struct sim_http_request *a)
{
    LIST_REMOVE(a, link);
    buffer_close(&a->head);
    buffer_close(&a->body);
    free(a);
}

static void free_if_done(struct sim_http_request *a)
{
    if (a->completed && a->timer_fired) {
        free_request(a);
    }
}

/* Returns true if the process that accepted the request is still running. */
static bool is_process_alive(const struct sim_http_request *a)
{
    const struct sim_process *p = target_sim_process(a->target, a->node);
    return sim_process_running(p) && sim_process_incarnations(p) == a->incarnation;
}

/* Buffers a chunk and acknowledges it immediately. */
static void on_chunk(void *ctx, struct bytes chunk)
{
    struct sim_http_request *a = ctx;
    if (a->head.size == 0) {
        buffer_add_bytes(&a->head, chunk);
    } else if (!a->target->closing && is_process_alive(a)) {
        buffer_add_bytes(&a->body, chunk);
        sim_process_http_ack(target_sim_process(a->target, a->node), a->number, chunk.size);
    }
}

/* Combines the chunks into one response. A non-empty result means that the stream was truncated. */
static void complete_stream(struct sim_http_request *a, struct bytes result)
{
    struct http_reply whole;
    struct buffer out = {0};
    enum err e = read_http_reply(buffer_bytes(&a->head), &whole);
    ASSERT(e == ERR_OK);
    whole.body = buffer_bytes(&a->body);
    write_http_reply(&out, &whole);
    send_reply(
        a, result.size == 0
               ? &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(&out)}
               : &(struct node_reply){.err = ERR_UNREACHABLE, .message = "response was truncated"});
    buffer_close(&out);
}

static void on_done(void *ctx, struct bytes result)
{
    struct sim_http_request *a = ctx;
    if (a->target->closing || !is_process_alive(a)) {
        send_reply(a, &(struct node_reply){.err = ERR_UNREACHABLE});
    } else if (a->head.size > 0) {
        complete_stream(a, result);
    } else {
        send_reply(a, &(struct node_reply){.err = ERR_OK, .result = result});
    }
    a->completed = true;
    free_if_done(a);
}

static void on_timeout(void *ctx, uint64_t arg)
{
    struct sim_http_request *a = ctx;
    (void)arg;
    if (!a->completed && is_process_alive(a)) {
        sim_process_http_disconnect(target_sim_process(a->target, a->node), a->number);
    }
    send_reply(a,
               &(struct node_reply){.err = ERR_TIMEOUT, .message = "node did not respond in time"});
    a->timer_fired = true;
    free_if_done(a);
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

static bool submit_request(struct sim_http_request *a, const struct target_http *request,
                           const struct user *user)
{
    struct buffer fields = {0}, path = {0};
    size_t path_size = strcspn(request->target, "?");
    const char *query = request->target + path_size;
    write_fields(request, &fields);
    if (url_decode_path(bytes_of(request->target, path_size), &path)) {
        a->number = sim_process_http(target_sim_process(a->target, a->node),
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
                                         .ctx = a,
                                     });
    }
    buffer_close(&fields);
    buffer_close(&path);
    return a->number != 0;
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
    struct sim_http_request *a = NEW(struct sim_http_request);
    *a = (struct sim_http_request){.target = t,
                                   .node = node,
                                   .incarnation =
                                       sim_process_incarnations(target_sim_process(t, node)),
                                   .reply = reply,
                                   .ctx = ctx};
    LIST_INSERT_HEAD(&t->http_requests, a, link);
    if (submit_request(a, request, &user)) {
        world_after(cluster_world(t->cluster), request->timeout_us, on_timeout, a, 0);
        return;
    }
    send_reply(a, &(struct node_reply){.err = ERR_UNREACHABLE, .message = "node is not running"});
    a->completed = a->timer_fired = true;
    free_if_done(a);
}

void target_sim_http_close(struct target_sim *t)
{
    for (struct sim_http_request *a = LIST_FIRST(&t->http_requests), *next; a != NULL; a = next) {
        next = LIST_NEXT(a, link);
        send_reply(a, &(struct node_reply){.err = ERR_SHUTDOWN});
        free_request(a);
    }
}
