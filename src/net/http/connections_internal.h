/* Definitions shared by connections.c, users.c and applicants.c. */
#ifndef MK_NET_HTTP_CONNECTIONS_INTERNAL_H
#define MK_NET_HTTP_CONNECTIONS_INTERNAL_H

#include <event2/http.h>

#include "base/hash_table.h"
#include "base/log_limit.h"
#include "net/http/connections.h"
#include "net/http/grpc_socket.h"
#include "net/tls/client_certificate.h"
#include "wire/http2_preface.h"
#include "wire/http_framing.h"

/* Time that an HTTP/2 connection may remain unauthenticated, however active it is. */
enum { GRPC_TOKEN_TIMEOUT_US = 2 * AUTHENTICATION_TIMEOUT_US };

enum connection_state {
    CONNECTION_OPEN,
    /* It has sent invalid input. Further input is ignored, and it is closed after the response. */
    CONNECTION_REJECTED,
    /* It has been told to retry later (503), and stays open while its input is discarded. */
    CONNECTION_REFUSED,
    /* Its socket has been shut down. It is excluded from the totals, and only waits to be freed. */
    CONNECTION_EVICTED,
};

struct connection {
    struct http_connections *set;
    struct bufferevent *bev; /* owned by the evhttp connection */
    UT_hash_handle hh;       /* keyed by bev; iterated in arrival order */
    bool attached;           /* close callback installed */
    void *call;              /* HTTP/1 request that awaits its response, or NULL */
    enum connection_state state;
    bool must_linger; /* it was rejected, and may have been evicted since; see net/linger.h */
    struct http_framing framing;
    struct buffer authorization; /* filled by framing */
    bool has_certificate;
    struct client_certificate certificate;
    struct evhttp_connection *http; /* set by attach_connections() */
    share_id user;
    struct share_claim slot; /* in set->slots */
    struct budget_account *account;
    struct budget_charge buffers;
    bool revoked;                 /* the user was removed while a request was pending */
    bool closing;                 /* the client has sent EOF while a request was pending */
    bool owner_checked, is_owner; /* cached result of peer_is_owner() */
    uint64_t since_us;            /* start of the idle period or partial request */
    uint64_t progress_us;         /* time of the last write progress, or of an excused delay */
    size_t received_bytes;        /* input of the current request, or of all gRPC streams */
    size_t unsent_bytes;
    /* Peak of unsent_bytes since it was zero. A response is freed only when all of it is sent. */
    size_t unsent_peak_bytes;
    char remote[ADDRESS_TEXT_MAX]; /* set on first use */
    enum http_protocol protocol;
    /* Before authentication. */
    struct applicant applicant;
    bool in_handshake;
    bool is_audited; /* the credentials of an oversized request have been audited */
    size_t discarded_bytes;
    struct event *wakeup;            /* watches the socket in place of evhttp; may be NULL */
    struct evhttp_request *deferred; /* request that is waiting for a step, or NULL */
    /* HTTP/2 only. */
    struct grpc_socket *grpc;
    uint64_t token_deadline_us; /* the connection is closed if it is unauthenticated at this time */
    struct grpc_usage usage;    /* latest report */
    uint64_t buffering_us; /* time since which received_bytes has exceeded BUDGET_SMALL_BYTES */
};

struct http_connections {
    struct http_connections_options options;
    struct clock_port clock;
    const struct log *log;
    struct connection *by_bev;
    struct loop *loop;
    struct share_pool slots; /* connections per user */
    uint64_t users_version;  /* authenticator version at the last sweep */
    uint64_t sweep_us;       /* earliest time of the next sweep */
    struct loop_timer *timer;
    struct event *attach_event;
    uint32_t arrivals; /* accepts since the last attach pass */
    struct admission_queue *applicants;
    struct grpc_steps *grpc_steps;
    struct lingering *lingering; /* rejected connections being drained */
    struct log_limit warnings;
};

/* ---- connections.c ---- */

void http_connection_set_state(struct connection *c, enum connection_state state);
/* Returns true if an HTTP/1 request or a gRPC call is being served. */
bool http_connection_has_calls(const struct connection *c);
/* Charges the connection's buffers to its account. Evicts no connection. */
void http_connection_update_charge(struct connection *c);

/* ---- users.c ---- */

/* Returns the user of the latest credentials, or SHARE_UNAUTHENTICATED. Requires an
 * authenticator. */
share_id http_user_identify(struct connection *c);
/* Releases the connection's slot, and applies the user's budget and body size limit. */
void http_user_set(struct connection *c, share_id user);
/* Sets the user and takes one of its slots. Returns false and leaves the connection unauthenticated
 * if the user has too many connections. */
bool http_user_admit(struct connection *c, share_id user);
/* Raises the body size limit if the request has valid credentials. Returns false if it has
 * refused the request. Must be called before evhttp sees the end of the headers. */
bool http_user_authenticate_early(struct connection *c);
/* Authenticates the connection ctx, and returns the message size limit for the new stream. */
struct grpc_message_limit http_user_on_grpc_headers(void *ctx, const struct grpc_stream *stream);
/* Returns true if the connection must be closed because it has not authenticated in time.
 * Extends the deadline if the node is responsible for the delay. */
bool http_user_has_missed_deadline(struct connection *c, uint64_t now);
/* Treats the connections of removed users as unauthenticated. */
void http_users_revalidate(struct http_connections *set);

/* ---- applicants.c ---- */

/* Enters or leaves admission control after the user or the state of TLS has changed. */
void http_applicant_update(struct connection *c);
/* Suspends evhttp's I/O until the TLS handshake is complete. */
void http_applicant_start_handshake(struct connection *c);
/* Implements admission_callbacks.on_step. */
void http_applicant_on_step(void *connection);
/* Withdraws an evicted applicant. Unless it has a call, its connection is freed later, from the
 * loop. */
void http_applicant_abort(struct connection *c);
/* Releases the admission state of a connection that is being freed. */
void http_applicant_close(struct connection *c);

#endif
