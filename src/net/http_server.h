/* The listener for people: HTTP/1.1 by libevent's evhttp.
 *
 * A call may be answered later; it stays valid until then even if its connection is gone. Each is
 * answered exactly once, with http_reply() or http_break(), or with http_stream() ...
 * http_stream_end(). */
#ifndef MK_NET_HTTP_SERVER_H
#define MK_NET_HTTP_SERVER_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "net/address.h"
#include "net/authenticator.h"
#include "net/tls_site.h"
#include "os/loop.h"

struct http_server;
struct http_call;

struct http_server_options {
    struct address listen; /* port 0: any */
    struct tls_site *tls;  /* NULL: plain */
    /* Borrowed. NULL: clients need not authenticate, and no per-user limits apply. */
    const struct authenticator *authenticator;
    /* 0 stands for the default in brackets. */
    uint32_t header_bytes_max; /* [16 KiB] */
    uint32_t body_bytes_max;   /* [4 MiB] */
    uint32_t public_bytes_max; /* [8 KiB] body size limit for unauthenticated clients */
    uint32_t timeout_s;        /* [60] without a byte */
    uint32_t request_ms;       /* [30000] for a request to arrive as a whole */
    /* Of all connections together: http_streams.h says who goes when there is more. */
    uint32_t connections_max;    /* [2048] */
    uint32_t received_bytes_max; /* [32 MiB] of requests that have no answer yet */
    uint32_t unsent_bytes_max;   /* [32 MiB] of answers that are not read */
};

enum http_method {
    HTTP_GET,
    HTTP_HEAD,
    HTTP_POST,
    HTTP_PUT,
    HTTP_DELETE,
    HTTP_OPTIONS,
    HTTP_PATCH
};

/* "GET" */
const char *http_method_name(enum http_method method);

/* Views borrowed for the call of on_request. */
struct http_request {
    enum http_method method;
    const char *path;  /* percent-decoded, begins with '/' */
    const char *query; /* as sent, without the '?'; "" when there is none */
    struct bytes body;
};

struct http_server_callbacks {
    void *ctx;
    void (*on_request)(void *ctx, struct http_call *call, const struct http_request *request);
    /* http_is_closing() has become true for some call. May be NULL. */
    void (*on_closing)(void *ctx);
};

/* Errors: as address_listen(). */
enum err http_server_open(struct loop *loop, const struct http_server_options *options,
                          const struct http_server_callbacks *callbacks, const struct log *log,
                          struct http_server **out, struct why *why);
/* Calls that are still open may be answered afterwards, to no effect. Accepts NULL. */
void http_server_close(struct http_server *s);
const struct address *http_server_address(const struct http_server *s);

/* Path and query of the request as they were sent; "/" when the connection is gone. */
const char *http_target(const struct http_call *call);
/* A request header's value, by name in any case; NULL if there is none. */
const char *http_header(const struct http_call *call, const char *name);
/* Copy the decoded value of a query parameter. False if it is not there or does not fit. */
bool http_query(const struct http_request *request, const char *key, char *out, size_t capacity);

/* Has the query a parameter that is none of known (NULL at its end), one twice, or no NAME=VALUE?
 * It is named then, cut to what fits. */
bool http_query_is_odd(const struct http_request *request, const char *const *known, char *name,
                       size_t capacity);

/* All of them, as a MessagePack array [name, value, name, value, ...]. */
void http_write_headers(const struct http_call *call, struct buffer *out);
/* Has a process of root, or of this node's own user, made this request, on this machine? */
bool http_is_of_owner(const struct http_call *call);
/* "192.0.2.1:43210"; "" when the connection is gone. Returns out. */
const char *http_remote(const struct http_call *call, char out[ADDRESS_TEXT_MAX]);
/* Is there still anybody to answer? Who has closed one half of a connection counts as gone. */
bool http_is_open(const struct http_call *call);
/* Returns true, at most a second late, if the client has closed or half-closed the connection. */
bool http_is_closing(const struct http_call *call);
/* Returns the ctx of the server's callbacks. The server must be open. */
void *http_context(const struct http_call *call);

/* Charges the connection and the request body to a user. Call it at most once, from on_request.
 * Returns false if the user is at its limit; the caller must then reject the request. */
bool http_admit(struct http_call *call, share_id user);
/* Returns the user to whom the connection is charged. */
share_id http_user(const struct http_call *call);

/* Before the answer: the one value of a header, or one more of it. */
void http_set_header(struct http_call *call, const char *name, const char *value);
void http_add_header(struct http_call *call, const char *name, const char *value);
/* Ends the call. The body of an answer to HEAD is not sent. */
void http_reply(struct http_call *call, int status, const char *content_type, struct bytes body);
/* Close the connection without an answer, or in the midst of one. Ends the call. */
void http_break(struct http_call *call);
/* {"error":{"code":...,"message":...}}. message: NULL stands for err_message(e). Ends the call. */
void http_fail(struct http_call *call, int status, enum err e, const char *message);

/* Returns false if streams use 3/4 of all connections and the client is not an administrator. */
bool http_may_stream(const struct http_call *call);
/* An answer in pieces (server-sent events). on_disconnect may be NULL; after it, http_stream_end()
 * is still due. */
void http_stream(struct http_call *call, int status, const char *content_type,
                 void (*on_disconnect)(void *ctx, struct http_call *call), void *ctx);
/* Call on_sent, with the ctx of http_stream(), each time that all pieces have been handed to the
 * operating system. */
void http_stream_follow(struct http_call *call, void (*on_sent)(void *ctx));
/* False if the connection is gone or has more than body_bytes_max unsent, or if this is the answer
 * to HEAD. */
bool http_stream_write(struct http_call *call, struct bytes piece);
/* Ends the call. */
void http_stream_end(struct http_call *call);

#endif
