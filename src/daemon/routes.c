#include "daemon/routes.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "daemon/mailbox.h"
#include "wire/http_reply.h"

#define DEFAULT_CONTENT_TYPE "text/plain; charset=utf-8"

enum {
    NAME_BYTES_MAX = 256, /* Name of a response header. */
    ACK_BYTES = 8 << 10,  /* Sent bytes are acknowledged to the script in batches of this size. */
    REVALIDATE_US = 1000000, /* Interval at which the users of all streams are checked. */
};

/* An in-flight request, shared with the script thread. The script's callbacks store their output in
 * it and post it to the mailbox, which can happen many times. on_reply() frees it once it is done.
 * If daemon_routes_free() has canceled it before that, on_done() frees it instead. */
struct route_request {
    struct mailbox_item item; /* must be first */
    struct daemon_routes *routes;
    uint64_t number;                /* ID assigned by the script host */
    struct budget_account *account; /* charged for reply and chunks */

    pthread_mutex_t lock; /* protects this group of fields */
    bool posted;          /* queued in the mailbox */
    bool canceled;        /* canceled by the loop */
    bool done;            /* completed by the script thread */
    bool wants_deferral;  /* the script has begun a long wait */
    bool wants_message;   /* the script is waiting for a gRPC message */
    struct slice reply;   /* valid once done */
    struct buffer chunks; /* streamed chunks, each a MessagePack bin */

    /* Accessed only by the loop. */
    struct http_call *call; /* NULL once the response is finished or aborted */
    struct daemon_stream_auth auth;
    bool is_audit_deferred; /* The response decides whether a token counts as refused. */
    enum {
        RESPONSE_ORDINARY,  /* sent in one piece; also before and after the other states */
        RESPONSE_DEFERRED,  /* the script waits without a time limit, and nothing has been sent */
        RESPONSE_STREAMING, /* the head has been sent */
    } response;
    LIST_ENTRY(route_request) link; /* in daemon_routes.streams, unless RESPONSE_ORDINARY */
    size_t sent_bytes;              /* streamed but not yet acknowledged to the script */
};

struct daemon_routes {
    struct script_host *host;
    struct mailbox *replies;            /* from the script host */
    struct daemon_access *access;       /* NULL during daemon_routes_free() */
    LIST_HEAD(, route_request) streams; /* streaming and deferred responses */
    struct loop_timer *timer;           /* runs revalidate_streams() while there are any */
};

static void free_request(struct route_request *request)
{
    pthread_mutex_destroy(&request->lock);
    budget_subtract(request->account, request->chunks.size);
    buffer_close(&request->chunks);
    slice_close(&request->reply);
    free(request);
}

/* ---- script thread (or the loop, when the host is freed) ------------------------------------- */

/* Releases the lock, which the caller holds, and queues the request for the loop unless it is
 * queued already. The mailbox still exists, because the caller has seen that the request is not
 * canceled. */
static void post_and_unlock(struct route_request *request)
{
    bool is_new = !request->posted;
    request->posted = true;
    pthread_mutex_unlock(&request->lock);
    if (is_new) {
        bool put = mailbox_put(&request->item);
        ASSERT(put);
    }
}

static void on_chunk(void *ctx, struct bytes chunk)
{
    struct route_request *request = ctx;
    pthread_mutex_lock(&request->lock);
    if (request->canceled) {
        pthread_mutex_unlock(&request->lock);
        return;
    }
    size_t before = request->chunks.size;
    write_bin(&request->chunks, chunk);
    budget_add(request->account, request->chunks.size - before);
    post_and_unlock(request);
}

/* Sets one of the request's flags for the loop. */
static void post_flag(struct route_request *request, bool *flag)
{
    pthread_mutex_lock(&request->lock);
    if (request->canceled) {
        pthread_mutex_unlock(&request->lock);
        return;
    }
    *flag = true;
    post_and_unlock(request);
}

static void on_receive(void *ctx)
{
    struct route_request *request = ctx;
    post_flag(request, &request->wants_message);
}

static void on_defer(void *ctx)
{
    struct route_request *request = ctx;
    post_flag(request, &request->wants_deferral);
}

static void on_done(void *ctx, struct bytes reply)
{
    struct route_request *request = ctx;
    pthread_mutex_lock(&request->lock);
    if (request->canceled) {
        pthread_mutex_unlock(&request->lock);
        free_request(request);
        return;
    }
    request->reply = budget_copy(request->account, reply);
    request->done = true;
    post_and_unlock(request);
}

/* ---- on the loop ----------------------------------------------------------------------------- */

/* Returns true for framing headers, which scripts may not set. */
static bool is_reserved_header(const char *name)
{
    return strcasecmp(name, "connection") == 0 || strcasecmp(name, "content-length") == 0 ||
           strcasecmp(name, "transfer-encoding") == 0;
}

/* Adds the script's headers to the response. The server takes the content type separately, so that
 * header replaces the contents of `type` instead. */
static void set_headers(struct http_call *call, const struct http_reply *reply, struct buffer *type)
{
    struct reader r;
    uint32_t count = http_reply_fields(reply, &r);
    for (uint32_t i = 0; i < count; i++) {
        char name[NAME_BYTES_MAX];
        struct buffer value = {0};
        read_text(&r, name, sizeof name);
        buffer_add_bytes(&value, read_str_or_bin(&r, UINT32_MAX));
        if (r.err == ERR_OK && strcasecmp(name, "content-type") == 0) {
            buffer_clear(type);
            buffer_add_bytes(type, buffer_bytes(&value));
        } else if (r.err == ERR_OK && !is_reserved_header(name)) {
            http_add_header(call, name, buffer_text(&value));
        }
        buffer_close(&value);
    }
}

static void audit_credentials(const struct route_request *request)
{
    char remote[ADDRESS_TEXT_MAX];
    if (request->routes->access != NULL) {
        daemon_access_audit_http(request->routes->access, http_credentials(request->call),
                                 http_remote(request->call, remote));
    }
}

/* Credentials that match no user belong in the audit trail. A public route may accept its own
 * tokens, so a token is recorded only if the script refuses it too; see send_response(). A script
 * cannot examine a certificate, so that is recorded at once. */
static void audit_now_or_later(struct route_request *request)
{
    if (daemon_access_uses_certificate(http_credentials(request->call))) {
        audit_credentials(request);
    } else {
        request->is_audit_deferred = true;
    }
}

static void send_response(struct route_request *request)
{
    struct http_reply reply;
    struct buffer type = {0};
    if (read_http_reply(slice_bytes(request->reply), &reply) != ERR_OK) {
        http_fail(request->call, 500, ERR_IO, "invalid response from app");
        return;
    }
    /* The range begins below 401 because the etcd API refuses a token with 400. */
    const bool is_refusal = reply.status >= 400 && reply.status <= 403;
    if (request->is_audit_deferred && is_refusal) {
        audit_credentials(request);
    }
    buffer_add_format(&type, DEFAULT_CONTENT_TYPE);
    set_headers(request->call, &reply, &type);
    http_reply(request->call, reply.status, buffer_text(&type), reply.body);
    buffer_close(&type);
}

/* ---- streams --------------------------------------------------------------------------------- */

static void on_sent(void *ctx)
{
    struct route_request *request = ctx;
    if (request->sent_bytes >= ACK_BYTES) {
        script_host_http_ack(request->routes->host, request->number, request->sent_bytes);
        request->sent_bytes = 0;
    }
}

static void on_messages(void *ctx, const struct bytes *messages)
{
    const struct route_request *request = ctx;
    script_host_http_messages(request->routes->host, request->number, messages);
}

static void on_disconnect(void *ctx, struct http_call *call)
{
    (void)call;
    struct route_request *request = ctx;
    script_host_http_disconnect(request->routes->host, request->number);
}

static void unlink_stream(struct route_request *request)
{
    if (request->response != RESPONSE_ORDINARY) {
        LIST_REMOVE(request, link);
        request->response = RESPONSE_ORDINARY;
    }
}

/* Aborts the connection so that a truncated response does not look complete. */
static void abort_response(struct route_request *request)
{
    unlink_stream(request);
    http_abort(request->call);
    request->call = NULL;
}

/* A script marks a response that is streamed only because of its size by declaring that size. */
static bool has_unknown_size(const struct http_reply *reply)
{
    struct reader r;
    for (uint32_t left = http_reply_fields(reply, &r); left > 0; left--) {
        if (bytes_is(read_str_or_bin(&r, UINT32_MAX), "content-length")) {
            return false;
        }
        read_skip(&r);
    }
    return true;
}

/* Links a stream or a deferred response, whose state the caller must then set. Returns false if the
 * call was rejected instead. is_long_lived is false for a response that is merely large. */
static bool admit_stream(struct route_request *request, bool is_long_lived)
{
    if (!http_admit_stream(request->call, is_long_lived)) {
        request->call = NULL;
        script_host_http_disconnect(request->routes->host, request->number);
        return false;
    }
    if (LIST_EMPTY(&request->routes->streams)) {
        loop_timer_set(request->routes->timer, REVALIDATE_US);
    }
    LIST_INSERT_HEAD(&request->routes->streams, request, link);
    /* The script host ignores a disconnect while it runs the handler of an ordinary request, so an
     * earlier report must be repeated. */
    if (!http_is_open(request->call)) {
        on_disconnect(request, request->call);
    }
    return true;
}

static void begin_stream(struct route_request *request, struct bytes head)
{
    struct http_reply reply;
    struct buffer type = {0};
    enum err e = read_http_reply(head, &reply);
    ASSERT(e == ERR_OK);
    if (!admit_stream(request, has_unknown_size(&reply))) {
        return;
    }
    request->response = RESPONSE_STREAMING;
    buffer_add_format(&type, DEFAULT_CONTENT_TYPE);
    set_headers(request->call, &reply, &type);
    http_stream(request->call, reply.status, buffer_text(&type), on_disconnect, request);
    http_stream_on_drain(request->call, on_sent);
    buffer_close(&type);
}

static void defer_response(struct route_request *request)
{
    if (admit_stream(request, true)) {
        request->response = RESPONSE_DEFERRED;
        http_defer(request->call);
    }
}

/* Aborts the stream if its user's permissions changed, so that no newer data leaks. */
static void revalidate_stream(struct route_request *request)
{
    if (request->routes->access == NULL ||
        !daemon_access_revalidate(request->routes->access, request->call, &request->auth)) {
        abort_response(request);
        script_host_http_disconnect(request->routes->host, request->number);
    }
}

/* Sends the chunks that the script has produced. The first chunk of a response holds its status and
 * headers. */
static void send_chunks(struct route_request *request, struct bytes chunks)
{
    struct reader r = reader_of(chunks);
    if (chunks.size > 0 && request->call != NULL) {
        revalidate_stream(request);
    }
    while (reader_left(&r) > 0 && request->call != NULL) {
        struct bytes chunk = read_bin(&r, UINT32_MAX);
        if (request->response == RESPONSE_ORDINARY) {
            begin_stream(request, chunk);
        } else if (http_stream_write(request->call, chunk)) {
            request->sent_bytes += chunk.size;
        }
    }
}

/* Revalidates all streams, including idle ones. */
static void revalidate_streams(void *ctx)
{
    struct daemon_routes *d = ctx;
    struct route_request *request, *next;
    for (request = LIST_FIRST(&d->streams); request != NULL; request = next) {
        next = LIST_NEXT(request, link);
        revalidate_stream(request);
    }
    if (!LIST_EMPTY(&d->streams)) {
        loop_timer_set(d->timer, REVALIDATE_US);
    }
}

/* Returns false if the final reply of a stream reports a failure instead of trailers. */
static bool set_trailers(struct route_request *request)
{
    struct http_reply reply;
    struct buffer type = {0};
    if (read_http_reply(slice_bytes(request->reply), &reply) != ERR_OK || reply.status != 200) {
        return false;
    }
    set_headers(request->call, &reply, &type);
    buffer_close(&type);
    return true;
}

/* Ends a stream according to the script's final reply, which is empty after a normal end, holds the
 * trailers of a gRPC call, or reports a failure. */
static void end_stream(struct route_request *request)
{
    if (request->reply.size == 0 || set_trailers(request)) {
        unlink_stream(request);
        http_stream_end(request->call);
    } else {
        abort_response(request);
    }
}

/* ---- mailbox callbacks ----------------------------------------------------------------------- */

/* Passes the script's final reply to the client, unless the response has already ended. */
static void finish_response(struct route_request *request)
{
    if (request->response == RESPONSE_DEFERRED) {
        revalidate_stream(request); /* This clears request->call if it aborts the response. */
        unlink_stream(request);
    }
    if (request->response == RESPONSE_STREAMING) {
        end_stream(request);
    } else if (request->call != NULL) {
        send_response(request);
    }
}

/* Output that the script has stored in a request since the loop last looked. See struct
 * route_request. */
struct script_output {
    bool done, wants_message, wants_deferral;
    struct buffer chunks;
};

/* Moves the output out of a request that the mailbox has delivered, and thereby unregistered.
 * Unless the script is done, registers the request again so that it can be posted once more. */
static struct script_output take_output(struct daemon_routes *d, struct route_request *request)
{
    pthread_mutex_lock(&request->lock);
    const struct script_output output = {.done = request->done,
                                         .wants_message = request->wants_message,
                                         .wants_deferral = request->wants_deferral,
                                         .chunks = request->chunks};
    request->wants_message = false;
    request->wants_deferral = false;
    request->chunks = (struct buffer){0};
    if (!output.done) {
        mailbox_register(d->replies, &request->item);
        request->posted = false;
    }
    pthread_mutex_unlock(&request->lock);
    return output;
}

static void on_reply(void *ctx, struct mailbox_item *item_take)
{
    struct route_request *request = (struct route_request *)item_take;
    struct script_output output = take_output(ctx, request);
    /* The connection takes over the charge. */
    budget_subtract(request->account, output.chunks.size);
    send_chunks(request, buffer_bytes(&output.chunks));
    buffer_close(&output.chunks);
    if (output.wants_message && request->response == RESPONSE_STREAMING) {
        http_stream_receive(request->call, on_messages);
    }
    if (output.done) {
        finish_response(request);
        free_request(request);
    } else if (output.wants_deferral) {
        defer_response(request);
    }
}

static void on_cancel(void *ctx, struct mailbox_item *item)
{
    (void)ctx;
    struct route_request *request = (struct route_request *)item;
    if (request->response == RESPONSE_STREAMING) {
        abort_response(request);
    } else if (request->call != NULL) {
        unlink_stream(request);
        http_fail(request->call, 503, ERR_SHUTDOWN, NULL);
    }
    pthread_mutex_lock(&request->lock);
    request->canceled = true;
    pthread_mutex_unlock(&request->lock);
}

/* ---- public functions ------------------------------------------------------------------------ */

struct daemon_routes *daemon_routes_new(struct loop *loop, struct script_host *host,
                                        struct daemon_access *access)
{
    struct daemon_routes *d = NEW(struct daemon_routes);
    d->host = host;
    d->access = access;
    d->timer = loop_timer_new(loop, revalidate_streams, d);
    LIST_INIT(&d->streams);
    d->replies = mailbox_new(
        loop, &(struct mailbox_callbacks){.ctx = d, .on_reply = on_reply, .on_cancel = on_cancel});
    return d;
}

size_t daemon_routes_end_waits(struct daemon_routes *d)
{
    size_t count = 0;
    for (struct route_request *request = LIST_FIRST(&d->streams), *next; request != NULL;
         request = next) {
        next = LIST_NEXT(request, link);
        if (request->response == RESPONSE_DEFERRED) {
            unlink_stream(request);
            http_fail(request->call, 503, ERR_SHUTDOWN, NULL);
            request->call = NULL;
            count++;
        }
    }
    return count;
}

void daemon_routes_free(struct daemon_routes *d)
{
    if (d != NULL) {
        d->access = NULL; /* The node has been freed, so the last chunks cannot be authorized. */
        mailbox_free(d->replies);
        loop_timer_free(d->timer);
        free(d);
    }
}

void daemon_routes_submit(struct daemon_routes *d, struct http_call *call,
                          const struct http_request *http, const struct user *user, bool has_tls)
{
    if (!budget_can_queue(http_account(call))) {
        http_fail(call, 503, ERR_BUSY, BUDGET_EXCEEDED);
        return;
    }
    char remote[ADDRESS_TEXT_MAX];
    struct buffer fields = {0};
    http_write_headers(call, &fields);
    struct route_request *request = NEW(struct route_request);
    request->routes = d;
    request->call = call;
    request->account = http_account(call);
    request->auth = daemon_access_stream_auth(d->access, user);
    const bool matches_no_user = user->name.size == 0;
    if (matches_no_user && http->method != HTTP_GRPC) { /* The listener audits gRPC calls. */
        audit_now_or_later(request);
    }
    pthread_mutex_init(&request->lock, NULL);
    mailbox_register(d->replies, &request->item);
    request->number =
        script_host_http(d->host, &(struct script_http_request){
                                      .method = http_method_name(http->method),
                                      .path = http->path,
                                      .query = http->query,
                                      .remote = http_remote(call, remote),
                                      .fields = buffer_bytes(&fields),
                                      .body = http->body,
                                      .user = user,
                                      .account = request->account,
                                      .has_tls = has_tls,
                                      .chunk = on_chunk,
                                      .defer = on_defer,
                                      .done = on_done,
                                      .receive = http->method == HTTP_GRPC ? on_receive : NULL,
                                      .ctx = request,
                                  });
    buffer_close(&fields);
    http_on_disconnect(call, on_disconnect, request);
}
