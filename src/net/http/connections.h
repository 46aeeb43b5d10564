/* Enforces server-wide limits on HTTP connections. evhttp itself limits only the size of each
 * request.
 *
 *     connection limit  close the oldest idle or incomplete connection, or stop accepting
 *     memory budget     close connections of the same user, longest stall first
 *     request timeout   close the connection
 *
 * With an authenticator, a connection is charged to the user of its latest request. Without a valid
 * token, each request is limited by public_bytes_max and AUTHENTICATION_TIMEOUT_US. Request
 * framing is validated (wire/http_framing.h) before evhttp parses it.
 *
 * A connection that starts with the HTTP/2 preface is served by grpc_socket.h under the same limits.
 * It is charged to the user of its first valid token.
 *
 * evhttp owns the connections. This module closes a connection by shutting down its socket, which
 * causes evhttp to free it. */
#ifndef MK_NET_HTTP_CONNECTIONS_H
#define MK_NET_HTTP_CONNECTIONS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include <event2/bufferevent.h>

#include "auth/budget.h"
#include "base/bytes.h"
#include "base/log.h"
#include "net/admission.h"
#include "net/authenticator.h"
#include "net/http/grpc.h"
#include "os/loop.h"

struct evhttp_request;
struct http_connections;

struct http_connections_options {
    uint32_t connections_max;
    struct budget *budget;       /* may be NULL */
    struct admission *admission; /* may be NULL */
    uint32_t request_ms;         /* time limit for receiving a request */
    bool encrypted;              /* TLS is in use, so direct writes to the socket are not allowed */
    const struct authenticator *authenticator; /* may be NULL */
    size_t header_bytes_max;
    size_t body_bytes_max;
    size_t public_bytes_max; /* body size limit for unauthenticated clients */
    /* Serves a complete HTTP/1 request. */
    void (*on_request)(struct evhttp_request *request, void *ctx);
    /* Reports that a client with a pending request has closed its connection. */
    void (*on_closing)(void *ctx);
    /* Enables or disables accepting. Must be idempotent. */
    void (*set_accepting)(void *ctx, bool wanted);
    /* Called when a connection closes before its response is complete. */
    void (*on_disconnect)(void *ctx, void *call);
    /* See http_server_callbacks. */
    bool (*can_serve_grpc)(void *ctx);
    /* Starts a gRPC call; see grpc_session_options.on_call. */
    void (*on_grpc_call)(void *ctx, struct bufferevent *connection, struct grpc_stream *stream,
                         struct bytes message);
    void *ctx;
};

struct http_connections *http_connections_new(struct loop *loop,
                                              const struct http_connections_options *options,
                                              const struct log *log);
/* Call after evhttp_free(). */
void http_connections_free(struct http_connections *set);

/* Reevaluates whether to accept connections. */
void http_connections_update_accepting(struct http_connections *set);
/* Starts tracking a connection before evhttp takes ownership. */
void http_connections_add(struct http_connections *set, struct bufferevent *bev);
/* Tells a plaintext client that TLS is required. The caller closes the connection. */
void http_connections_reject(struct http_connections *set, struct bufferevent *bev,
                             struct bytes first);
/* evhttp's request callback; ctx is the set. A request without valid credentials waits for a step
 * (net/admission.h). */
void http_connections_on_request(struct evhttp_request *request, void *ctx);
/* Records that a complete request is awaiting its response. */
void http_connections_begin_call(struct http_connections *set, struct bufferevent *bev, void *call);
/* These implement http_admit(), http_user() and http_is_closing(). */
bool http_connections_admit(struct http_connections *set, struct bufferevent *bev, share_id user);
share_id http_connections_user(struct http_connections *set, struct bufferevent *bev);
bool http_connections_is_closing(struct http_connections *set, struct bufferevent *bev);
/* Returns the client's address, or "" if it is unknown. */
const char *http_connections_remote(struct http_connections *set, struct bufferevent *bev);
/* Returns true if the client is a local process running as root or as the node's user. */
bool http_connections_is_from_owner(struct http_connections *set, struct bufferevent *bev);
/* Returns the client's certificate, which may be invalid, or NULL. */
const struct client_certificate *http_connections_certificate(struct http_connections *set,
                                                              struct bufferevent *bev);
/* Stops counting a request body that was freed when streaming began. */
void http_connections_release(struct http_connections *set, struct bufferevent *bev);
/* Records that the response is complete. */
void http_connections_end_call(struct http_connections *set, struct bufferevent *bev);
/* Returns the number of open connections. */
uint32_t http_connections_count(const struct http_connections *set);

#endif
