#include "net/http/server.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <unistd.h>

#include <event2/buffer.h>
#include <event2/bufferevent.h>
#include <event2/event.h>
#include <event2/http.h>
#include <event2/keyvalq_struct.h>
#include <event2/listener.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/json_text.h"
#include "net/http/connections.h"
#include "net/http/evhttp_private.h"
#include "net/socket.h"
#include "wire/writer.h"

/* The server has room for this many long-lived gRPC calls for each connection that it allows. */
enum { GRPC_STREAMS_PER_CONNECTION = 4 };

/* Several gRPC calls share a connection, so each call has its own user and claims. */
struct grpc_call {
    struct grpc_stream *stream; /* NULL after disconnect */
    struct bufferevent *connection;
    share_id user;
    struct share_claim slot; /* slot held by a long-lived call */
    unsigned status;         /* sent when the call is completed */
    char *message;           /* likewise; may be NULL */
    void (*on_messages)(void *ctx, const struct bytes *messages);
};

/* A call outlives its connection and stays allocated until its owner completes it. */
struct http_call {
    LIST_ENTRY(http_call) entry;
    struct http_server *server;     /* NULL once the server is closed */
    struct evhttp_request *request; /* NULL after disconnect, and for gRPC */
    size_t body_bytes;
    bool is_grpc;
    struct grpc_call grpc;
    bool streaming;  /* after http_stream() */
    bool is_untimed; /* after http_stream() or http_defer(); exempt from the idle timeout */
    bool aborted;    /* by http_abort(); freed with the connection */
    void (*on_disconnect)(void *ctx, struct http_call *call);
    void (*on_sent)(void *ctx);
    void *ctx;
};

struct http_server {
    struct http_server_options options;
    struct http_server_callbacks callbacks;
    const struct log *log;
    struct evhttp *http;
    struct evconnlistener *listener; /* owned by evhttp */
    struct http_connections *connections;
    struct tls_plaintext_handler plaintext_handler;
    struct address address;
    LIST_HEAD(, http_call) calls;
    uint32_t untimed_http1_count, untimed_grpc_count; /* calls with is_untimed */
    struct share_pool grpc_streams;                   /* slots of long-lived gRPC calls */
    bool is_shutting_down;                            /* inside http_server_close() */
    struct loop_timer *resume_timer;                  /* see on_accept_failed() */
    LIST_ENTRY(http_server) entry;
};

/* Lets the listener's error callback find its server, since evhttp owns the callback argument. */
static LIST_HEAD(, http_server) servers = LIST_HEAD_INITIALIZER(servers);

/* ---- requests -------------------------------------------------------------------------------- */

static const struct {
    enum evhttp_cmd_type evhttp_type;
    enum http_method method;
} methods[] = {
    {EVHTTP_REQ_GET, HTTP_GET},       {EVHTTP_REQ_HEAD, HTTP_HEAD},
    {EVHTTP_REQ_POST, HTTP_POST},     {EVHTTP_REQ_PUT, HTTP_PUT},
    {EVHTTP_REQ_DELETE, HTTP_DELETE}, {EVHTTP_REQ_OPTIONS, HTTP_OPTIONS},
    {EVHTTP_REQ_PATCH, HTTP_PATCH},
};
enum { METHODS = sizeof methods / sizeof methods[0] };
enum { KEEPALIVE_S = 120 }; /* TCP keepalive timeout for streaming responses */

static enum http_method request_method(struct evhttp_request *request)
{
    unsigned i = 0;
    while (i < METHODS && methods[i].evhttp_type != evhttp_request_get_command(request)) {
        i++;
    }
    ASSERT(i < METHODS); /* evhttp admits only the methods allowed in new_http(). */
    return methods[i].method;
}

const char *http_method_name(enum http_method method)
{
    static const char *const names[] = {
        [HTTP_GET] = "GET",     [HTTP_HEAD] = "HEAD",     [HTTP_POST] = "POST",
        [HTTP_PUT] = "PUT",     [HTTP_DELETE] = "DELETE", [HTTP_OPTIONS] = "OPTIONS",
        [HTTP_PATCH] = "PATCH", [HTTP_GRPC] = "GRPC",
    };
    return names[method];
}

static struct bufferevent *request_connection(struct evhttp_request *request)
{
    return evhttp_connection_get_bufferevent(evhttp_request_get_connection(request));
}

/* Returns NULL after disconnect. */
static struct bufferevent *connection_of(const struct http_call *call)
{
    if (call->request != NULL) {
        return request_connection(call->request);
    }
    return call->grpc.stream != NULL ? call->grpc.connection : NULL;
}

/* Returns the server's count of untimed calls that use the same protocol as this one. */
static uint32_t *untimed_counter(const struct http_call *call)
{
    return call->is_grpc ? &call->server->untimed_grpc_count : &call->server->untimed_http1_count;
}

static void unlink_call(struct http_call *call)
{
    LIST_REMOVE(call, entry);
    if (call->is_untimed) {
        *untimed_counter(call) -= 1;
    }
    share_release(&call->grpc.slot);
    call->server = NULL;
}

/* Frees a call, after finishing its gRPC stream if it still has one. */
static void end_call(struct http_call *call)
{
    struct grpc_call *grpc = &call->grpc;
    if (grpc->stream != NULL) {
        grpc_stream_finish(grpc->stream, grpc->status, grpc->message != NULL ? grpc->message : "");
    }
    if (call->server != NULL) {
        unlink_call(call);
    }
    free(grpc->message);
    free(call);
}

static bool can_serve_grpc(void *ctx)
{
    const struct http_server *s = ctx;
    return s->callbacks.can_serve_grpc == NULL || s->callbacks.can_serve_grpc(s->callbacks.ctx);
}

static void on_closing(void *ctx)
{
    const struct http_server *s = ctx;
    if (!s->is_shutting_down && s->callbacks.on_closing != NULL) {
        s->callbacks.on_closing(s->callbacks.ctx);
    }
}

static void on_connection_lost(void *ctx, void *lost_call)
{
    struct http_server *s = ctx;
    struct http_call *call = lost_call;
    if (!s->is_shutting_down) {
        /* On disconnect, evhttp leaves an unanswered request for the application to free, except
         * during evhttp_free(). */
        evhttp_request_free(call->request);
    }
    call->request = NULL;
    on_closing(s);
    if (call->on_disconnect != NULL) {
        call->on_disconnect(call->ctx, call);
    }
    if (call->aborted) {
        end_call(call);
    }
}

static void dispatch_request(struct http_server *s, struct evhttp_request *request,
                             const char *path, const char *query)
{
    struct http_call *call = NEW(struct http_call);
    call->server = s;
    call->request = request;
    LIST_INSERT_HEAD(&s->calls, call, entry);
    http_connections_begin_call(s->connections, request_connection(request), call);
    struct evbuffer *body = evhttp_request_get_input_buffer(request);
    size_t size = evbuffer_get_length(body);
    call->body_bytes = size;
    struct http_request r = {
        .method = request_method(request),
        .path = path,
        .query = query == NULL ? "" : query,
        .body = bytes_of(size == 0 ? NULL : evbuffer_pullup(body, -1), size),
    };
    s->callbacks.on_request(s->callbacks.ctx, call, &r);
}

static void on_request(struct evhttp_request *request, void *ctx)
{
    const struct evhttp_uri *uri = evhttp_request_get_evhttp_uri(request);
    const char *encoded = uri == NULL ? NULL : evhttp_uri_get_path(uri);
    const bool is_empty = encoded == NULL || *encoded == 0;
    size_t size = 0;
    char *path = is_empty ? alloc_string("/") : evhttp_uridecode(encoded, 0, &size);
    /* An embedded NUL could make the checked path differ from the path that is used. */
    const bool has_nul = path != NULL && strlen(path) < size;
    if (path == NULL || path[0] != '/' || has_nul) {
        evhttp_send_error(request, HTTP_BADREQUEST, NULL);
    } else {
        dispatch_request(ctx, request, path, evhttp_uri_get_query(uri));
    }
    free(path);
}

static void on_drain(void *ctx)
{
    const struct http_call *call = ctx;
    if (call->on_sent != NULL) {
        call->on_sent(call->ctx);
    }
}

static void on_grpc_messages(void *ctx, const struct bytes *messages)
{
    const struct http_call *call = ctx;
    call->grpc.on_messages(call->ctx, messages);
}

static void on_grpc_cancel(void *ctx)
{
    struct http_call *call = ctx;
    call->grpc.stream = NULL;
    if (call->on_disconnect != NULL) {
        call->on_disconnect(call->ctx, call);
    }
}

static void on_grpc_call(void *ctx, struct bufferevent *connection, struct grpc_stream *stream,
                         struct bytes message)
{
    static const struct grpc_call_callbacks callbacks = {
        .on_messages = on_grpc_messages, .on_drain = on_drain, .on_cancel = on_grpc_cancel};
    struct http_server *s = ctx;
    struct http_call *call = NEW(struct http_call);
    call->server = s;
    call->is_grpc = true;
    call->body_bytes = message.size;
    call->grpc = (struct grpc_call){.stream = stream, .connection = connection};
    LIST_INSERT_HEAD(&s->calls, call, entry);
    grpc_stream_accept(stream, &callbacks, call);
    const struct http_request r = {
        .method = HTTP_GRPC, .path = grpc_stream_path(stream), .query = "", .body = message};
    s->callbacks.on_request(s->callbacks.ctx, call, &r);
}

/* ---- properties of a call -------------------------------------------------------------------- */

const char *http_target(const struct http_call *call)
{
    const char *target = call->request == NULL ? NULL : evhttp_request_get_uri(call->request);
    return target != NULL && *target == '/' ? target : "/";
}

const char *http_header(const struct http_call *call, const char *name)
{
    if (call->grpc.stream != NULL) {
        return grpc_stream_header(call->grpc.stream, name);
    }
    if (call->request == NULL) {
        return NULL;
    }
    return evhttp_find_header(evhttp_request_get_input_headers(call->request), name);
}

void http_write_headers(const struct http_call *call, struct buffer *out)
{
    const struct evkeyval *header;
    uint32_t count = 0;
    if (call->grpc.stream != NULL) {
        grpc_stream_write_headers(call->grpc.stream, out);
        return;
    }
    if (call->request == NULL) {
        write_array(out, 0);
        return;
    }
    const struct evkeyvalq *headers = evhttp_request_get_input_headers(call->request);
    TAILQ_FOREACH (header, headers, next) {
        count++;
    }
    write_array(out, 2 * count);
    TAILQ_FOREACH (header, headers, next) {
        write_text(out, header->key);
        write_text(out, header->value);
    }
}

const char *http_remote(const struct http_call *call, char out[ADDRESS_TEXT_MAX])
{
    struct bufferevent *bev = connection_of(call);
    snprintf(out, ADDRESS_TEXT_MAX, "%s",
             bev != NULL ? http_connections_remote(call->server->connections, bev) : "");
    return out;
}

bool http_is_from_owner(const struct http_call *call)
{
    struct bufferevent *bev = connection_of(call);
    return bev != NULL && http_connections_is_from_owner(call->server->connections, bev);
}

struct http_credentials http_credentials(const struct http_call *call)
{
    struct bufferevent *connection = connection_of(call);
    if (connection == NULL) {
        return (struct http_credentials){0};
    }
    return (struct http_credentials){
        .authorization = http_header(call, "Authorization"),
        .certificate = http_connections_certificate(call->server->connections, connection)};
}

bool http_is_open(const struct http_call *call)
{
    if (call->request == NULL) {
        return call->grpc.stream != NULL;
    }
    char next;
    /* The result is 0 only at EOF. */
    return recv(bufferevent_getfd(request_connection(call->request)), &next, 1,
                MSG_PEEK | MSG_DONTWAIT) != 0;
}

bool http_is_closing(const struct http_call *call)
{
    struct bufferevent *connection = connection_of(call);
    return connection == NULL || http_connections_is_closing(call->server->connections, connection);
}

void http_on_disconnect(struct http_call *call,
                        void (*on_disconnect)(void *ctx, struct http_call *call), void *ctx)
{
    call->on_disconnect = on_disconnect;
    call->ctx = ctx;
}

void *http_context(const struct http_call *call)
{
    return call->server->callbacks.ctx;
}

/* ---- users ----------------------------------------------------------------------------------- */

/* Sets the user of a call. Returns false if the call has a user but its connection, which was
 * admitted when the headers arrived, has none. That happens if the user has too many
 * connections. */
static bool admit_grpc(struct http_server *s, struct grpc_call *grpc, share_id user)
{
    grpc->user = s->options.authenticator != NULL ? user : SHARE_EXEMPT;
    return grpc->user == SHARE_UNAUTHENTICATED ||
           http_connections_user(s->connections, grpc->connection) != SHARE_UNAUTHENTICATED;
}

/* Evicting a connection does not free the body of an admitted request, so a large body must be
 * refused beforehand if the user has no memory left. */
static bool has_memory_for_body(const struct http_call *call)
{
    return call->body_bytes <= BUDGET_SMALL_BYTES || http_user(call) == SHARE_EXEMPT ||
           !budget_is_spent(http_account(call));
}

bool http_admit(struct http_call *call, share_id user)
{
    struct http_server *s = call->server;
    bool has_slot;
    if (call->is_grpc) {
        has_slot = admit_grpc(s, &call->grpc, user);
    } else {
        has_slot = http_connections_admit(s->connections, request_connection(call->request), user);
    }
    return has_slot && has_memory_for_body(call);
}

struct budget_account *http_account(const struct http_call *call)
{
    const struct http_server *s = call->server;
    return s != NULL ? budget_account(s->options.budget, http_user(call)) : NULL;
}

share_id http_user(const struct http_call *call)
{
    if (call->is_grpc) {
        return call->grpc.user;
    }
    if (call->request == NULL) {
        return SHARE_UNAUTHENTICATED;
    }
    return http_connections_user(call->server->connections, request_connection(call->request));
}

/* ---- responses ------------------------------------------------------------------------------- */

/* Detaches the call from its connection, which may then serve another request. Returns the request,
 * or NULL for gRPC and after a disconnect. */
static struct evhttp_request *detach_request(struct http_call *call)
{
    struct evhttp_request *request = call->request;
    if (request != NULL) {
        http_connections_end_call(call->server->connections, request_connection(request));
        if (call->is_untimed && !call->streaming) { /* Undo http_defer(). */
            evhttp_connection_set_timeout(evhttp_request_get_connection(request),
                                          (int)call->server->options.timeout_s);
        }
        call->request = NULL;
    }
    return request;
}

static void set_grpc_message(struct grpc_call *grpc, const char *message)
{
    free(grpc->message);
    grpc->message = alloc_string(message);
}

void http_set_header(struct http_call *call, const char *name, const char *value)
{
    if (call->request != NULL) {
        struct evkeyvalq *headers = evhttp_request_get_output_headers(call->request);
        evhttp_remove_header(headers, name);
    }
    http_add_header(call, name, value);
}

void http_add_header(struct http_call *call, const char *name, const char *value)
{
    if (call->request != NULL) {
        evhttp_add_header(evhttp_request_get_output_headers(call->request), name, value);
    } else if (strcasecmp(name, "grpc-status") == 0) {
        call->grpc.status = (unsigned)strtoul(value, NULL, 10);
    } else if (strcasecmp(name, "grpc-message") == 0) {
        set_grpc_message(&call->grpc, value);
    }
}

static void set_length(struct http_call *call, size_t size)
{
    char length[32];
    snprintf(length, sizeof length, "%zu", size);
    http_set_header(call, "Content-Length", length);
}

/* Returns false if the response ends after its headers. RFC 9112 §6.3. */
static bool can_have_body(int status)
{
    return status >= HTTP_OK && status != HTTP_NOCONTENT && status != HTTP_NOTMODIFIED;
}

void http_reply(struct http_call *call, int status, const char *content_type, struct bytes body)
{
    ASSERT(!call->streaming);
    if (call->grpc.stream != NULL) {
        if (status != HTTP_OK) {
            call->grpc.status = grpc_status_from_http(status);
        } else if (body.size > 0) {
            grpc_stream_write(call->grpc.stream, body);
        }
    } else if (can_have_body(status)) {
        http_set_header(call, "Content-Type", content_type);
        set_length(call, body.size); /* HEAD reports the length that GET would return. */
    }
    struct evhttp_request *request = detach_request(call);
    if (request != NULL) {
        struct evbuffer *out = evhttp_request_get_output_buffer(request);
        if (can_have_body(status) && evhttp_request_get_command(request) != EVHTTP_REQ_HEAD) {
            evbuffer_add(out, body.data, body.size);
        }
        evhttp_send_reply(request, status, NULL, NULL);
    }
    end_call(call);
}

void http_fail(struct http_call *call, int status, enum err e, const char *message)
{
    http_fail_with_code(call, status, err_name(e), message == NULL ? err_message(e) : message);
}

void http_fail_with_code(struct http_call *call, int status, const char *code, const char *message)
{
    struct buffer body = {0};
    if (call->is_grpc) {
        set_grpc_message(&call->grpc, message);
    }
    buffer_add_format(&body, "{\"error\":{\"code\":\"%s\",\"message\":", code);
    json_add_text(&body, bytes_of_string(message));
    buffer_add_format(&body, "}}\n");
    http_reply(call, status, "application/json", buffer_bytes(&body));
    buffer_close(&body);
}

void http_abort(struct http_call *call)
{
    call->on_disconnect = NULL;
    call->on_sent = NULL;
    if (call->is_grpc) {
        call->grpc.status = GRPC_UNAVAILABLE;
        set_grpc_message(&call->grpc, "the node has closed the stream; retry the call");
    }
    if (call->request == NULL) {
        end_call(call);
        return;
    }
    call->aborted = true;
    /* evhttp then frees the connection, and on_connection_lost() ends the call. */
    shutdown(bufferevent_getfd(request_connection(call->request)), SHUT_RDWR);
}

/* ---- streams --------------------------------------------------------------------------------- */

bool http_can_stream(const struct http_call *call)
{
    const struct http_server *s = call->server;
    if (s == NULL) {
        return false;
    }
    if (s->options.authenticator != NULL && http_user(call) == SHARE_EXEMPT) {
        return true;
    }
    uint64_t capacity = call->is_grpc ? s->grpc_streams.capacity : s->options.connections_max;
    /* The last quarter is kept for short requests and administrators. */
    return *untimed_counter(call) < capacity / 4 * 3;
}

/* A gRPC call also counts against its user's share. */
static bool acquire_stream_slot(struct http_call *call)
{
    if (!http_can_stream(call)) {
        return false;
    }
    return !call->is_grpc ||
           share_acquire(&call->server->grpc_streams, call->grpc.user, 1, &call->grpc.slot);
}

bool http_admit_stream(struct http_call *call, bool is_long_lived)
{
    struct grpc_call *grpc = &call->grpc;
    if (call->is_grpc && !is_long_lived) {
        return true;
    }
    if (!acquire_stream_slot(call)) {
        http_fail(call, 503, ERR_BUSY,
                  "cannot open the stream: this node has too many streaming responses; use another "
                  "node, or raise limits.http_clients");
        return false;
    }
    if (grpc->stream != NULL && !grpc_stream_set_long_lived(grpc->stream)) {
        /* A retry on this connection would fail again, so the client must report the error. */
        grpc->status = GRPC_RESOURCE_EXHAUSTED;
        set_grpc_message(grpc,
                         "cannot open the stream: the connection has too many long-lived calls; "
                         "close some, or use another connection");
        end_call(call);
        return false;
    }
    return true;
}

/* Replaces the idle timeout with TCP keepalive, and frees the body of the request. */
static void make_untimed(struct http_call *call)
{
    ASSERT(!call->is_untimed);
    call->is_untimed = true;
    if (call->server == NULL) {
        return;
    }
    *untimed_counter(call) += 1;
    if (call->request != NULL) {
        struct bufferevent *bev = request_connection(call->request);
        evhttp_connection_set_timeout(evhttp_request_get_connection(call->request), 0);
        socket_set_keepalive(bufferevent_getfd(bev), KEEPALIVE_S);
        struct evbuffer *body = evhttp_request_get_input_buffer(call->request);
        evbuffer_drain(body, evbuffer_get_length(body));
        http_connections_release(call->server->connections, bev);
    }
}

void http_defer(struct http_call *call)
{
    make_untimed(call);
    if (call->request == NULL) {
        return;
    }
    evhttp_private_watch_eof(request_connection(call->request));
}

void http_stream(struct http_call *call, int status, const char *content_type,
                 void (*on_disconnect)(void *ctx, struct http_call *call), void *ctx)
{
    make_untimed(call);
    call->streaming = true;
    http_on_disconnect(call, on_disconnect, ctx);
    if (call->grpc.stream != NULL) {
        grpc_stream_write(call->grpc.stream, (struct bytes){0}); /* This sends the headers. */
    }
    http_set_header(call, "Content-Type", content_type);
    if (call->request != NULL) {
        http_set_header(call, "X-Accel-Buffering", "no"); /* nginx buffers responses by default. */
        evhttp_send_reply_start(call->request, status, NULL);
    }
}

void http_stream_on_drain(struct http_call *call, void (*on_sent)(void *ctx))
{
    call->on_sent = on_sent;
}

static void on_chunk_sent(struct evhttp_connection *connection, void *ctx)
{
    (void)connection;
    on_drain(ctx);
}

void http_stream_receive(struct http_call *call,
                         void (*on_messages)(void *ctx, const struct bytes *messages))
{
    call->grpc.on_messages = on_messages;
    if (call->grpc.stream != NULL) {
        grpc_stream_receive(call->grpc.stream);
    }
}

bool http_stream_write(struct http_call *call, struct bytes chunk)
{
    ASSERT(call->streaming);
    if (call->grpc.stream != NULL) {
        grpc_stream_write(call->grpc.stream, chunk);
        return true;
    }
    if (call->request == NULL || evhttp_request_get_command(call->request) == EVHTTP_REQ_HEAD) {
        return false;
    }
    struct evhttp_connection *connection = evhttp_request_get_connection(call->request);
    struct bufferevent *bev = evhttp_connection_get_bufferevent(connection);
    if (evbuffer_get_length(bufferevent_get_output(bev)) > call->server->options.body_bytes_max) {
        return false;
    }
    struct evbuffer *out = evbuffer_new();
    ASSERT(out != NULL);
    evbuffer_add(out, chunk.data, chunk.size);
    evhttp_send_reply_chunk_with_cb(call->request, out, on_chunk_sent, call);
    evbuffer_free(out);
    return true;
}

void http_stream_end(struct http_call *call)
{
    ASSERT(call->streaming);
    struct evhttp_request *request = detach_request(call);
    if (request != NULL) {
        evhttp_send_reply_end(request);
    }
    end_call(call);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static void set_default(uint32_t *option, uint32_t value)
{
    if (*option == 0) {
        *option = value;
    }
}

static struct bufferevent *new_bufferevent(struct event_base *base, void *ctx)
{
    struct http_server *s = ctx;
    struct bufferevent *bev = s->options.tls != NULL
                                  ? tls_server_stream(s->options.tls, base, &s->plaintext_handler)
                                  : bufferevent_socket_new(base, -1, 0);
    ASSERT(bev != NULL);
    /* evhttp keeps reading during a response, so limit buffering to one full request. */
    bufferevent_setwatermark(bev, EV_READ, 0,
                             (size_t)s->options.header_bytes_max + s->options.body_bytes_max);
    http_connections_add(s->connections, bev);
    return bev;
}

static void on_plaintext(void *ctx, struct bufferevent *bev, struct bytes first)
{
    struct http_server *s = ctx;
    http_connections_reject(s->connections, bev, first);
}

static void set_accepting(void *ctx, bool wanted)
{
    struct http_server *s = ctx;
    if (wanted) {
        evconnlistener_enable(s->listener);
    } else {
        evconnlistener_disable(s->listener);
    }
}

/* Pauses accepting to avoid a busy loop when descriptors are exhausted. */
static void on_accept_failed(struct evconnlistener *listener, void *ctx)
{
    (void)ctx;
    enum { PAUSE_US = 100000 };
    struct http_server *s;
    LIST_FOREACH (s, &servers, entry) {
        if (s->listener == listener) {
            evconnlistener_disable(listener);
            loop_timer_set(s->resume_timer, PAUSE_US);
        }
    }
}

static void resume_accepting(void *ctx)
{
    struct http_server *s = ctx;
    http_connections_update_accepting(s->connections);
}

static struct http_connections *new_connections(struct loop *loop, struct http_server *s)
{
    const struct http_connections_options options = {
        .connections_max = s->options.connections_max,
        .budget = s->options.budget,
        .admission = s->options.admission,
        .request_ms = s->options.request_ms,
        .encrypted = s->options.tls != NULL,
        .authenticator = s->options.authenticator,
        .header_bytes_max = s->options.header_bytes_max,
        .body_bytes_max = s->options.body_bytes_max,
        .public_bytes_max = s->options.public_bytes_max,
        .on_request = on_request,
        .on_closing = on_closing,
        .set_accepting = set_accepting,
        .on_disconnect = on_connection_lost,
        .can_serve_grpc = can_serve_grpc,
        .on_grpc_call = on_grpc_call,
        .ctx = s,
    };
    return http_connections_new(loop, &options, s->log);
}

static struct evhttp *new_http(struct loop *loop, struct http_server *s)
{
    struct evhttp *http = evhttp_new(loop_base(loop));
    ASSERT(http != NULL);
    ev_uint16_t allowed = 0;
    for (unsigned i = 0; i < METHODS; i++) {
        allowed = (ev_uint16_t)(allowed | methods[i].evhttp_type);
    }
    evhttp_set_allowed_methods(http, allowed);
    evhttp_set_max_headers_size(http, (ev_ssize_t)s->options.header_bytes_max);
    evhttp_set_max_body_size(http, (ev_ssize_t)s->options.body_bytes_max);
    evhttp_set_timeout(http, (int)s->options.timeout_s);
    evhttp_set_default_content_type(http, NULL);
    evhttp_set_gencb(http, http_connections_on_request, s->connections);
    evhttp_set_bevcb(http, new_bufferevent, s);
    return http;
}

enum err http_server_open(struct loop *loop, const struct http_server_options *options,
                          const struct http_server_callbacks *callbacks, const struct log *log,
                          struct http_server **out, struct errmsg *errmsg)
{
    int fd;
    struct address bound;
    enum err e = address_listen(&options->listen, &fd, &bound, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    struct http_server *s = NEW(struct http_server);
    s->options = *options;
    set_default(&s->options.header_bytes_max, 16u << 10);
    set_default(&s->options.body_bytes_max, 4u << 20);
    set_default(&s->options.public_bytes_max, 8u << 10);
    set_default(&s->options.timeout_s, 60);
    set_default(&s->options.connections_max, 2048);
    set_default(&s->options.request_ms, 30000);
    s->callbacks = *callbacks;
    s->log = log;
    s->address = bound;
    s->grpc_streams.capacity = (uint64_t)GRPC_STREAMS_PER_CONNECTION * s->options.connections_max;
    LIST_INIT(&s->calls);
    s->plaintext_handler = (struct tls_plaintext_handler){.ctx = s, .callback = on_plaintext};
    s->connections = new_connections(loop, s);
    s->http = new_http(loop, s);
    struct evhttp_bound_socket *socket = evhttp_accept_socket_with_handle(s->http, fd);
    if (socket == NULL) {
        char text[ADDRESS_TEXT_MAX];
        e = err_format(errmsg, ERR_IO, "cannot accept HTTP connections on %s",
                       address_text(&bound, text));
        evhttp_free(s->http);
        http_connections_free(s->connections);
        close(fd);
        free(s);
        return e;
    }
    s->listener = evhttp_bound_socket_get_listener(socket);
    s->resume_timer = loop_timer_new(loop, resume_accepting, s);
    evconnlistener_set_error_cb(s->listener, on_accept_failed);
    LIST_INSERT_HEAD(&servers, s, entry);
    *out = s;
    return ERR_OK;
}

void http_server_close(struct http_server *s)
{
    if (s == NULL) {
        return;
    }
    s->is_shutting_down = true;
    LIST_REMOVE(s, entry);
    loop_timer_free(s->resume_timer);
    evhttp_free(s->http); /* This notifies open calls. */
    for (struct http_call *call = LIST_FIRST(&s->calls), *next; call != NULL; call = next) {
        next = LIST_NEXT(call, entry);
        unlink_call(call); /* The owner still completes the call. */
    }
    http_connections_free(s->connections);
    free(s);
}

const struct address *http_server_address(const struct http_server *s)
{
    return &s->address;
}

uint32_t http_server_connections(const struct http_server *s)
{
    return http_connections_count(s->connections);
}
