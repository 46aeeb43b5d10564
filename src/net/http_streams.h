/* Limits for all connections of the HTTP server together. evhttp limits only the size of a single
 * request: not the number of connections, nor the time that a request takes to arrive.
 *
 *     too many connections      close the one that is idle or incomplete for longest; if all are
 *                               being served, accept no more
 *     too much received         close those with incomplete requests, the oldest first
 *     too much unsent           close those that do not read, the longest stalled first
 *     a request takes too long  close its connection
 *
 * With an authenticator, a connection is charged to the user of its latest request. Without a valid
 * token, a client gets public_bytes_max and AUTHENTICATION_TIMEOUT_US for each request.
 *
 * Also, requests are checked for correct framing (wire/http_framing.h) before evhttp sees them.
 *
 * A connection belongs to evhttp. It is closed here by shutting down its socket: evhttp notices
 * that, and frees it. */
#ifndef MK_NET_HTTP_STREAMS_H
#define MK_NET_HTTP_STREAMS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include <event2/bufferevent.h>

#include "base/bytes.h"
#include "base/log.h"
#include "net/authenticator.h"
#include "os/loop.h"

struct http_streams;

struct http_streams_options {
    uint32_t connections_max;
    size_t received_bytes_max; /* of all requests, from their first byte until they are answered */
    size_t unsent_bytes_max;   /* of all answers */
    uint32_t request_ms;       /* for a request to arrive as a whole */
    bool encrypted;            /* with TLS: nothing may be written to the socket directly */
    const struct authenticator *authenticator; /* may be NULL */
    size_t body_bytes_max;
    size_t public_bytes_max; /* body size limit for unauthenticated clients */
    /* Reports that a client with a pending request has closed its connection. */
    void (*closing)(void *ctx);
    /* Are more connections wanted? May be called repeatedly. */
    void (*accept)(void *ctx, bool wanted);
    /* The connection of this call was closed before the answer. */
    void (*gone)(void *ctx, void *call);
    void *ctx;
};

struct http_streams *http_streams_new(struct loop *loop, const struct http_streams_options *options,
                                      const struct log *log);
/* After evhttp was freed, and the connections with it. */
void http_streams_free(struct http_streams *set);

/* Decide again whether to accept connections. */
void http_streams_look_for_room(struct http_streams *set);
/* A connection that evhttp is about to take over. */
void http_streams_add(struct http_streams *set, struct bufferevent *stream);
/* The client does not speak TLS: tell it that it must. The caller closes the connection. */
void http_streams_refuse(struct http_streams *set, struct bufferevent *stream, struct bytes first);
/* The request is complete, and waits for its answer. */
void http_streams_asked(struct http_streams *set, struct bufferevent *stream, void *call);
/* These implement http_admit(), http_user() and http_is_closing(). */
bool http_streams_admit(struct http_streams *set, struct bufferevent *stream, share_id user);
share_id http_streams_user(struct http_streams *set, struct bufferevent *stream);
bool http_streams_is_closing(struct http_streams *set, struct bufferevent *stream);
/* Is the client a process of root or of this node's own user? (net/peer_user.h) */
bool http_streams_is_of_owner(struct http_streams *set, struct bufferevent *stream);
/* A long answer has begun: the request no longer counts, for it was freed. */
void http_streams_release(struct http_streams *set, struct bufferevent *stream);
/* The answer is complete. */
void http_streams_answered(struct http_streams *set, struct bufferevent *stream);

#endif
