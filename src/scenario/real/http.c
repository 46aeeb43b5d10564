/* HTTP support for real clusters. Each node's outgoing requests are redirected to a dedicated
 * listener that emulates the scenario's mock servers (sim/http_servers.h). */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "base/alloc.h"
#include "base/text.h"
#include "net/http/client.h"
#include "scenario/real/internal.h"
#include "wire/http_reply.h"

enum { NAME_MAX_BYTES = 256, VALUE_MAX_BYTES = 8192 };

/* A pending request to a mock server. */
struct real_http {
    struct host *host;
    struct http_call *call;
    enum http_outcome outcome;
    uint64_t number; /* index in the received request log */
    struct loop_timer *timer;
    LIST_ENTRY(real_http) link;
};

static void free_call(struct real_http *pending)
{
    LIST_REMOVE(pending, link);
    loop_timer_free(pending->timer);
    free(pending);
}

/* Adds the reply's headers to the call. Content-Type is copied to type instead, because http_reply()
 * takes it as an argument. */
static void set_headers(struct http_call *call, const struct http_reply *reply,
                        char type[NAME_MAX_BYTES])
{
    struct reader r;
    uint32_t count = http_reply_fields(reply, &r);
    for (uint32_t i = 0; i < count; i++) {
        char name[NAME_MAX_BYTES], value[VALUE_MAX_BYTES];
        read_text(&r, name, sizeof name);
        read_text(&r, value, sizeof value);
        if (r.err != ERR_OK) {
            return;
        }
        if (strcasecmp(name, "content-type") == 0) {
            text_copy(type, NAME_MAX_BYTES, value);
        } else {
            http_add_header(call, name, value);
        }
    }
}

static void send_response(struct real_http *pending)
{
    struct target_real *t = pending->host->target;
    struct buffer out = {0};
    struct http_reply reply;
    char type[NAME_MAX_BYTES] = "text/plain";
    http_servers_write_response(t->http_servers, pending->number, &out);
    if (http_is_open(pending->call)) {
        http_servers_mark_delivered(t->http_servers, pending->number);
    }
    if (read_http_reply(buffer_bytes(&out), &reply) == ERR_OK) {
        set_headers(pending->call, &reply, type);
        http_reply(pending->call, reply.status, type, reply.body);
    } else {
        http_abort(pending->call);
    }
    buffer_close(&out);
}

static void on_handler_returned(void *ctx, uint64_t number)
{
    struct target_real *t = ctx;
    struct real_http *pending;
    LIST_FOREACH (pending, &t->http_calls, link) {
        if (pending->number == number) {
            loop_timer_set(pending->timer, 0);
        }
    }
}

/* Responds once the mock server's latency has elapsed. If the test's handler has yet to return,
 * on_handler_returned() sets the timer again. */
static void on_timer(void *ctx)
{
    struct real_http *pending = ctx;
    struct target_real *t = pending->host->target;
    const struct http_waiter waiter = {
        .resume = on_handler_returned, .ctx = t, .key = pending->number};
    if (http_servers_await(t->http_servers, pending->number, waiter)) {
        return;
    }
    if (pending->outcome == HTTP_REPLY_LOST) {
        http_abort(pending->call);
    } else {
        send_response(pending);
    }
    free_call(pending);
}

/* Reconstructs the request URL, which is always plain HTTP. Returns false if it is invalid. */
static bool reconstruct_url(const struct http_call *call, char out[URL_TEXT_MAX])
{
    struct buffer text = {0};
    struct url url;
    const char *host = http_header(call, "Host");
    buffer_add_format(&text, "http://%s%s", host != NULL ? host : "", http_target(call));
    bool ok = url_parse(buffer_text(&text), &url, NULL) == ERR_OK;
    buffer_close(&text);
    if (ok) {
        url_text(&url, out);
    }
    return ok;
}

static uint64_t record_request(struct host *h, struct http_call *call,
                               const struct http_request *request, const char *url,
                               enum http_outcome outcome)
{
    struct target_real *t = h->target;
    struct buffer fields = {0};
    http_write_headers(call, &fields);
    uint64_t number = http_servers_receive(t->http_servers,
                                           &(struct http_incoming){
                                               .host = h->node - 1,
                                               .method = http_method_name(request->method),
                                               .url = url,
                                               .fields = buffer_bytes(&fields),
                                               .body = request->body,
                                           },
                                           outcome, target_real_now_us(t));
    buffer_close(&fields);
    t->stage->wake_driver = true;
    return number;
}

static void on_request(void *ctx, struct http_call *call, const struct http_request *request)
{
    struct host *h = ctx;
    struct target_real *t = h->target;
    char url[URL_TEXT_MAX];
    const struct http_server_rule *rule =
        reconstruct_url(call, url) ? http_servers_find(t->http_servers, url) : NULL;
    enum http_outcome outcome =
        rule != NULL ? http_servers_pick_outcome(rule, h->node - 1, &t->rng) : HTTP_CONNECT_FAILED;
    if (outcome == HTTP_CONNECT_FAILED || outcome == HTTP_LOST) {
        http_abort(call);
        return;
    }
    struct real_http *pending = NEW(struct real_http);
    pending->host = h;
    pending->call = call;
    pending->outcome = outcome;
    pending->number = record_request(h, call, request, url, outcome);
    pending->timer = loop_timer_new(t->stage->loop, on_timer, pending);
    LIST_INSERT_HEAD(&t->http_calls, pending, link);
    /* A request without a response stays pending until target_real_http_close(). */
    if (outcome != HTTP_NO_RESPONSE) {
        loop_timer_set(pending->timer, sim_span_sample(rule->latency, &t->rng));
    }
}

enum err target_real_http_open(struct host *h, struct errmsg *errmsg)
{
    struct http_server_options options = {.body_bytes_max = HTTP_BODY_BYTES_MAX};
    snprintf(options.listen.host, sizeof options.listen.host, "127.0.0.1");
    const struct http_server_callbacks callbacks = {.ctx = h, .on_request = on_request};
    return http_server_open(h->target->stage->loop, &options, &callbacks, NULL, &h->mock_server,
                            errmsg);
}

void target_real_http_close(struct host *h)
{
    struct real_http *pending = LIST_FIRST(&h->target->http_calls);
    while (pending != NULL) {
        struct real_http *next = LIST_NEXT(pending, link);
        if (pending->host == h) {
            http_abort(pending->call);
            free_call(pending);
        }
        pending = next;
    }
    http_server_close(h->mock_server);
    h->mock_server = NULL;
}

struct http_servers *target_real_http_servers(struct target *t)
{
    return target_real_of(t)->http_servers;
}

/* ---- requests to nodes ----------------------------------------------------------------------- */

enum { REPLY_BYTES_MAX = 16 << 20 };

struct real_http_request {
    struct target_real *target;
    struct http_exchange *exchange;
    node_reply_fn reply;
    void *ctx;
    LIST_ENTRY(real_http_request) link;
};

static void complete_request(struct real_http_request *pending, const struct node_reply *reply)
{
    LIST_REMOVE(pending, link);
    pending->target->stage->wake_driver = true;
    pending->reply(pending->ctx, reply);
    free(pending);
}

static void on_response(void *ctx, enum err err, const char *message, struct bytes result)
{
    complete_request(ctx, &(struct node_reply){.err = err, .message = message, .result = result});
}

void target_real_http(struct target *target, uint32_t node, const struct target_http *request,
                      node_reply_fn reply, void *ctx)
{
    struct target_real *t = target_real_of(target);
    char address[ADDRESS_TEXT_MAX];
    struct buffer text = {0};
    struct url url;
    struct errmsg errmsg = {""};
    buffer_add_format(&text, "http://%s%s", address_text(&t->hosts[node - 1].http, address),
                      request->target);
    enum err err = url_parse(buffer_text(&text), &url, &errmsg);
    buffer_close(&text);
    if (err != ERR_OK) {
        reply(ctx, &(struct node_reply){.err = err, .message = errmsg.text});
        return;
    }
    struct real_http_request *pending = NEW(struct real_http_request);
    *pending = (struct real_http_request){.target = t, .reply = reply, .ctx = ctx};
    LIST_INSERT_HEAD(&t->http_requests, pending, link);
    pending->exchange = http_client_send(t->http_client,
                                         &(struct http_spec){.method = request->method,
                                                             .url = &url,
                                                             .fields = request->fields,
                                                             .fields_count = request->fields_count,
                                                             .body = request->body,
                                                             .timeout_us = request->timeout_us,
                                                             .reply_bytes_max = REPLY_BYTES_MAX},
                                         on_response, pending);
}

void target_real_http_abort(struct target_real *t)
{
    for (struct real_http_request *pending = LIST_FIRST(&t->http_requests), *next; pending != NULL;
         pending = next) {
        next = LIST_NEXT(pending, link);
        http_client_cancel(pending->exchange);
        complete_request(pending, &(struct node_reply){.err = ERR_SHUTDOWN});
    }
}
