/* HTTP/1.1 server based on libevent's evhttp, which also accepts gRPC calls (grpc.h).
 *
 * A gRPC call has the method HTTP_GRPC, and its body is its first message. Its status is determined
 * by the HTTP status or by the response headers grpc-status and grpc-message, which may be set
 * until the call is completed. No other response headers are sent.
 *
 * A call may be completed asynchronously and stays valid even if its connection closes. Complete
 * each call exactly once, with http_reply(), http_abort(), or http_stream() followed by
 * http_stream_end(). */
#ifndef MK_NET_HTTP_SERVER_H
#define MK_NET_HTTP_SERVER_H

#include <stdbool.h>
#include <stdint.h>

#include "auth/budget.h"
#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "net/address.h"
#include "net/admission.h"
#include "net/authenticator.h"
#include "net/tls/server.h"
#include "os/loop.h"

struct http_server;
struct http_call;

struct http_server_options {
    struct address listen;  /* port 0: any */
    struct tls_server *tls; /* NULL: no TLS */
    /* Borrowed. NULL: clients need not authenticate, and no per-user limits apply. */
    const struct authenticator *authenticator;
    /* Borrowed. Limits the buffers of all connections. NULL: only the limits below apply. */
    struct budget *budget;
    /* Borrowed. The budget for work before authentication; see admission_queue_new(). */
    struct admission *admission;
    /* Zero selects the default shown in brackets. */
    uint32_t header_bytes_max; /* [16 KiB] */
    uint32_t body_bytes_max;   /* [4 MiB] */
    uint32_t public_bytes_max; /* [8 KiB] body size limit for unauthenticated clients */
    uint32_t timeout_s;        /* [60] idle timeout */
    uint32_t request_ms;       /* [30000] time limit for receiving a request */
    uint32_t connections_max;  /* [2048] see connections.h for the eviction policy */
};

enum http_method {
    HTTP_GET,
    HTTP_HEAD,
    HTTP_POST,
    HTTP_PUT,
    HTTP_DELETE,
    HTTP_OPTIONS,
    HTTP_PATCH,
    HTTP_GRPC
};

/* "GET" */
const char *http_method_name(enum http_method method);

/* Valid only during on_request. */
struct http_request {
    enum http_method method;
    const char *path;  /* percent-decoded, begins with '/' */
    const char *query; /* as sent, without the '?'; "" when there is none */
    struct bytes body;
};

struct http_server_callbacks {
    void *ctx;
    void (*on_request)(void *ctx, struct http_call *call, const struct http_request *request);
    /* Called when http_is_closing() becomes true for any call. May be NULL. */
    void (*on_closing)(void *ctx);
    /* Returns false to close a new gRPC connection before its handshake. May be NULL. */
    bool (*can_serve_grpc)(void *ctx);
};

/* Errors: same as address_listen(). */
enum err http_server_open(struct loop *loop, const struct http_server_options *options,
                          const struct http_server_callbacks *callbacks, const struct log *log,
                          struct http_server **out, struct errmsg *errmsg);
/* Closes the server. Completing an open call afterward sends nothing. Accepts NULL. */
void http_server_close(struct http_server *s);
const struct address *http_server_address(const struct http_server *s);
/* Returns the number of open connections. */
uint32_t http_server_connections(const struct http_server *s);

/* Returns the raw path and query, or "/" after disconnect. */
const char *http_target(const struct http_call *call);
/* Returns a request header by case-insensitive name, or NULL. */
const char *http_header(const struct http_call *call, const char *name);
/* Copies a decoded query parameter. Returns false if it is missing or too long. */
bool http_query(const struct http_request *request, const char *key, char *out, size_t capacity);

/* Returns true if a parameter is malformed, repeated or missing from known, a NULL-terminated list.
 * In that case, copies the parameter's name, truncating it if necessary. */
bool http_query_find_invalid(const struct http_request *request, const char *const *known,
                             char *name, size_t capacity);

/* Writes the request headers as a MessagePack array [name, value, ...]. */
void http_write_headers(const struct http_call *call, struct buffer *out);
/* Returns true if the client is a local process running as root or as the node's user. */
bool http_is_from_owner(const struct http_call *call);
/* Returns the credentials, which are empty after disconnect. */
struct http_credentials http_credentials(const struct http_call *call);
/* Formats the client address, or "" after disconnect. Returns out. */
const char *http_remote(const struct http_call *call, char out[ADDRESS_TEXT_MAX]);
/* Returns true if the client is connected. A half-close counts as a disconnect. */
bool http_is_open(const struct http_call *call);
/* Returns true if the client has closed or half-closed the connection. Detection can take up to one
 * second. */
bool http_is_closing(const struct http_call *call);
/* Sets a function that is called if the client is lost or cancels the call before its completion.
 * An HTTP/1 server often learns of that only when it responds. http_stream() replaces the
 * function. */
void http_on_disconnect(struct http_call *call,
                        void (*on_disconnect)(void *ctx, struct http_call *call), void *ctx);
/* Returns the ctx of the server's callbacks. The server must be open. */
void *http_context(const struct http_call *call);

/* Charges the request to a user. Call it at most once, from on_request. Returns false if the user
 * has too many connections or no memory for the body; the caller must then reject the request. */
bool http_admit(struct http_call *call, share_id user);
/* Returns the user that the connection is charged to. */
share_id http_user(const struct http_call *call);
/* Returns that user's account, or NULL if the server is closed. */
struct budget_account *http_account(const struct http_call *call);

/* These functions replace or add a response header. Call them before responding. */
void http_set_header(struct http_call *call, const char *name, const char *value);
void http_add_header(struct http_call *call, const char *name, const char *value);
/* Sends a response and completes the call. Omits the body for HEAD, 1xx, 204 and 304. */
void http_reply(struct http_call *call, int status, const char *content_type, struct bytes body);
/* Closes the connection or fails the gRPC stream, even in mid-response, and completes the call. */
void http_abort(struct http_call *call);
/* Sends {"error":{"code":...,"message":...}} and completes the call. message defaults to
 * err_message(e). */
void http_fail(struct http_call *call, int status, enum err e, const char *message);
/* Likewise. code must need no escaping in JSON, and message must not be NULL. */
void http_fail_with_code(struct http_call *call, int status, const char *code, const char *message);

/* Returns false if the client is not an administrator and streaming responses already account for
 * 3/4 of the limit on connections or long-lived gRPC calls. */
bool http_can_stream(const struct http_call *call);
/* Checks http_can_stream() and the limits on long-lived gRPC calls, to which a response that is
 * merely large is not subject. If a limit is reached, completes the call and returns false. */
bool http_admit_stream(struct http_call *call, bool is_long_lived);
/* Lets a call that http_admit_stream() has admitted wait indefinitely for http_reply(). Nothing is
 * sent, a disconnect is reported at once, and the request no longer delays other gRPC calls. */
void http_defer(struct http_call *call);
/* Starts a chunked response. on_disconnect may be NULL. http_stream_end() is required even after a
 * disconnect. */
void http_stream(struct http_call *call, int status, const char *content_type,
                 void (*on_disconnect)(void *ctx, struct http_call *call), void *ctx);
/* Calls on_sent with the stream's ctx whenever all queued chunks have been written. */
void http_stream_on_drain(struct http_call *call, void (*on_sent)(void *ctx));
/* Queues a chunk. Returns false if the client has disconnected, the method is HEAD, or more than
 * body_bytes_max bytes are waiting to be sent. */
bool http_stream_write(struct http_call *call, struct bytes chunk);
/* Requests the next messages of a gRPC call. Unless the client disconnects, on_messages is called
 * once with the stream's ctx. See grpc_call_callbacks for its argument. */
void http_stream_receive(struct http_call *call,
                         void (*on_messages)(void *ctx, const struct bytes *messages));
/* Finishes the response and completes the call. */
void http_stream_end(struct http_call *call);

#endif
